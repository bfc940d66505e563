"""The team's Celery project, and its mailbox. The model and the real fleet share them."""

import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

from celery import Celery
from celery.schedules import crontab

from jobguard.alarms import notify
from tests.simulation.fleet import standard_library
from tests.simulation.truth.week.ledger import Ledger, Mail
from tests.simulation.truth.week.team import APP_TIME_LIMIT_S, DAY, MONDAY, MONTH, WEEK, ZONE, Job, moment

DAWN_S = -30  # when virtual time begins, and the processes start
_MONDAY_S = MONDAY.timestamp()


def begin_on_monday(ledger: Ledger) -> None:
    """Set the simulated calendar, and let all messages for people go into the ledger."""

    def deliver(message: Any) -> None:
        ledger.mails.append(Mail(now(), message.kind, message.subject, message.title, message.body))

    mailbox = SimpleNamespace(name="mailto", tags=(), has_incidents=False, url_digest="", deliver=deliver)
    mock.patch.object(notify, "services", return_value=[mailbox]).start()
    mock.patch.object(standard_library, "EPOCH", _MONDAY_S + DAWN_S).start()


def now() -> float:
    return time.time() - _MONDAY_S


def utc(at: float) -> datetime:
    return datetime.fromtimestamp(_MONDAY_S + at, UTC)


def seconds(at: datetime) -> float:
    """Return a datetime as a time of the week."""
    return at.timestamp() - _MONDAY_S


def task_of(job: str) -> str:
    return f"shop.{job.replace('-', '_')}"


def settings(jobs: Iterable[Job]) -> dict[str, Any]:
    """The team has set no policy. Its web UI has links in the alarms, but sends none itself."""
    entries = {
        job.name: {"task": task_of(job.name), "schedule": _times(job), "options": {"queue": job.queue}}
        for job in jobs
    }
    return {
        "beat_schedule": entries,
        "timezone": ZONE.key,
        "result_expires": None,
        "task_time_limit": APP_TIME_LIMIT_S,
        "jobguard_notify": ["mailto://relay.example?to=ops@example.org"],
        "jobguard_ui_url": "https://jobs.example.org",
    }


def add_tasks(app: Celery, jobs: Iterable[Job], body: Callable[..., None]) -> None:
    for job in jobs:
        options = {"time_limit": job.time_limit, "max_retries": None}
        app.task(name=task_of(job.name), bind=True, shared=False, **options)(body)


def _times(job: Job) -> Any:
    if job.every_s < DAY:
        return timedelta(seconds=job.every_s)
    first = moment(job.at_s)
    days = {DAY: {}, WEEK: {"day_of_week": first.isoweekday()}, MONTH: {"day_of_month": first.day}}
    return crontab(minute=first.minute, hour=first.hour, **days[job.every_s])
