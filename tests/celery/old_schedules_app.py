"""A project that has used django-celery-beat, with all kinds of periodic tasks, and redbeat.

With TEST_OLD, jobguard is not installed in it yet. The task writes down each run.
"""

import json
import os
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import django
from celery import Celery
from celery.schedules import crontab, schedule
from django.conf import settings

import jobguard

LAST = datetime.fromisoformat(os.environ.get("TEST_LAST", "2026-12-01T12:03:17.250000+00:00"))
PERIOD_S = int(os.environ.get("TEST_PERIOD_S", "300"))
LATER = datetime.fromisoformat(os.environ.get("TEST_LATER", "2099-01-01T00:00:00+00:00"))

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["TEST_DATABASE"]}},
    USE_TZ=True,
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
)
django.setup()

app = Celery("shop", broker=os.environ.get("TEST_BROKER", "memory://"))
app.conf.timezone = "Europe/Berlin"
app.conf.redbeat_redis_url = os.environ.get("TEST_REDIS", "")
if not os.environ.get("TEST_OLD"):
    app.conf.beat_scheduler = "jobguard"
    jobguard.install(app)


@app.task(name="shop.digest", bind=True)
def digest(self: Any, *args: object, job: str, **kwargs: object) -> None:
    sent_by_us = getattr(self.request, "jobguard", None)
    line = {"job": job, "nominal": sent_by_us and sent_by_us["nominal"], "kwargs": repr(kwargs)}
    line["named"] = getattr(self.request, "periodic_task_name", None)
    with Path(os.environ["TEST_JOURNAL"]).open("a") as journal:
        journal.write(json.dumps(line) + "\n")


def fill_tables() -> None:
    from django.core.management import call_command
    from django_celery_beat.models import (
        ClockedSchedule,
        CrontabSchedule,
        IntervalSchedule,
        PeriodicTask,
        SolarSchedule,
    )

    call_command("migrate", verbosity=0)
    every = IntervalSchedule.objects.create
    cron = CrontabSchedule.objects.create
    nightly = cron(minute="30", hour="2", timezone="America/New_York")
    often = every(every=PERIOD_S, period="seconds")
    later = ClockedSchedule.objects.create(clocked_time=LATER)
    tasks = {
        "interval": {"interval": often},
        "interval, never run": {"interval": every(every=1, period="hours"), "last_run_at": None},
        "crontab in a zone": {"crontab": nightly},
        "crontab with names": {
            "crontab": cron(minute="*/20", hour="8-17", day_of_week="mon-fri", timezone="UTC")
        },
        "clocked": {"clocked": later, "one_off": True},
        "solar": {"solar": SolarSchedule.objects.create(event="sunset", latitude=52, longitude=13)},
        "one-off": {"crontab": nightly, "one_off": True, "last_run_at": None},
        "one-off, soon": {"interval": often, "one_off": True},
        "disabled": {"interval": often, "enabled": False},
        "starts later": {"interval": often, "start_time": LATER},
        "with arguments": {"interval": often, "args": '[1, "a"]'},
        "with a queue": {"interval": often, "queue": "mail", "priority": 3, "headers": '{"x": 1}'},
        "expires": {"interval": often, "expire_seconds": 60},
    }
    for name, fields in tasks.items():
        kwargs = json.dumps({"job": name})
        made = PeriodicTask.objects.create(name=name, task="shop.digest", kwargs=kwargs, **fields)
        # As DatabaseScheduler writes it.
        PeriodicTask.objects.filter(pk=made.pk).update(last_run_at=fields.get("last_run_at", LAST))


def fill_redis() -> None:
    from redbeat import RedBeatSchedulerEntry

    for name, times in {
        "nightly": crontab(minute="30", hour="2", app=app),
        "often": schedule(timedelta(seconds=PERIOD_S), app=app),
    }.items():
        kwargs = {"job": name, "since": datetime(2026, 1, 1, tzinfo=UTC)}
        entry = RedBeatSchedulerEntry(name, "shop.digest", times, kwargs=kwargs, app=app)
        entry.last_run_at = LAST
        entry.save()


def due_after(schedule: Any, last: datetime) -> Iterator[datetime]:
    """Yield when a job is due after a run at `last`, by Celery's own arithmetic."""
    while True:
        if isinstance(schedule, crontab):
            # Celery 5.3 skips the rest of the last run's hour unless that run was today.
            schedule.nowfun = partial(last.astimezone, schedule.tz)
            start, wait, _now = schedule.remaining_delta(schedule.now())
            last = start + wait
        else:
            last += schedule.run_every
        yield last.astimezone(UTC)


def in_tables() -> Iterator[tuple[str, int, Iterable[datetime]]]:
    """Yield each job with how often the old beat has sent it, and when that beat would send it next.

    A period passes before that, and what waited for LATER becomes due.
    """
    from django_celery_beat.models import ClockedSchedule, PeriodicTask
    from django_celery_beat.schedulers import ModelEntry

    tasks, now = PeriodicTask.objects, datetime.now(UTC)
    ClockedSchedule.objects.update(clocked_time=now)
    tasks.filter(start_time__isnull=False).update(start_time=now)
    for row in tasks.exclude(name="celery.backend_cleanup").exclude(solar__isnull=False):
        if row.last_run_at:
            row.last_run_at -= timedelta(seconds=PERIOD_S)
            tasks.filter(pk=row.pk).update(last_run_at=row.last_run_at)
        entry = ModelEntry(row, app=app)
        if row.clocked:
            due: Iterable[datetime] = [row.clocked.clocked_time]
        elif row.start_time:
            due = chain([row.start_time], due_after(entry.schedule, row.start_time))
        else:
            due = due_after(entry.schedule, entry.last_run_at)
        if row.one_off:
            due = [] if row.total_run_count or not row.enabled else islice(due, 1)
        yield row.name, row.total_run_count, due


def in_redis() -> Iterator[tuple[str, int, Iterable[datetime]]]:
    from redbeat import RedBeatSchedulerEntry

    for name in ("nightly", "often"):
        entry = RedBeatSchedulerEntry.from_key(f"redbeat:{name}", app=app)
        entry.reschedule(entry.last_run_at - timedelta(seconds=PERIOD_S))
        yield name, entry.total_run_count, due_after(entry.schedule, entry.last_run_at)


if __name__ == "__main__":
    if sys.argv[1:]:
        found = in_redis() if sys.argv[1] == "redbeat" else in_tables()
        print(
            json.dumps({job: [sent, [f"{at:%FT%TZ}" for at in islice(due, 20)]] for job, sent, due in found})
        )
    else:
        fill_tables()
        if app.conf.redbeat_redis_url:
            fill_redis()
