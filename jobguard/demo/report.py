"""Print what happens in the demonstration, with one line for each change of interest in the store.

A line looks like "digest 14:02:10  claimed by worker1 (pid 812), attempt 1, token 57".
"""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from threading import Event as ThreadEvent
from threading import Lock, Thread

import msgspec

from jobguard.client import Client
from jobguard.demo.processes import DemoSystem
from jobguard.errors import JobguardError
from jobguard.etcd.wire import Event, KeyValue
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Active, Attempt, Checkpoint, Done, Open
from jobguard.runs.records.subtasks import Tally
from jobguard.runs.records.worker import RejectedDelivery
from jobguard.watch import Watch

Say = Callable[[str], None]


def printer() -> Say:
    """Return a function that prints whole lines from any thread, each with the seconds since this call."""
    start = time.monotonic()
    lock = Lock()

    def say(line: str) -> None:
        with lock:
            print(f"{time.monotonic() - start:6.1f} s  {line}", file=sys.stdout, flush=True)

    return say


class LiveReport:
    """Watches the store in a thread and reports what changes, until `close` is called."""

    def __init__(self, client: Client, system: DemoSystem, say: Say) -> None:
        self._keys = Keys(client.namespace)
        self._system = system
        self._say = say
        self._watch: Watch = client.watch(self._keys.key() + b"/")
        self._closed = ThreadEvent()
        self._thread = Thread(target=self._follow, name="live-report", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._watch.close()
        self._thread.join(10)

    def _follow(self) -> None:
        try:
            while not self._closed.is_set():
                batch = self._watch.poll(1.0)
                for line in self._lines(batch.events if batch else ()):
                    self._say(line)
        except (JobguardError, msgspec.ValidationError) as error:
            self._say(f"the live report ends here: {error}")

    def _lines(self, events: Sequence[Event]) -> Iterator[str]:
        pairs = [(event, event.kv) for event in events if event.kv is not None]
        ended = {self._keys.occurrence(kv.key) for _, kv in pairs if self._keys.parts(kv.key)[0] == "done"}
        for event, kv in pairs:
            # A claim is deleted when its run ends. That gets no line, because the run's end has one.
            if event.type == "DELETE":
                if self._keys.parts(kv.key)[0] == "active" and self._keys.occurrence(kv.key) not in ended:
                    yield f"{title(self._keys.occurrence(kv.key))}  the claim is gone"
            elif (line := self._line(event)) is not None:
                yield line

    def _line(self, event: Event) -> str | None:
        assert event.kv is not None
        parts = self._keys.parts(event.kv.key)
        match parts[0]:
            case "open":
                return _opened(decode(event.kv.value, Open), event.kv)
            case "active":
                return self._claimed(decode(event.kv.value, Active), event.kv)
            case "attempts":
                return _attempt_ended(self._keys, event.kv)
            case "checkpoints":
                last = decode(event.kv.value, Checkpoint)
                run = title(self._keys.occurrence(event.kv.key))
                return f"{run}  checkpoint {last.value}, {last.done} of {last.total}"
            case "subtasks":
                tally = decode(event.kv.value, Tally)
                run = title(self._keys.occurrence(event.kv.key))
                bar = "#" * tally.succeeded + "x" * tally.failed + "." * tally.waiting
                return f"{run}  [{bar}] {tally.succeeded} of {tally.sent} subtasks succeeded"
            case "done":
                return _run_ended(decode(event.kv.value, Done))
            case "refusals":
                return _rejected(decode(event.kv.value, RejectedDelivery))
            case "elections":
                return f"{parts[1]} election: {self._who(event.kv.value)} is a candidate"
            case "config":
                return f"configuration {'/'.join(parts[1:])} = {event.kv.value.decode()}"
            case _:
                return None

    def _claimed(self, active: Active, kv: KeyValue) -> str:
        worker = f"{_without_host(active.worker)} (pid {active.pid})"
        claim = f"claimed by {worker}, attempt {active.n}, token {kv.create_revision}"
        return f"{title(self._keys.occurrence(kv.key))}  {claim}"

    def _who(self, value: bytes) -> str:
        pid = json.loads(value).get("pid", 0)
        return f"{self._system.name_of(pid) or 'a process'} (pid {pid})"


def title(occurrence: Occurrence) -> str:
    """Return a short name of a run, such as `digest 14:02:10`. A demonstration is too short to need dates."""
    return f"{occurrence.job} {occurrence.nominal:%H:%M:%S}"


def _opened(record: Open, kv: KeyValue) -> str | None:
    if kv.create_revision == kv.mod_revision:
        return f"{title(record.occurrence)}  planned"
    if record.published == 0 and not record.planner:
        return f"{title(record.occurrence)}  attempt {record.n} is planned"
    return None


def _attempt_ended(keys: Keys, kv: KeyValue) -> str | None:
    attempt = decode(kv.value, Attempt)
    if not attempt.outcome:
        return None
    return f"{title(keys.occurrence(kv.key))}  attempt {attempt.n}: {attempt.outcome}"


def _rejected(delivery: RejectedDelivery) -> str:
    worker = f"{_without_host(delivery.worker)} (pid {delivery.pid})"
    return f"{title(delivery.occurrence)}  {worker} rejected attempt {delivery.n}: {delivery.text}"


def _without_host(node: str) -> str:
    return node.partition("@")[0]


def _run_ended(done: Done) -> str:
    seconds = f" in {(done.finished - done.started).total_seconds():.1f} s" if done.started else ""
    who = f" on {_without_host(done.worker)}" if done.worker else ""
    reason = f": {done.reason}" if done.reason else ""
    return f"{title(done.occurrence)}  {done.verdict}{who}{seconds}, attempt {done.n}{reason}"
