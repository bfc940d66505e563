"""The Celery app of midnight.py: BENCH_JOBS jobs that are all due at BENCH_DUE, for the scheduler BENCH_MODE.

Run as a module, it fills the tables or keys of a scheduler that has some, or sends the messages itself.
"""

import os
import sys
import time
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

from celery import Celery, signals
from celery.schedules import crontab

import jobguard

TASK = "benchmark.begin"
DAY = timedelta(days=1)

mode, redis, folder = os.environ["BENCH_MODE"], os.environ["BENCH_REDIS"], Path(os.environ["BENCH_FOLDER"])
jobs, due = range(int(os.environ["BENCH_JOBS"])), datetime.fromtimestamp(int(os.environ["BENCH_DUE"]), UTC)
by_crontab = bool(os.environ["BENCH_CRONTAB"])

app = Celery("midnight", broker=f"{redis}/0")
app.conf.broker_connection_retry_on_startup = True


@app.task(name=TASK)  # type: ignore[untyped-decorator]
def begin(job: int) -> None:
    """Write down when the body of a job began."""
    with (folder / "begun").open("a") as begun:
        begun.write(f"{job} {time.time()}\n")


@signals.beat_init.connect  # type: ignore[untyped-decorator]
@signals.worker_ready.connect  # type: ignore[untyped-decorator]
def say_ready(signal: Any, **_: Any) -> None:
    (folder / signal.name).touch()


def entry(job: int) -> dict[str, Any]:
    # jobguard counts an interval from 1970, and the others from the last run.
    interval = timedelta(seconds=due.timestamp()) if mode == "jobguard" else DAY
    schedule = crontab(due.minute, due.hour) if by_crontab else interval
    return {"task": TASK, "args": [job], "schedule": schedule, "last_run_at": due - DAY}


def fill_redbeat() -> None:
    for job in jobs:
        import_module("redbeat").RedBeatSchedulerEntry(f"job {job}", app=app, **entry(job)).save()


def fill_django() -> None:
    import_module("django.core.management").call_command("migrate", verbosity=0)
    models = import_module("django_celery_beat.models")
    when = (
        {"crontab": models.CrontabSchedule.objects.create(minute=due.minute, hour=due.hour)}
        if by_crontab
        else {"interval": models.IntervalSchedule.objects.create(every=1, period="days")}
    )
    models.PeriodicTask.objects.bulk_create(
        models.PeriodicTask(name=f"job {job}", task=TASK, args=f"[{job}]", last_run_at=due - DAY, **when)
        for job in jobs
    )


def send_all() -> None:
    """Do the least that any scheduler must do. Then stay, so that this process's CPU time can be read."""
    with app.producer_or_acquire() as producer:
        producer.connection.connect()
        (folder / signals.beat_init.name).touch()
        time.sleep(max(due.timestamp() - time.time(), 0))
        for job in jobs:
            begin.apply_async([job], producer=producer)
    time.sleep(DAY.total_seconds())


if mode in ("jobguard", "plain") and "beat" in sys.argv:
    app.conf.beat_schedule = {f"job {job}": entry(job) for job in jobs}
match mode:
    case "plain":
        app.conf.beat_schedule_filename = str(folder / "schedule")
    case "jobguard":
        app.conf.beat_scheduler = "jobguard"
        app.conf.jobguard_endpoints = os.environ["BENCH_STORE"].split(",")
        jobguard.install(app)
    case "redbeat":
        app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
        app.conf.redbeat_redis_url = f"{redis}/2"
    case "django":
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "db.sqlite3")}
        import_module("django.conf").settings.configure(
            INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, TIME_ZONE="UTC"
        )
        import_module("django").setup()
        app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"

if __name__ == "__main__":
    {"redbeat": fill_redbeat, "django": fill_django, "floor": send_all}[mode]()
