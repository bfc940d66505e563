"""The Celery app of the drills, whose tasks write a ledger. jobguard has its default settings."""

import copy
import json
import math
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab
from kombu.pidbox import Node

import jobguard
from jobguard.celery.beat.scheduler import Scheduler
from tests.drills.record import (
    BY_HAND,
    JOBS,
    LONG,
    NIGHTLY,
    PER_TENANT,
    PERIOD_S,
    TENANTS,
    TENANTS_PERIOD_S,
    UNSCHEDULED,
    Entry,
    Switch,
)

FOLDER = Path(os.environ["DRILL_FOLDER"])
_STEP_S = 10


class _PerTenant:
    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        if entry.name != PER_TENANT:
            super().apply_entry(entry, producer)  # type: ignore[misc]
            return
        sent_at = _now()
        for tenant in TENANTS:
            own = copy.copy(entry)
            own.args = [tenant, sent_at]
            super().apply_entry(own, producer)  # type: ignore[misc]


class GuardedScheduler(_PerTenant, Scheduler):
    """With this one, all other jobs leave as in a project that has no scheduler of its own."""


class OwnScheduler(_PerTenant, PersistentScheduler):  # type: ignore[misc]
    """Stands for a project's own scheduler, whose database may be locked."""

    @property
    def schedule(self) -> Any:
        _wait_while(Switch.SCHEDULER_HANGS)
        return self.get_schedule()

    @schedule.setter
    def schedule(self, entries: Any) -> None:
        self.set_schedule(entries)


def _schedule() -> dict[str, dict[str, Any]]:
    if (FOLDER / Switch.EMPTY_SCHEDULE).exists():
        return {}
    # No drill lasts until the night, so an operator's trigger stands for that hour.
    at_night = crontab(hour=os.environ["DRILL_NIGHT"], minute=0)
    schedule = {
        NIGHTLY: {"task": "work", "schedule": at_night},
        LONG: {"task": "export", "schedule": at_night},
    }
    if os.environ["DRILL_FREQUENT"] == "1":
        schedule |= {job: {"task": "work", "schedule": PERIOD_S} for job in JOBS}
        schedule[PER_TENANT] = {"task": "statement", "schedule": TENANTS_PERIOD_S, "args": [TENANTS[0], 0]}
    return schedule


def _delay_replies(transit_s: float) -> None:
    """Let each reply to remote control arrive late, without holding up the worker."""
    reply = Node.reply
    # A worker sends its replies in turn on one connection. A second thread would first have to open another.
    sender = ThreadPoolExecutor(1)

    def send(due: float, *args: Any, **kwargs: Any) -> None:
        time.sleep(max(due - time.monotonic(), 0.0))
        reply(*args, **kwargs)

    def reply_later(*args: Any, **kwargs: Any) -> None:
        sender.submit(send, time.monotonic() + transit_s, *args, **kwargs)

    Node.reply = reply_later


if transit_s := float(os.environ["DRILL_REPLY_TRANSIT_S"]):
    _delay_replies(transit_s)

app = Celery("drills", broker=os.environ["DRILL_BROKER"], backend=os.environ["DRILL_BACKEND"])
app.conf.broker_transport_options = json.loads(os.environ["DRILL_BROKER_OPTIONS"])
app.conf.beat_scheduler = f"{__name__}:{os.environ['DRILL_SCHEDULER']}"
app.conf.beat_schedule = _schedule()
app.conf.jobguard_enabled = True
app.conf.jobguard_jobs = {LONG: {"on_lost": "rerun"}} if app.conf.beat_schedule else {}


@app.task(name="work")
def work(argument: str = "") -> None:
    _note("starts", argument)
    _wait_while(Switch.TASKS_HANG)
    if (FOLDER / Switch.TASKS_DIE).exists():
        os.kill(os.getpid(), signal.SIGKILL)
    if (FOLDER / Switch.ONE_JOB_FAILS).exists() and jobguard.current().job == JOBS[0]:
        raise ConnectionError("the bank does not answer")
    _note("successes", argument)


@app.task(name="export")
def export(seconds: float = math.inf) -> None:
    _note("starts")
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        time.sleep(_STEP_S)
        _note("successes")
        if (FOLDER / Switch.LONG_JOB_ENDS).exists():
            return


@app.task(name="statement")
def statement(tenant: str, sent_at: float) -> None:
    for page in ("starts", "successes"):
        _write(page, PER_TENANT, sent_at, tenant)


@app.task(name="thumbnail")
def thumbnail() -> str:
    _write("successes", UNSCHEDULED, _now(), "")
    return "thumbnail.png"


def _wait_while(switch: Switch) -> None:
    while (FOLDER / switch).exists():
        time.sleep(0.5)


def _now() -> float:
    """Return the true time, even if a drill has changed this process's clock."""
    return float(os.environ["DRILL_BOOTED"]) + time.monotonic()


def _note(page: str, argument: str = "") -> None:
    try:
        run = jobguard.current()
        _write(page, run.job, run.nominal_time.timestamp(), argument)
    except jobguard.NotGuarded:
        _write(page, BY_HAND, _now(), argument)


def _write(page: str, job: str, planned: float, argument: str) -> None:
    entry = Entry(job, planned, _now(), argument, str(Path(jobguard.__file__).parents[1]), os.getpid())
    with (FOLDER / page).open("a") as ledger:
        ledger.write(json.dumps(asdict(entry)) + "\n")
