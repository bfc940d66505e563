"""A reading that skips most jobs gives the same answer as one that reads them all."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.observe.facts import schedules as facts
from jobguard.observe.facts.runs import UNDONE
from jobguard.observe.facts.verdicts import Spotless
from jobguard.observe.health.jobs.check import job_health, run_behind_problem
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from tests.harness.sample_records import ANN, NOT_SOON, done, ended, put

# The keys of these names are in another order than the names.
NAMES = ("a-b", "a/b", "a b", "a", "z", "é")


@pytest.fixture(autouse=True)
def jobs(client: Client) -> None:
    for name in NAMES:
        nightly = schedules.Definition(task="t", cron=NOT_SOON, zone="Asia/Tokyo")
        schedules.add(client, name, nightly, actor=ANN)
    schedules.pause(client, "z", actor=ANN)


@pytest.mark.parametrize("among", [None, {"é", "a/b", "a-b", "z", "no such job"}])
def test_pages_of_schedules_are_the_same_if_only_keys_are_listed(
    client: Client, among: set[str] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pages() -> list[observe.Schedule]:
        first = observe.schedules(client, among=among, limit=3)
        return first.items + observe.schedules(client, among=among, limit=3, cursor=first.next_cursor).items

    whole = pages()
    assert [schedule.job for schedule in whole] == sorted({*NAMES} & (among or {*NAMES}))
    assert [schedule.job for schedule in whole if schedule.paused] == ["z"]
    monkeypatch.setattr(facts, "_FEW", 2)
    monkeypatch.setattr(facts, "_NAMED_MAX", 2)
    assert pages() == whole


def test_one_job_is_judged_as_among_all(client: Client) -> None:
    follower = schedules.Definition(task="t", cron=NOT_SOON).record(
        "follower", by="", since=datetime.now(UTC)
    )
    put(client, Keys(client.namespace).schedule("follower"), replace(follower, policy={"after": ["a"]}))
    schedules.add(client, "interval", schedules.Definition(task="t", every_seconds=1e9), actor=ANN)
    ended(client, done("a", 60), done("a b", 60, Verdict.FAILED), done("interval", 60, Verdict.LOST))
    among_all = {health.job: health for health in job_health(client).items}
    assert (among_all["interval"].zone, [*among_all["a"].followers]) == ("Asia/Tokyo", ["follower"])
    for job, health in among_all.items():
        assert observe.health_of(client, job) == health
        assert run_behind_problem(client, job) == health.run_id


@pytest.mark.parametrize("verdict", [*Verdict])
def test_no_undone_run_is_left_out_with_the_spotless_jobs(client: Client, verdict: Verdict) -> None:
    ended(client, done("a", 600, verdict), done("a", 60), done("a b", 60), done("a-b", 600))
    report = job_health(client)
    spotless = Spotless({health.job for health in report.items if health.is_spotless}, report.revision)
    assert spotless.jobs >= {"a b", "a-b"}
    ended(client, done("a-b", 30, Verdict.FAILED))
    find = partial(observe.runs, client, verdict=UNDONE, since=datetime.now(UTC) - timedelta(days=1))
    assert find(spotless=spotless).items == find().items != []


def test_spotless_jobs_are_skipped_only_in_a_search_for_recent_undone_runs(client: Client) -> None:
    ended(client, done("a", 60, Verdict.FAILED))
    find = partial(observe.runs, client, spotless=Spotless({"a"}, job_health(client).revision))
    now = datetime.now(UTC)
    assert not find(verdict=UNDONE, since=now - timedelta(days=1)).items
    assert find(verdict=UNDONE, since=now - timedelta(days=2)).items
    assert find(verdict="failed", since=now - timedelta(days=1)).items
