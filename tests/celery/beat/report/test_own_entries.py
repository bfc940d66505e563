"""A beat reports that its code differs from the planned schedule, once no deploy can explain that."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from jobguard import observe
from jobguard.celery.beat.candidates import BeatCandidate
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.report.clash import LeasedRecord
from jobguard.celery.beat.report.own_entries import OwnEntriesReport
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.client import Client
from jobguard.observe import Concern
from jobguard.observe.problems import Kind
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Deploy
from jobguard.schedules import install
from tests.celery.stage import ANN, START, Stage, concerns, job, operators, real_beat
from tests.harness.stores import eventually

OWN = {"often": job("often", 3), "nightly": job("nightly", 86400), "shared": job("shared", 3)}


@pytest.fixture
def own(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        yield client


def reported(report: OwnEntriesReport, seconds: int, *planned: str) -> list[str]:
    report.look(OWN, dict.fromkeys(("shared", *planned)), START + timedelta(seconds=seconds))
    return [
        name for each in Reader(report.stored.client).records("own-entries", OwnEntries) for name in each.jobs
    ]


def test_an_entry_is_reported_after_ten_minutes_or_ten_times_until_it_is_planned(own: Client) -> None:
    report = OwnEntriesReport(LeasedRecord(own, "own-entries", 3600), 0)
    found = [reported(report, seconds) for seconds in (0, 29, 30, 599, 600)]
    assert found == [[], [], ["often"], ["often"], ["nightly", "often"]]
    assert reported(report, 610, "often", "nightly") == []


@pytest.mark.parametrize(("version", "counts"), [(40, False), (41, True), (42, False), (43, True)])
def test_an_outdated_version_is_no_news(own: Client, version: int, counts: bool) -> None:
    own.put(Keys(own.namespace).deploy(), encode(Deploy(version=41, over=42, registered=START)))
    report = OwnEntriesReport(LeasedRecord(own, "own-entries", 3600), version)
    assert (reported(report, 0), bool(reported(report, 600))) == ([], counts)


def calling(name: str, *args: str, every_s: int = 86400) -> ScheduledJob:
    return replace(job(name, every_s), plain=PlainMessage(list(args)))


@pytest.mark.parametrize(
    ("canary", "difference"),
    [
        (calling("purge", "7"), "arguments"),
        (calling("purge", "90", every_s=3600), "times"),
        (replace(calling("purge"), plain=PlainMessage(["90"], options={"queue": "bulk"})), "options"),
        (replace(job("purge", 86400, overlap="allow"), plain=PlainMessage(["90"])), "overlap"),
        (calling("purge", "90"), ""),
    ],
    ids=lambda case: case if isinstance(case, str) else "",
)
@pytest.mark.parametrize("role", ["standby", "leader"])
def test_beats_that_disagree_about_a_job_are_shown_as_advice(
    stage: Stage, own: Client, canary: ScheduledJob, difference: str, role: str
) -> None:
    stage.term(calling("purge", "90"), registered=START + timedelta(seconds=1))
    other_code = stage.term(canary).definitions.other_code
    assert other_code
    report = OwnEntriesReport(LeasedRecord(own, "own-entries", 3600), 0)
    for seconds in (0, 599, 600):
        assert concerns(stage) == []
        now = START + timedelta(seconds=seconds)
        if role == "leader":
            report.look_as_leader({"purge": canary}, other_code, now)
        else:
            report.look({"purge": canary}, {"purge": stage.schedule("purge")}, now)
    disputes = [concern for concern in observe.status(own).attention if concern.kind is Kind.DISPUTED_JOBS]
    assert [concern.text.endswith(f"purge: {difference}.") for concern in disputes] == [True] * bool(
        difference
    )
    assert not any(concern.needs_attention or concern.kind.row.outlet for concern in disputes)


BLUE = [calling("shared"), calling("blue"), calling("mail", "old")]
GREEN = [calling("shared"), calling("green"), replace(calling("mail"), task="mail.new")]


def after_green(
    stage: Stage,
    client: Client,
    green: list[ScheduledJob],
    version: int = 0,
    *,
    standby: BeatCandidate | None = None,
) -> list[Concern]:
    """Let green's beat lead, and then blue's, which started earlier. Return the problems ten minutes on."""
    stage.term(*green)
    deploy = Deploy(version=version, registered=START + timedelta(seconds=1), by="green pid 7")
    client.put(stage.keys.deploy(), encode(deploy))
    blue = stage.term(*BLUE).definitions
    if standby:
        stage.stand_by(standby.code, standby.host, standby.pid)
    assert blue.other_code
    report = OwnEntriesReport(LeasedRecord(client, "own-entries", 3600), 0)
    for seconds in (0, 599, 600):
        assert concerns(stage) == []
        report.look_as_leader(blue.code, blue.other_code, START + timedelta(seconds=seconds))
    return concerns(stage)


@pytest.mark.parametrize("version", [0, 42])
def test_a_withdrawn_schedule_names_the_beat_to_restart(stage: Stage, own: Client, version: int) -> None:
    (problem,) = after_green(stage, own, GREEN, version)
    assert (problem.kind, problem.urgent) == (Kind.DIFFERENT_SCHEDULES, True)
    assert problem.text.endswith("green pid 7 has left behind. Its own code differs in: blue, green, mail.")
    assert f"restart the beat on {beat_name()}" in problem.fix
    assert ("install --force --version 0" in problem.fix) is bool(version)
    if version:
        install(own, 0, actor=ANN, force=True)
    restarted = stage.term(*BLUE, registered=own.store_time() + timedelta(minutes=1)).definitions
    assert (restarted.other_code, sorted(restarted.jobs)) == (None, ["blue", "mail", "shared"])


def only_advice(problems: list[Concern]) -> bool:
    return [(problem.kind, problem.needs_attention) for problem in problems] == [(Kind.DISPUTED_JOBS, False)]


def test_an_old_leader_may_plan_the_new_schedule_during_a_deploy(stage: Stage, own: Client) -> None:
    standby = BeatCandidate(host="green", pid=8, code=Deploy(version=42, registered=START))
    assert only_advice(after_green(stage, own, GREEN, 42, standby=standby))


@pytest.mark.parametrize("version", [0, 42])
def test_a_beat_that_inherits_a_name_hides_no_withdrawn_schedule(
    stage: Stage, own: Client, version: int
) -> None:
    heir = BeatCandidate(host="green", pid=7, code=Deploy(registered=START))
    (problem,) = after_green(stage, own, GREEN, version, standby=heir)
    assert problem.kind is Kind.DIFFERENT_SCHEDULES


def test_a_beat_of_the_same_code_may_have_drawn_other_times(stage: Stage, own: Client) -> None:
    assert only_advice(after_green(stage, own, [calling("shared", every_s=86000), *BLUE[1:]]))


def test_a_beat_of_the_same_code_may_have_computed_other_arguments(stage: Stage, own: Client) -> None:
    assert only_advice(after_green(stage, own, [calling("shared", "its own host"), *BLUE[1:]]))


@pytest.mark.slow
def test_a_real_beat_with_the_withdrawn_beats_name_reports_its_schedule(
    stage: Stage, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def beat_of(version: int) -> closing[Scheduler]:
        return closing(real_beat(stage, redis_url, f"version {version}", jobguard_schedule_version=version))

    def is_reported() -> bool:
        blue.tick()
        return Kind.DIFFERENT_SCHEDULES in {concern.kind for concern in concerns(stage)}

    monkeypatch.setattr("jobguard.celery.beat.report.overdue_log.OVERDUE_CHECK_S", 1.0)
    monkeypatch.setattr("jobguard.celery.beat.report.own_entries._DUE_TIMES", 1)
    with beat_of(2) as green:
        eventually(lambda: green.tick() >= 0 and stage.schedule("version 2"))
    with beat_of(1) as blue:
        eventually(is_reported)
