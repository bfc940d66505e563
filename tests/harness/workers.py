"""Run real Celery workers with a broker and a store, and read what they did."""

import fnmatch
import gc
import json
import os
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import redis
from celery import Celery
from celery.canvas import Signature, chord
from celery.signals import before_task_publish
from kombu import Connection

from jobguard.celery.task.pool.shared_files import ActivityReport, WorkerDirectory
from jobguard.client import Client
from jobguard.runs import beat_transactions, claim_endings
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.records.worker import Worker
from jobguard.runs.transaction_parts import Fence, Written, see
from jobguard.system.memory_files import MemoryFiles
from tests.harness import forked
from tests.harness.celery_command import CELERY
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import Node, eventually

RESULT_KEY = "5e" * 16
PUBLISHED_AGAIN_S = 3.0

# Broker and store do not depend on each other. So these combinations cover both brokers and both stores.
# RabbitMQ takes eight seconds of CPU time to start, so `make test` has it in test_rabbitmq.py alone.
WORLDS = pytest.mark.parametrize(
    ("store", "broker_url"),
    [
        ("jobguard", "redis"),
        pytest.param("jobguard", "rabbitmq", marks=pytest.mark.release),
        ("etcd-now", "redis"),
    ],
    indirect=True,
    scope="session",
)


def until[T](ask: Callable[[], T | None], what: str, patience_s: float = PATIENCE_S) -> T:
    """Call `ask` until it returns something, and return that. Fail the test after `patience_s` seconds."""
    found = eventually(ask, patience_s, what)
    assert found is not None
    return found


def directory_of(pid: int) -> WorkerDirectory:
    """Open the directory that a process of a worker has open. It is empty if the process has none."""
    for path in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(
            FileNotFoundError, PermissionError, ProcessLookupError
        ):  # it closes, or the process ends
            if "jobguard-worker" in os.readlink(path):
                return WorkerDirectory(MemoryFiles(os.open(path, os.O_RDWR)), pid, str(path))
    return WorkerDirectory(MemoryFiles(os.open(os.devnull, os.O_RDONLY)), pid, "")


@dataclass(frozen=True)
class Awaited:
    """A run at the head of a chain, which is a part of a chord."""

    id: str  # the id of the run's own task
    end: str  # the id of the task that waits for the chord
    again: Callable[[], None]  # makes the broker deliver the run's message once more


@dataclass
class CeleryProcess:
    """A process of Celery, and its log."""

    name: str
    process: forked.Process
    log_path: Path

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(PATIENCE_S)


class WorkerProcess(CeleryProcess):
    def wait_until_ready(self) -> None:
        until(lambda: self.process.poll() is not None or " ready." in self.log, f"{self.name} is ready")
        assert self.process.poll() is None, self.log


