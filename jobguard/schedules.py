"""Add, change, remove, pause, resume and trigger jobs at run time. Each act is written to the audit log.

    from jobguard import schedules
    schedules.add(client, "digest", schedules.Definition(task="app.digest", cron="30 2 * * *"), actor=actor)

The functions write to the store, where the leading beat finds the change.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING

from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import suggest
from jobguard.observe import schedules as list
from jobguard.observe.facts.runs import FILTERS, Run
from jobguard.observe.facts.runs import runs as read_runs
from jobguard.observe.facts.schedules import schedule as read_schedule
from jobguard.observe.facts.skipped_runs import SkippedRuns, skipped_by_pause
from jobguard.observe.paging import Page
from jobguard.operate.audited import Actor
from jobguard.operate.await_run import RunFailed, StillRunning, wait_for
from jobguard.operate.backfills import Window, backfill, preview_backfill
from jobguard.operate.controls import pause, resume, trigger
from jobguard.operate.definition import Definition
from jobguard.operate.manual_runs import NotConfirmed
from jobguard.operate.schedules import (
    OlderSchedule,
    PauseChanged,
    ScheduleChanged,
    ScheduleExists,
    add,
    change,
    get,
    install,
    remove,
    take_over,
)

if TYPE_CHECKING:
    from jobguard.client import Client

__all__ = [
    "Actor",
    "Definition",
    "NotConfirmed",
    "OlderSchedule",
    "PauseChanged",
    "RunFailed",
    "ScheduleChanged",
    "ScheduleExists",
    "SkippedRuns",
    "StillRunning",
    "Window",
    "add",
    "backfill",
    "change",
    "get",
    "install",
    "list",
    "pause",
    "preview_backfill",
    "remove",
    "resume",
    "runs",
    "skipped_by_pause",
    "take_over",
    "trigger",
    "wait_for",
]


def runs(
    client: Client,
    job: str | None = None,
    *,
    containing: str | None = None,
    verdict: str | Iterable[str] | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int = 50,
    cursor: str | None = None,
) -> Page[Run]:
    """Return a page of runs, as `jobguard runs list` does. The first page has all that have not ended.

    The runs are in `items`. For the next page, pass its `next_cursor`. Raises NotFound for an unknown job.
    """
    verdicts = [verdict] if isinstance(verdict, str) else [*(verdict or ())]
    if unknown := [name for name in verdicts if name not in FILTERS]:
        raise ConfigurationError(f"there is no verdict {unknown[0]!r}; {suggest(str(unknown[0]), FILTERS)}")
    if any(moment and not (isinstance(moment, datetime) and moment.tzinfo) for moment in (since, until)):
        raise ConfigurationError("since and until must be datetimes with a time zone")
    if limit < 1:
        raise ConfigurationError("limit must be at least 1")
    page = read_runs(
        client,
        job=job,
        verdict=verdicts,
        since=since,
        until=until,
        limit=limit,
        containing=containing,
        cursor=cursor,
    )
    if job and not page.items and not read_runs(client, job=job, limit=1).items:
        read_schedule(client, job)
    return page
