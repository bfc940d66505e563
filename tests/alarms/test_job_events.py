"""Receivers are told of new trouble and of its end, and not of each run."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from jobguard.alarms.outbox import JobEvent
from jobguard.alarms.webhook import news
from jobguard.observe import run_id
from jobguard.observe.health.jobs.job_health import BadEnd, JobHealth
from jobguard.observe.problems import Kind
from jobguard.runs.keys import Occurrence
from tests.harness.sample_records import health

NIGHT = datetime(2026, 12, 24, 2, 30, tzinfo=UTC)


class Receiver:
    """Knows the last event of each job in trouble, as the store does."""

    def __init__(self) -> None:
        self.told: dict[str, JobEvent] = {}
        self.ids: list[str] = []

    def hears(self, *jobs: JobHealth, minute: float = 0, **how: Any) -> list[tuple[str, str]]:
        found = list(news(jobs, self.told, NIGHT + timedelta(minutes=minute), **how))
        for each in found:
            self.told[each.job] = each
            if each.event == "recovered":
                del self.told[each.job]
        self.ids += [each.id for each in found]
        return [(each.job, each.event) for each in found]


def planned(run: float) -> datetime:
    return NIGHT + timedelta(minutes=run)


def digest(state: str, run: str = "", **more: Any) -> JobHealth:
    """`run` is the minute for which the run was planned."""
    id = run and run_id(Occurrence("digest", planned(int(run))))
    return health("digest", state, run_id=id, **more)


def after(verdict: str, run: int, state: str = "well", **more: Any) -> JobHealth:
    """Return the job's health when the run of this minute is the last one that has ended."""
    succeeded = verdict == "ran"
    last = {"last_run": planned(run), "last_verdict": verdict, "last_succeeded": succeeded}
    return digest(state, str(run) if state == verdict else "", **last, **more)


def test_each_trouble_is_told_once_and_then_its_end() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("well")) == []
    assert receiver.hears(digest("hanging", "1")) == [("digest", "hanging")]
    assert receiver.hears(digest("hanging", "1"), minute=600) == []
    assert receiver.hears(digest("failed", "1"), minute=601) == [("digest", "failed")]
    assert receiver.hears(after("ran", 2, succeeded_at=planned(602)), minute=602) == [("digest", "recovered")]
    assert receiver.hears(digest("well"), minute=603) == []
    assert receiver.hears(digest("failed", "2"), minute=604) == [("digest", "failed")]
    assert len(set(receiver.ids)) == 4


def test_a_job_that_fails_again_and_again_is_told_once_an_hour() -> None:
    receiver = Receiver()
    told = [minute for minute in range(180) if receiver.hears(digest("failed", str(minute)), minute=minute)]
    assert told == [0, 60, 120]


@pytest.mark.parametrize("jobs", [[], [digest("disabled", disabled=True)]], ids=["removed", "disabled"])
def test_a_run_that_fails_after_its_job_has_gone_is_told_once(jobs: list[JobHealth]) -> None:
    receiver = Receiver()
    retired = [BadEnd("digest", planned(0), planned(5), "OSError.", Kind.FAILED)]
    assert receiver.hears(*jobs, minute=5, retired=retired) == [("digest", "failed")]
    assert receiver.hears(*jobs, minute=600, retired=retired) == []
    assert receiver.hears(*jobs, minute=601) == [("digest", "recovered")]


def test_a_job_that_is_only_slower_has_recovered() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("slower")) == []
    receiver.hears(digest("failed", "0"))
    assert receiver.hears(after("ran", 1, "slower")) == [("digest", "recovered")]


def test_a_late_job_recovers_when_its_run_succeeds_not_when_it_starts_or_is_paused() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("not started", "5"), minute=6) == [("digest", "late")]
    before = {"succeeded_at": planned(5.5)}
    assert receiver.hears(after("ran", 0, running=1, **before), minute=7) == []
    assert receiver.hears(after("ran", 0, "paused", **before), minute=8) == []
    assert receiver.hears(after("ran", 5), minute=9) == [("digest", "recovered")]


def test_stopping_a_hanging_run_is_no_recovery() -> None:
    receiver = Receiver()
    receiver.hears(digest("hanging", "0"))
    assert receiver.hears(after("released", 0), minute=1) == []
    assert receiver.hears(digest("hanging", "2"), minute=3) == []
    assert receiver.hears(after("ran", 2), minute=4) == [("digest", "recovered")]


def test_the_repeat_of_an_earlier_run_is_a_success_too() -> None:
    receiver = Receiver()
    receiver.hears(digest("failed", "5"), minute=6)
    assert receiver.hears(after("ran", 0, succeeded_at=planned(7)), minute=8) == [("digest", "recovered")]


