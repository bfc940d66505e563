"""The jobs for Celery, with its own beat, redbeat or jobguard.

Run as a module, it is the floor: a bare loop that sends the messages when they are due.
"""

import gc
import os
import signal
import sys
import time
from datetime import timedelta, timezone
from importlib import import_module
from pathlib import Path
from typing import Any

from celery import Celery, signals
from celery.schedules import crontab
from redis import Redis

from benchmarks.apps.scenario import Scenario

scenario = Scenario.of_this_process()
for module in scenario.imports:
    import_module(module)
app = Celery("benchmark", broker=f"{scenario.server}/0")
app.conf.broker_connection_retry_on_startup = True
app.conf.task_default_queue = scenario.queue
app.conf.timezone = timezone(scenario.shift)
if scenario.results:
    app.conf.result_backend = f"{scenario.server}/1"
else:
    app.conf.result_expires = None  # or Celery adds a job of its own, at four in the morning
if scenario.scheduler:
    app.conf.beat_scheduler = scenario.scheduler
if {"beat", "--beat"} & {*sys.argv}:
    app.conf.beat_schedule = {
        f"job {job}": {
            "task": "benchmark.body",
            "args": [job],
            "schedule": scenario.every_s or crontab(due.minute, due.hour),
            "last_run_at": due - timedelta(hours=1),
        }
        for job, due in scenario.schedule().items()
    }
if scenario.store:
    import jobguard

    app.conf.jobguard_endpoints = scenario.store
    app.conf.jobguard_jobs = {"*": {"on_lost": "rerun"}} if scenario.reruns else {}
    jobguard.install(app)


@signals.beat_init.connect  # type: ignore[untyped-decorator]
@signals.worker_ready.connect  # type: ignore[untyped-decorator]
def say_ready(**_: Any) -> None:
    Path(scenario.folder, f"ready-{os.getpid()}").touch()


@signals.celeryd_after_setup.connect  # type: ignore[untyped-decorator]
def freeze(**_: Any) -> None:
    if scenario.freezes:
        gc.collect()
        gc.freeze()


@app.task(name="benchmark.body")  # type: ignore[untyped-decorator]
def body(job: int) -> None:
    if seconds := scenario.begin(job):
        time.sleep(seconds)
    scenario.end(job)


@app.task(name="benchmark.nothing")  # type: ignore[untyped-decorator]
def nothing() -> None:
    """Do nothing, so that only the work around a task is measured."""


@app.task(name="benchmark.fan_out", ignore_result=True)  # type: ignore[untyped-decorator]
def fan_out(count: int, once: bool) -> None:
    for left in reversed(range(count)):
        (part_once if once else part).delay(left)


@app.task(ignore_result=True)  # type: ignore[untyped-decorator]
def part(left: int) -> None:
    if not left:
        with Redis.from_url(scenario.server) as ends:
            ends.rpush(fan_out.name, "ended")


# A worker of an older build would refuse to start with this option, and a burst does not need it.
ONCE_IN_A_RUN = {} if scenario.jobs else {"jobguard": {"once": ["left"], "window": "run"}}


@app.task(ignore_result=True, **ONCE_IN_A_RUN)  # type: ignore[untyped-decorator]
def part_once(left: int) -> None:
    part.run(left)


if __name__ == "__main__":
    with app.producer_or_acquire() as producer:
        producer.connection.connect()
        say_ready()
        time.sleep(max(scenario.due - time.time(), 0))
        for job in scenario.first_wave:
            body.apply_async([job], producer=producer)
    signal.pause()  # so that this process's CPU time can be read
