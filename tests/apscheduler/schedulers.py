"""Schedulers that share one store, like those of several processes, and jobs for them."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from apscheduler import events
from apscheduler.jobstores.sqlalchemy import SQLAlchemyJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from sqlalchemy import NullPool

import jobguard
from jobguard.apscheduler import OnceExecutor
from jobguard.client import Client
from jobguard.observe.facts.runs import runs
from jobguard.runs.keys import Keys
from tests.harness.patience import in_time
from tests.harness.stores import Cluster, Kind, eventually

EXECUTED, ERROR, MISSED = events.EVENT_JOB_EXECUTED, events.EVENT_JOB_ERROR, events.EVENT_JOB_MISSED
SKIPPED = events.EVENT_JOB_MAX_INSTANCES
YEARLY = {"trigger": "cron", "month": 1}
OURS = {"Sec-Fetch-Site": "same-origin"}
SECOND = timedelta(seconds=1)
DONE: list[jobguard.Run] = []


def work(*_: object) -> str:
    DONE.append(jobguard.current())
    return "done"


def now() -> datetime:
    return datetime.now(UTC)


def job_store_in(folder: Path) -> SQLAlchemyJobStore:
    """It keeps no connection, because APScheduler 3.11.0 opens one after its shutdown and never closes it."""
    return SQLAlchemyJobStore(f"sqlite:///{folder}/jobs.db", engine_options={"poolclass": NullPool})


def shut_down(scheduler: BackgroundScheduler) -> None:
    """Let the scheduler finish its pass, and then shut it down.

    A one-off job can end before APScheduler has removed it. After a shutdown, that removal would fail.
    """
    with scheduler._jobstores_lock:
        pass
    scheduler.shutdown()


class Processes:
    """Makes schedulers, and collects how their runs end. Load does not make them miss a run."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.schedulers: list[Any] = []
        self.executors: list[OnceExecutor] = []
        self.events: list[Any] = []

    def new(self, kind: Any = BackgroundScheduler, client: Client | None = None, **how: Any) -> Any:
        executor = OnceExecutor(client or self.client, how.pop("max_workers", 10))
        scheduler = kind(timezone=UTC, job_defaults={"misfire_grace_time": 600}, **how)
        scheduler.add_executor(executor)
        scheduler.add_listener(self.events.append, EXECUTED | ERROR | MISSED | SKIPPED)
        self.schedulers.append(scheduler)
        self.executors.append(executor)
        return scheduler

    def with_job(self, function: Any = work, trigger: Any = None, count: int = 1, **how: Any) -> Any:
        for _ in range(count):
            scheduler = self.new()
            job = scheduler.add_job(function, trigger, **how)
            scheduler.start()
        return job

    def settle(self) -> list[int]:
        """Wait until no job is due or running, and return the codes of all events."""

        def is_idle() -> bool:
            jobs = [job for each in self.schedulers if each.running for job in each.get_jobs()]
            due = any(job.next_run_time and job.next_run_time <= now() for job in jobs)
            return not due and not any(each._threads for each in self.executors)

        eventually(is_idle)
        return [event.code for event in self.events]

    def stop(self) -> None:
        for each in self.schedulers:
            if each.running and isinstance(each, BackgroundScheduler):
                shut_down(each)

    def verdicts(self) -> list[str | None]:
        return [run.verdict for run in sorted(runs(self.client).items, key=lambda run: run.nominal_time)]

    def standing_by(self, job: str) -> int:
        return len(self.client.prefix(Keys(self.client.namespace).prefix("once-hosts", job, "waiting")).kvs)


@pytest.fixture
def processes(stores: Callable[[Kind], Cluster], request: pytest.FixtureRequest) -> Iterator[Processes]:
    DONE.clear()
    with Client(stores("jobguard").endpoints, namespace=request.node.nodeid, timeout=30) as client:
        processes = Processes(client)
        yield processes
        processes.stop()


@pytest.fixture
def gate(processes: Processes) -> Iterator[Event]:
    gate = Event()
    yield gate
    gate.set()


def held(gate: Event) -> None:
    work()
    in_time(gate.wait(60))


def fails() -> None:
    raise ValueError("no paper")