def test_a_backfill_has_not_recovered_by_a_later_run_that_succeeded_before_the_alarm() -> None:
    for problem in ("not started", "hanging"):
        receiver = Receiver()
        assert len(receiver.hears(digest(problem, "0"), minute=60)) == 1
        assert receiver.hears(after("ran", 30, running=1, succeeded_at=planned(31)), minute=61) == []
        # By a worker whose clock is behind.
        assert receiver.hears(after("ran", 0, succeeded_at=planned(59)), minute=62) == [
            ("digest", "recovered")
        ]


def test_an_old_failure_is_not_reported_again_when_the_late_run_starts() -> None:
    receiver = Receiver()
    assert receiver.hears(after("failed", 0, "failed")) == [("digest", "failed")]
    assert receiver.hears(digest("not started", "5"), minute=6) == [("digest", "late")]
    assert receiver.hears(after("failed", 0, "failed", running=1), minute=7) == []
    assert receiver.hears(after("failed", 5, "failed"), minute=8) == [("digest", "failed")]


def test_failed_subtasks_are_not_reported_again_when_a_later_run_is_no_longer_late() -> None:
    def subtasks_failed(run: int, since: float = 1) -> JobHealth:
        facts = {"nominal_time": planned(run), "since": planned(since), "last_run": planned(5)}
        return digest("subtasks failed", str(run), last_verdict="ran", **facts)

    receiver, late = Receiver(), digest("not started", "5")
    assert receiver.hears(after("failed", 0, "failed"), minute=2) == [("digest", "failed")]
    assert receiver.hears(late, minute=6) == [("digest", "late")]
    assert receiver.hears(subtasks_failed(0), minute=7) == []
    assert receiver.hears(subtasks_failed(5), minute=8) == [("digest", "failed")]
    assert receiver.hears(late, minute=9) == [("digest", "late")]
    assert receiver.hears(subtasks_failed(0, since=10), minute=11) == [("digest", "failed")]


def test_a_removed_job_has_recovered() -> None:
    receiver = Receiver()
    receiver.hears(digest("failed"))
    assert receiver.hears() == [("digest", "recovered")]


def test_late_jobs_are_left_alone_while_a_new_leader_plans_them() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("not planned"), late_jobs=False) == []
    assert receiver.hears(digest("not planned")) == [("digest", "late")]
    assert receiver.hears(digest("not started"), late_jobs=False) == []
    assert receiver.hears(digest("late")) == []


def test_an_event_that_is_found_again_has_the_same_id() -> None:
    """If the store's answer is lost, the event may be there already."""
    (first,), (again,) = (list(news([digest("failed", "1")], {}, NIGHT + timedelta(n))) for n in (0, 1))
    assert first.id == again.id


def test_a_verdict_is_not_sent_again_when_an_older_late_run_starts() -> None:
    def job(state: str, since: datetime, running: int = 0) -> JobHealth:
        return health("digest", state, since=since, running=running, last_run=NIGHT, last_verdict="missed")

    receiver = Receiver()
    assert receiver.hears(job("missed", NIGHT)) == [("digest", "missed")]
    assert receiver.hears(job("not started", NIGHT - timedelta(days=1))) == [("digest", "late")]
    assert receiver.hears(job("missed", NIGHT, running=1)) == []
    assert receiver.hears(job("missed", NIGHT)) == [], "nor when that run has ended or was skipped"


def test_a_verdict_that_an_older_late_run_has_hidden_from_the_start_is_sent_once() -> None:
    receiver = Receiver()
    failure = {"last_run": planned(5), "last_verdict": "failed"}
    assert receiver.hears(digest("not started", "0", **failure), minute=6) == [("digest", "late")]
    assert receiver.hears(after("failed", 5, "failed"), minute=7) == [("digest", "failed")]
    assert receiver.hears(digest("not started", "1", **failure), minute=8) == [("digest", "late")]
    assert receiver.hears(digest("hanging", "1", **failure), minute=9) == [("digest", "hanging")]
    assert receiver.hears(after("failed", 5, "failed"), minute=10) == []


def test_a_hidden_failure_is_sent_although_an_earlier_one_was() -> None:
    receiver = Receiver()
    receiver.hears(after("failed", 5, "failed"), minute=6)
    late = digest("not started", "1", last_run=planned(1445), last_verdict="failed")
    assert receiver.hears(late, minute=1446) == [("digest", "late")]
    assert receiver.hears(after("failed", 1445, "failed"), minute=1450) == [("digest", "failed")]


def test_a_job_has_not_recovered_while_its_late_run_waits_for_another_one() -> None:
    """A backfill does not count as late while another run is in its way."""
    receiver, late = Receiver(), digest("not started", "0")
    assert receiver.hears(late, minute=6) == [("digest", "late")]
    assert receiver.hears(after("ran", 7, running=1), minute=8, unended={late.run_id}) == []
    assert receiver.hears(late, minute=9, unended={late.run_id}) == []
    assert receiver.hears(after("ran", 8), minute=10) == [("digest", "recovered")]
