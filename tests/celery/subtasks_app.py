"""Scheduled tasks that send other tasks, in each way that Celery has. They join the worker tests' app."""

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

from celery import chain, chord, group
from celery.exceptions import Ignore, Reject

from jobguard.celery.task.pool.shared_files import ENVIRONMENT
from tests.celery.worker_app import JOURNAL, app

if results := os.environ.get("TEST_RESULTS"):
    app.conf.update(result_backend=results, result_chord_retry_interval=0.1)


async def send_from_a_thread(how: str) -> None:
    sending = asyncio.create_task(asyncio.to_thread(step.delay, how))
    # Under gevent, the end of that thread does not wake the loop, even without jobguard.
    while not sending.done():
        await asyncio.wait([sending], timeout=0.01)
    await sending


@app.task(name="step", bind=True)
def step(self: Any, how: str = "works") -> object:
    match how.split():
        case ["fails", *words]:
            raise ValueError(" ".join(words))
        case ["retries", then] if self.request.retries < 2:
            raise self.retry(countdown=0, headers={"own": "headers"})
        case ["retries", then]:
            return step(then)
        case ["dies"]:
            os.kill(os.getpid(), signal.SIGKILL)
        case ["waits", gate]:
            while not Path(gate).exists():
                time.sleep(0.02)
        case ["rejects"]:
            raise Reject("no", requeue=False)
        case ["gives", "up"]:
            self.update_state(state="FAILURE", meta=ValueError("stored"))
            raise Ignore
        case ["sends", *then]:
            step.delay(" ".join(then))
        case ["awaits", *then]:
            asyncio.run(send_from_a_thread(" ".join(then)))
        case ["pages", "1"]:
            raise ValueError("the last page")
        case ["pages", left]:
            step.delay(f"pages {int(left) - 1}")
        case ["ignores"]:
            raise Ignore
        case ["ends", "its", "chain"]:
            self.request.chain = None
        case ["becomes", *then]:
            return self.replace(step.si(" ".join(then)))
    return how


@app.task(name="survivor", acks_late=True, reject_on_worker_lost=True)
def survivor() -> None:
    if not (died := JOURNAL.with_name("died")).exists():
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="fan_out")
def fan_out(*hows: str) -> None:
    for how in hows:
        step.delay(how)


OPTIONS: dict[str, dict[str, Any]] = {
    "capped": {"limit": [], "at_most": 1, "wait": 0},
    "capped loudly": {"limit": [], "at_most": 1, "on_skip": "raise"},
    "locked": {"lock": []},
    "locked loudly": {"lock": [], "on_skip": "raise"},
    "only once": {"once": [], "window": 600},
}


def nothing() -> None:
    pass


for name, option in OPTIONS.items():
    app.task(name=name, jobguard=option)(nothing)


@app.task(name="sends")
def sends(*tasks: str) -> None:
    for task in tasks:
        app.send_task(task)


@app.task(name="in_every_way")
def in_every_way() -> None:
    step.delay()
    app.send_task("step")
    fan_out("works")
    fan_out.apply(("works",))
    step.apply_async(link=step.si())
    group(step.si(), step.si()).delay()
    chain(step.si(), step.si()).delay()
    chord([step.si(), step.si()], step.si()).delay()


@app.task(name="mishaps")
def mishaps(gate: str) -> None:
    step.apply_async(expires=-1)
    step.apply_async((f"waits {gate}",), time_limit=0.2)
    app.send_task("misspelt")
    survivor.delay()


@app.task(name="report")
def report() -> None:
    pass


@app.task(name="canvas")
def canvas(shape: str) -> None:
    def parts(how: str = "works") -> list[Any]:
        return [step.si(), step.si(how)]

    shapes = {
        "plain": lambda: chord(parts(), report.si()),
        "chain after": lambda: chord(parts(), report.si() | step.si()),
        "group after": lambda: chord(parts(), group(report.si(), step.si())),
        "chord after": lambda: chord(parts(), chord(parts(), report.si())),
        "chains in": lambda: chord([chain(*parts()), chain(*parts())], report.si()),
        "chord in": lambda: chord([step.si(), chord(parts(), report.si())], report.si()),
        "in a chain": lambda: chain(step.si(), group(parts()), report.si(), group(parts()), report.si()),
        "replaced part": lambda: chord(parts("becomes works"), report.si()),
        "failed part": lambda: chord(parts("fails now"), report.si()),
        "failed step in": lambda: chord([step.si("fails now") | step.si(), step.si()], report.si()),
        "wrong arguments": lambda: chord(parts(), report.s()),
    }
    shapes[shape]().delay()


@app.task(name="without_counter")
def without_counter(how: str) -> None:
    with mock.patch.dict(os.environ, {ENVIRONMENT: "1 /nonexistent"}):
        step.delay(how)


@app.task(name="in_transactions")
def in_transactions() -> None:
    """Send one subtask when a transaction commits. Another transaction is rolled back."""
    from django.conf import settings
    from django.db import transaction

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    for is_rolled_back in (True, False):
        with transaction.atomic():
            transaction.on_commit(step.delay)
            transaction.set_rollback(is_rolled_back)


@app.task(name="workflow", bind=True)
def workflow(self: Any, shape: str, *hows: str) -> None:
    *first, last = (step.si(how) for how in hows)
    self.replace(chord(first, last) if shape == "chord" else chain(*first, last))
