"""After a restore, the newest running code has the schedule, because the backup may be production's."""

from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta

import msgspec
import pytest

from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.schedule import Deploy, Identity
from jobguard.runs.restore import DatabasePast
from jobguard.schedules import install
from tests.celery.stage import ANN, START, Stage, job, operators, real_beat
from tests.harness.clocks import HOUR_S
from tests.harness.stores import eventually
from tests.harness.workers import until


def code(version: int, started_s: int = 0) -> Deploy:
    return Deploy(version=version, registered=START + timedelta(seconds=started_s))


def calling(name: str, *args: str) -> ScheduledJob:
    return replace(job(name), plain=PlainMessage(list(args)))


def name_of(beat: Deploy) -> str:
    return f"job {beat.version} {beat.registered:%S}"


def lead(stage: Stage, beat: Deploy, *standbys: Deploy) -> set[str]:
    """Elect a beat whose only job is named after it. Return the jobs that it plans."""
    own = calling(name_of(beat))
    leader = stage.term(own, version=beat.version, registered=beat.registered, standbys=standbys)
    return set(leader.definitions.jobs)


def planned_by_first_to_stay(stage: Stage, *beats: Deploy) -> set[str]:
    """Let the beats lead in this order, until one does not resign."""
    for beat in beats:
        with suppress(LeadershipEnded):
            return lead(stage, beat, *(other for other in beats if other is not beat))
    raise AssertionError("each beat has resigned")


def restore(stage: Stage) -> None:
    kv = stage.client.get(stage.keys.identity())
    assert kv
    stage.client.put(
        kv.key, encode(msgspec.structs.replace(decode(kv.value, Identity), cluster="the backup's"))
    )


def back_up(stage: Stage, active: Deploy, withdrawn: int = 0) -> None:
    if withdrawn:
        lead(stage, code(withdrawn))
        with operators(stage) as client:
            install(client, active.version, actor=ANN, force=True)
    lead(stage, active)
    restore(stage)


@pytest.mark.parametrize(("production", "staging"), [(0, 0), (7, 0), (7, 3), (7, 7)])
def test_a_copy_runs_the_jobs_and_arguments_of_its_own_code(
    stage: Stage, production: int, staging: int
) -> None:
    deployed = START + timedelta(hours=1)
    stage.term(calling("charge"), calling("sync", "live"), version=production, registered=deployed)
    restore(stage)
    for _ in range(2):
        jobs = stage.term(calling("sync", "sandbox"), version=staging).definitions.jobs
        assert {name: planned.plain for name, planned in jobs.items()} == {"sync": PlainMessage(["sandbox"])}
    assert stage.schedule("charge") is None


ORDERS = {
    "a lower version leads first": (code(7), 0, [code(6), code(7)]),
    "a withdrawn version leads first": (code(41), 42, [code(42), code(42, 1), code(41)]),
    "no beat has the backup's version": (code(7), 0, [code(5), code(6)]),
    "without versions, the older beat leads first": (code(0, 9), 0, [code(0, 1), code(0, 9)]),
    "without versions, the backup's beat is gone": (code(0, 9), 0, [code(0, 1), code(0, 2)]),
}


@pytest.mark.parametrize(("active", "withdrawn", "beats"), ORDERS.values(), ids=ORDERS)
def test_the_wrong_beat_makes_way(stage: Stage, active: Deploy, withdrawn: int, beats: list[Deploy]) -> None:
    back_up(stage, active, withdrawn)
    assert planned_by_first_to_stay(stage, *beats) == {name_of(beats[-1])}


@pytest.mark.parametrize(("active", "withdrawn", "beats"), ORDERS.values(), ids=ORDERS)
def test_the_wrong_beat_makes_way_for_one_that_starts_later(
    stage: Stage, active: Deploy, withdrawn: int, beats: list[Deploy]
) -> None:
    back_up(stage, active, withdrawn)
    wrong, right = beats[0], beats[-1]
    leader = stage.term(calling("wrong"), version=wrong.version, registered=wrong.registered)
    assert set(leader.definitions.jobs) == {"wrong"}
    stage.stand_by(right)
    term = stage.term_of(leader)
    term.begun = True
    with pytest.raises(LeadershipEnded):
        term.step({}, after_outage=False, just_joined=False)
    assert planned_by_first_to_stay(stage, *beats) == {name_of(right)}


