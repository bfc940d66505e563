"""Let a beat ask the workers about the message of one run."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard.celery.beat.recover.lost_messages import LostMessages
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.runs.records.run import Open
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import job
from tests.harness.workers import until

DUE = datetime(2026, 11, 24, tzinfo=UTC)


WORK = "beats.work"


def planned(task: str = WORK, **options: Any) -> ScheduledJob:
    return replace(job(), task=task, options=options)


def run(minute: int = 0, task: str = WORK) -> Open:
    return Open(n=1, r=0, job="work", nominal=DUE + timedelta(minutes=minute), task=task)


def answered(fleet: LostMessages, work: ScheduledJob | None = None, minute: int = 0) -> Workers:
    """Ask the workers, and return what is then known of those that may have the message."""
    work = work or planned()
    record = run(minute, work.task)
    fleet.ask_about({work.name: work}, [record])
    until(lambda: not fleet._probe.is_open(), "the search has ended")
    return fleet.state_for(record, work)
