"""Receivers are told of new trouble and of its end, and not of each run."""

from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard.celery.beat.job_events import EVENTS, news
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.health.overdue import LATE
from jobguard.runs.records.run import FINE, Verdict
from jobguard.runs.webhook_events import JobEvent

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


def digest(state: str, run: str = "", why: str = "") -> JobHealth:
    return JobHealth(job="digest", state=state, run_id=run, why=why)


def test_each_trouble_is_told_once_and_then_its_end() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("well")) == []
    assert receiver.hears(digest("hanging", "1")) == [("digest", "hanging")]
    assert receiver.hears(digest("hanging", "1"), minute=600) == []
    assert receiver.hears(digest("failed", "1"), minute=601) == [("digest", "failed")]
    assert receiver.hears(digest("well"), minute=602) == [("digest", "recovered")]
    assert receiver.hears(digest("well"), minute=603) == []
    assert receiver.hears(digest("failed", "2"), minute=604) == [("digest", "failed")]
    assert len(set(receiver.ids)) == 4


def test_a_job_that_fails_again_and_again_is_told_once_an_hour() -> None:
    receiver = Receiver()
    told = [minute for minute in range(180) if receiver.hears(digest("failed", str(minute)), minute=minute)]
    assert told == [0, 60, 120]


def test_a_job_that_is_only_slower_has_recovered() -> None:
    receiver = Receiver()
    assert receiver.hears(digest("slower")) == []
    receiver.hears(digest("failed"))
    assert receiver.hears(digest("slower")) == [("digest", "recovered")]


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


def test_each_state_of_trouble_has_an_event() -> None:
    assert EVENTS.keys() == {"hanging", *LATE, *Verdict} - FINE