def test_a_beat_does_not_keep_resigning_for_newer_code_that_hands_the_lead_back(stage: Stage) -> None:
    back_up(stage, code(100))
    registration = stage.term(version=7).definitions.registration
    stage.stand_by(code(8))
    with pytest.raises(LeadershipEnded):
        registration.look_for_newer_code()
    registration.look_for_newer_code()
    stage.now += timedelta(minutes=10)
    with pytest.raises(LeadershipEnded):
        registration.look_for_newer_code()


def test_a_withdrawn_version_is_blocked_again_once_the_installed_one_has_led(stage: Stage) -> None:
    back_up(stage, code(41), withdrawn=42)
    lead(stage, code(42))
    lead(stage, code(41))
    assert lead(stage, code(42)) == {name_of(code(41))}


def test_a_roll_back_that_the_backup_lacks_can_be_repeated(stage: Stage) -> None:
    back_up(stage, code(42))
    lead(stage, code(41))
    with operators(stage) as client:
        install(client, 41, actor=ANN, force=True)
    assert lead(stage, code(42)) == {name_of(code(41))}


def test_beats_of_one_version_do_not_make_way_for_each_other(stage: Stage) -> None:
    back_up(stage, code(7))
    assert lead(stage, code(3, 1), code(3, 2)) == {name_of(code(3, 1))}


def test_a_failover_whose_claims_were_replayed_keeps_the_schedule(stage: Stage) -> None:
    back_up(stage, code(7))
    stage.past = DatabasePast(replayed=("the backup's",))
    assert lead(stage, code(6)) == {name_of(code(7))}


@pytest.mark.slow
def test_a_real_beat_waits_for_the_standbys_and_hands_over(
    stage: Stage, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def beat_of(version: int) -> Scheduler:
        return real_beat(stage, redis_url, f"version {version}", jobguard_schedule_version=version)

    def have_installed_41(*beats: Scheduler) -> bool:
        for beat in beats:
            beat.tick()
        assert stage.schedule("version 42") is None
        return stage.schedule("version 41") is not None

    monkeypatch.setattr("jobguard.celery.beat.namespace._STANDBYS_JOIN", timedelta(hours=1))
    back_up(stage, code(41), withdrawn=42)
    for kv in stage.client.prefix(stage.keys.prefix("elections")).kvs:
        stage.client.delete(kv.key)
    with closing(beat_of(42)) as wrong, closing(beat_of(41)) as right:
        eventually(lambda: have_installed_41(wrong) or wrong._loop.term)
        eventually(lambda: have_installed_41(wrong, right))


@pytest.mark.slow
def test_a_real_beat_remembers_in_its_next_term_that_it_has_made_way(
    stage: Stage, redis_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def queue() -> list[bytes]:
        candidates = stage.client.prefix(stage.keys.prefix("elections", "beat")).kvs
        return [kv.key for kv in sorted(candidates, key=lambda kv: kv.create_revision)]

    def tick_until(condition: Callable[[], object], what: str) -> None:
        until(lambda: beat.tick() >= 0 and condition(), what)

    caplog.set_level("INFO")
    monkeypatch.setattr("jobguard.celery.beat.namespace._STANDBYS_JOIN", timedelta())
    back_up(stage, code(100))
    stage.client.delete(queue()[0])
    conf = {"jobguard_schedule_version": 7, "jobguard_session_ttl": HOUR_S, "jobguard_beat_ttl": HOUR_S}
    with closing(real_beat(stage, redis_url, "work", worker_enable_remote_control=False, **conf)) as beat:
        tick_until(stage.schedule, "it leads")
        stage.stand_by(code(8))
        tick_until(lambda: "this beat resigns" in caplog.text and len(queue()) == 2, "it has made way")
        caplog.clear()
        # The newer beat cannot work. It resigns, and stands by again.
        stage.stand_by(code(8))
        stage.client.delete(queue()[0])
        tick_until(lambda: "this beat leads" in caplog.text or "resigns" in caplog.text, "its next term")
    assert "resigns" not in caplog.text
