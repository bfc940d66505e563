"""Real workers whose tasks have a lock, a limit or `once`."""

from pathlib import Path
from typing import Any

from celery import Celery
from celery.result import AsyncResult

from jobguard import observe
from jobguard.client import Client
from tests.harness.workers import Bench, WorkerProcess, until


class Fleet:
    """One worker for the tests of this module. Each test has a customer of its own."""

    def __init__(self, bench: Bench, worker: WorkerProcess, app: Celery, pool: str) -> None:
        self.bench, self.worker, self.app, self.pool = bench, worker, app, pool
        self.gates: list[Path] = []
        self.client = Client([bench.store.url], namespace=bench.namespace, timeout=30)

    def send(self, task: str, *args: Any, **options: Any) -> AsyncResult[Any]:
        return self.app.send_task(task, args, **options)

    def gate(self) -> Path:
        self.gates.append(self.bench.gate(str(len(self.gates))))
        return self.gates[-1]

    def lines(self, task: str, customer: int, event: str = "started") -> list[dict[str, Any]]:
        name = f"{task}(customer={customer})"
        return [line for line in self.bench.journal() if line["job"] == name and line["event"] == event]

    def started(self, task: str, customer: int, times: int = 1) -> dict[str, Any]:
        until(lambda: len(self.lines(task, customer)) >= times, f"{task} {customer} started {times} times")
        return self.lines(task, customer)[times - 1]

    def locks(self, task: str, customer: int) -> list[observe.Lock]:
        return observe.locks(self.client, name=f"{task}(customer={customer})").items

    def free(self, task: str, customer: int) -> None:
        """Wait until the key is free, which must happen while its lease still lives."""
        leases = [int(lock.lease_id, 16) for lock in self.locks(task, customer)]
        until(lambda: not self.locks(task, customer), "the key is free")
        assert all(self.client.time_to_live(lease).TTL >= 0 for lease in leases)

    def said(self, text: str) -> None:
        until(lambda: text in self.worker.log, f"the worker says {text!r}")