@dataclass
class Bench:
    """A broker and a store, with methods to start workers, publish tasks, and read records."""

    directory: Path
    store: Node
    broker: str
    namespace: str = "default"
    backend: str = ""  # for results; by default the broker
    workers: list[WorkerProcess] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.keys = Keys(self.namespace)
        self.backend = self.backend or self.broker
        files = {} if self.store.tls is None else self.store.tls.settings
        self.client = Client([self.store.url], timeout=30, **files)
        self.journal_path = self.directory / "journal"
        self.journal_path.touch()

    @property
    def on_rabbitmq(self) -> bool:
        """Whether the broker redelivers unacknowledged messages as soon as a connection ends."""
        return self.broker.startswith("amqp")

    # --- processes ---

    def environment(self, **extra: str) -> dict[str, str]:
        return {
            **os.environ,
            "PYTHONUNBUFFERED": "1",
            "TEST_BROKER": self.broker,
            "TEST_BACKEND": self.backend,
            "TEST_STORE": self.store.url,
            "TEST_NAMESPACE": self.namespace,
            "TEST_JOURNAL": str(self.journal_path),
            "TMPDIR": str(self.directory),
            **extra,
        }

    def worker(
        self, *options: str, app: str = "tests.celery.worker_app", ready: bool = True, **environment: str
    ) -> WorkerProcess:
        name = f"w{len(self.workers) + 1}"
        path = self.directory / f"{name}.log"
        command = [*CELERY, "-A", app, "worker", "-n", f"{name}@test", "-l", "INFO"]
        pool = () if "-P" in options else ("-P", "prefork")  # Celery takes the first -P for gevent's patches
        command += [*pool, "-c", "1", "--without-gossip", "--without-mingle", *options]
        with path.open("wb") as log:
            process = forked.start(command, log, self.environment(**environment), own_group=True)
        worker = WorkerProcess(name, process, path)
        self.workers.append(worker)
        if ready:
            worker.wait_until_ready()
        return worker

    def close(self) -> None:
        """Kill the workers, whose task bodies may still wait for a gate. Their pool processes end too."""
        for worker in self.workers:
            worker.kill()

    def expire(self, celery: CeleryProcess) -> None:
        """End the leases of a beat or a worker, as the store does when it has waited for their renewal."""
        for part in (("workers",), ("elections",)):
            for kv in self.client.prefix(self.keys.prefix(*part)).kvs:
                if kv.lease and json.loads(kv.value).get("pid") == celery.process.pid:
                    self.client.revoke(kv.lease)

    def crash(self, celery: CeleryProcess) -> None:
        """Kill a beat or a worker, and end its leases. So they can be long, and never expire by chance."""
        celery.kill()
        self.expire(celery)

    def children(self, worker: WorkerProcess) -> list[int]:
        """Return the pool processes of a worker."""
        listed = Path(f"/proc/{worker.process.pid}/task/{worker.process.pid}/children").read_text()
        return [int(pid) for pid in listed.split()]

    def report(self, pid: int) -> ActivityReport:
        """Return the state that a pool process reports to its worker's main process."""
        return directory_of(pid).reports()[pid]

    def running_guarded(self, pid: int) -> bool:
        """Whether a pool process reports a body that runs under a claim. One that has ended does not."""
        report = directory_of(pid).reports().get(pid)
        return bool(report and report.has_body)

    def shared_files(self, pattern: str) -> list[str]:
        """Find files that the running workers share with their pool processes."""
        running = [each.process.pid for each in self.workers if each.process.poll() is None]
        return [name for pid in running for name in fnmatch.filter(directory_of(pid).files.names(), pattern)]

    # --- the broker ---

    def send(
        self,
        occurrence: Occurrence,
        task: str,
        n: int = 1,
        *args: Any,
        overlap: str = "skip",
        own_call: bool = False,
        replaces: int = -1,
        **options: Any,
    ) -> str:
        """Publish attempt `n` of a run, as a beat does.

        With `own_call` it looks as if the run's own earlier try had sent it. With `replaces` it looks like a
        message that a worker sends in place of one whose process died.
        """
        ours = {"own_call": own_call, "replaces": replaces, "result_key": RESULT_KEY}
        return self._publish(
            task,
            args,
            task_id=task_id(self.namespace, occurrence, n),
            headers={HEADER: header(self.namespace, occurrence, n, overlap) | ours},
            **options,
        )

    def signature(self, app: Celery, occurrence: Occurrence, task: str, *args: Any, n: int = 1) -> Signature:
        """Return attempt `n` of a run as a signature, for a chain, a group or a chord of `app`."""
        headers = {HEADER: header(self.namespace, occurrence, n)}
        return app.signature(task, args, headers=headers).set(task_id=task_id(self.namespace, occurrence, n))

    @contextmanager
    def caller(self) -> Iterator[Celery]:
        """Make an app that can wait for results."""
        gc.freeze()  # so the collections below look only at what is made from here on
        with Celery("caller", broker=self.broker, backend=self.backend, set_as_current=False) as app:
            yield app
            for waiting in app.backend._pending_results:
                waiting.clear()  # results that were never read, which the app would keep
            gc.collect()  # collected results unsubscribe, which needs the connection
            app.backend.result_consumer.stop()
            app.backend.client.connection_pool.disconnect()
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()  # connections that Celery forgot when one was lost

    def send_awaited(self, occurrence: Occurrence, task: str, *args: Any) -> Awaited:
        """Publish attempt 1 with a chain and a chord that wait for it. `told` returns what they got."""
        sent: dict[str, dict[str, Any]] = {}

        def keep(headers: dict[str, Any], properties: dict[str, Any], **message: Any) -> None:
            how = {name: message[name] for name in ("body", "exchange", "routing_key")}
            sent[headers["id"]] = {"headers": headers, **how, **properties}

        before_task_publish.connect(keep)
        with self.caller() as app:
            first = self.signature(app, occurrence, task, *args)
            parts = [app.signature("plain", (1,)), first | app.signature("tell")]
            end = str(chord(parts)(app.signature("tell")).id)
        before_task_publish.disconnect(keep)

        def again() -> None:
            with Connection(self.broker) as connection:
                connection.Producer(serializer="json").publish(**sent[first.id])

        return Awaited(first.id, end, again)

    def told(self) -> list[Any]:
        """Return the arguments that links and chords got."""
        return [line["said"] for line in self.journal() if line["event"] == "told"]

    def send_plain(self, number: int) -> str:
        """Publish a task that belongs to no schedule."""
        return self._publish("plain", (number,))

    def dialled(self) -> set[int]:
        """Return the ports to which the only pool process has connected since it was made."""
        sent = self._publish("dialled", ())
        until(lambda: self.state(sent) == "SUCCESS", "it tells its connections")
        return set((self.result(sent) or {})["result"])

    def _publish(self, task: str, args: Sequence[Any], **options: Any) -> str:
        # Without a backend, or Celery would subscribe to the result, and leave that connection to the
        # collector.
        with Celery("sender", broker=self.broker, set_as_current=False) as app:
            return str(app.send_task(task, args, **options).id)

    def revoke(self, task_id: str) -> None:
        """Make the worker end a task's body.

        A message to workers is lost if none listens, and a worker with greenlets takes tasks before it
        listens. So this waits for an answer first.
        """
        with Celery("operator", broker=self.broker, set_as_current=False) as app:
            until(lambda: app.control.ping(timeout=1, limit=1), "a worker listens")
            app.control.revoke(task_id, terminate=True)

    def wait_until_busy(self, worker: WorkerProcess) -> None:
        """Wait until a worker's main process knows that a task has begun, which may be after its body has.

        If a worker is told to stop before that, Celery forgets the task, and returns its message.
        """
        with Celery("operator", broker=self.broker, set_as_current=False) as app:
            asked = app.control.inspect([f"{worker.name}@test"], timeout=1)
            until(lambda: any((asked.active() or {}).values()), f"{worker.name} has an active task")

    def result(self, task_id: str) -> dict[str, Any] | None:
        with redis.Redis.from_url(self.backend) as connection:
            stored = connection.get(f"celery-task-meta-{task_id}")
        return None if stored is None else json.loads(stored)  # type: ignore[arg-type]

    def state(self, task_id: str) -> str:
        stored = self.result(task_id)
        return stored["status"] if stored else "PENDING"

    # --- the store ---

    def plan(self, job: str, task: str, **facts: Any) -> Occurrence:
        """Open the next occurrence of a job, as the leading beat does."""
        self.client.put(self.keys.key("test"), b"1")
        leader = self.client.get(self.keys.key("test"))
        assert leader is not None
        fence = Fence(self.keys.key("test"), leader.create_revision)
        cursor_kv = self.client.get(self.keys.cursor(job))
        seen = see(cursor_kv, Cursor)
        nominal = seen.record.nominal + timedelta(minutes=1) if seen else datetime(2026, 11, 24, tzinfo=UTC)
        cursor = Cursor(nominal=nominal, nonce=f"{job}-{nominal}")
        nominal += timedelta(microseconds=facts.pop("repeat", 0))
        opened = Open(n=1, job=job, nominal=nominal, task=task, published=1, **{"r": 0, **facts})
        step = beat_transactions.plan(
            self.keys, fence, job, cursor, seen.mod_revision if seen else 0, [opened], []
        )
        answer = step.read(self.client.txn_until_known(step.compare, step.success, step.failure))
        assert isinstance(answer, Written)
        return opened.occurrence

    def _record[T](self, key: bytes, kind: type[T]) -> T | None:
        kv = self.client.get(key)
        return decode(kv.value, kind) if kv else None  # type: ignore[type-var]

    def open(self, occurrence: Occurrence) -> Open | None:
        return self._record(self.keys.open(occurrence), Open)

    def active(self, occurrence: Occurrence) -> Active | None:
        return self._record(self.keys.active(occurrence), Active)

    def attempt(self, occurrence: Occurrence, n: int, r: int = 0) -> Attempt | None:
        return self._record(self.keys.attempt(occurrence, n, r), Attempt)

    def done(self, occurrence: Occurrence) -> Done | None:
        return self._record(self.keys.done(occurrence), Done)

    def verdict(self, occurrence: Occurrence) -> Done:
        return until(lambda: self.done(occurrence), f"{occurrence} has a verdict")

    def verdict_after_workflow(self, occurrence: Occurrence) -> Done:
        """Wait until a run waits for its workflow, and return the verdict that a beat would then give it."""
        waiting = until(lambda: (run := self.open(occurrence)) and run.waiting, f"{occurrence} waits")
        assert waiting.workflow
        return waiting.done

    def advertised(self) -> dict[str, Worker]:
        entries = [decode(kv.value, Worker) for kv in self.client.prefix(self.keys.prefix("workers")).kvs]
        return {entry.worker: entry for entry in entries}

    def record(self, occurrence: Occurrence, result: str) -> None:
        """Write the verdict of a started run, as its process does once the body has returned."""
        done = Done(
            job=occurrence.job,
            nominal=occurrence.nominal,
            verdict=Verdict.RAN,
            nonce="the child's",
            finished=datetime.now(UTC),
            n=1,
            result=f'"{result}"',
        )
        step = claim_endings.finish(self.keys, occurrence, token=self.started(occurrence)["token"], done=done)
        self.client.txn_until_known(step.compare, step.success, step.failure)

    def run(self, occurrence: Occurrence, task: str, *args: Any) -> Done:
        """Publish attempt 1, and again until a worker claims it, as a beat does. Return its verdict.

        On a slow host a time limit or deadline may end a delivery before its claim.
        """
        published = float("-inf")

        def ask() -> Done | None:
            nonlocal published
            if time.monotonic() - published > PUBLISHED_AGAIN_S and not self.attempt(occurrence, 1):
                self.send(occurrence, task, 1, *args)
                published = time.monotonic()
            return self.done(occurrence)

        return until(ask, f"{occurrence} has a verdict")

    # --- what the bodies did ---

    def journal(self, occurrence: Occurrence | None = None) -> list[dict[str, Any]]:
        whole = self.journal_path.read_text().rpartition("\n")[0]
        lines = [json.loads(line) for line in whole.splitlines()]
        return [line for line in lines if occurrence is None or line["job"] == occurrence.job]

    def events(self, occurrence: Occurrence) -> list[str]:
        return [line["event"] for line in self.journal(occurrence)]

    def started(self, occurrence: Occurrence, times: int = 1) -> dict[str, Any]:
        """Wait until the run has started `times` times, and return the journal's line of that start."""

        def ask() -> dict[str, Any] | None:
            starts = [line for line in self.journal(occurrence) if line["event"] == "started"]
            return starts[times - 1] if len(starts) >= times else None

        return until(ask, f"{occurrence.job} started {times} times")

    def gate(self, name: str) -> Path:
        return self.directory / f"gate-{name}"
