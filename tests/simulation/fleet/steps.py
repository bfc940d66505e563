"""Let a process die, or stand still, right before or after a step that other processes can see.

At a random moment, a process is nearly always waiting. But defects hide between two steps: a claim is stored,
and its answer never read. So each request to the store, each message and each change of a worker's files has
a name here, and a rare step is chosen as often as a frequent one.
"""

import logging
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from random import Random
from typing import Any

from jobguard.celery.task.pool.shared_files import LeaseFile, ReportFile, WorkerDirectory
from jobguard.etcd import wire
from tests.simulation.fleet import broker, pool, standard_library, store
from tests.simulation.fleet.records import kind_of

logger = logging.getLogger(__name__)

_CHANGES_OF_FILES = {
    "mark_guarded": "touch guards",
    "leave_unsent": "write unsent",
    "withdraw_unsent": "withdraw unsent",
    "remove_sent": "remove unsent",
    "ask_to_stop": "touch stop",
    "forget_stop": "remove stop",
    "leave_subtask_news": "write news",
    "leave_rejected": "write refusal",
    "announce_shutdown": "touch leaving",
    "forget": "forget a process",
}


@dataclass(frozen=True, slots=True)
class Doom:
    step: str
    after: bool
    stands_still_s: float = 0.0  # or else it dies


class Steps:
    """The steps seen so far, and the one at which the next process that takes it is struck."""

    now: Steps | None = None  # of the present history

    def __init__(self, random: Random, until: float) -> None:
        Steps.now = self
        self.seen: dict[str, None] = {}  # ordered, as a seed must replay it
        self.struck: Counter[str] = Counter()
        self._random, self._until = random, until
        self._doom: Doom | None = None

    def doom(self, stands_still_s: float = 0.0, named: str = "") -> None:
        if steps := [each for each in self.seen if named in each]:
            step, after = self._random.choice(steps), self._random.random() < 0.5
            self._doom = Doom(step, after, stands_still_s)

    def take(self, step: str, call: Callable[[], Any]) -> Any:
        """Let the running process take a step, if it lives long enough."""
        self.seen.setdefault(step)
        doom = self._doom
        if doom is None or doom.step != step or standard_library.system.kernel.now > self._until:
            return call()
        self._doom = None
        if not doom.after:
            self._strike(doom)
        result = call()
        if doom.after:
            self._strike(doom)
        return result

    def _strike(self, doom: Doom) -> None:
        system = standard_library.system
        assert system is not None
        process = system.running
        assert process is not None
        self.struck[doom.step] += 1
        where = f"right {'after' if doom.after else 'before'}: {doom.step}"
        if doom.stands_still_s:
            process.stopped_until = min(system.kernel.now + doom.stands_still_s, self._until)
            logger.info("--- %s stands still until %.3f, %s", process.name, process.stopped_until, where)
            system.kernel.pause(0.0)
        else:
            logger.info("--- %s dies %s", process.name, where)
            process.exit(-signal.SIGKILL)
            system.kernel.pause(None)


def install() -> None:
    """Give names to the steps. Call it once in a real process."""
    _name(store.Store, "handle", lambda _, path, body: _request(path, body))
    _name(broker.Channel, "_put", lambda _, queue, message, **__: _message(message))
    _name(broker.QoS, "ack", lambda *_: "acknowledge a message")
    _name(broker.ResultBackend, "set", lambda *_: "store a result")
    _name(pool.TaskPool, "tell", lambda *_: "tell the worker")
    _name(ReportFile, "write", lambda _, activity, *__: f"report {activity.name}")
    _name(LeaseFile, "write", lambda *_: "note the lease")
    for method, step in _CHANGES_OF_FILES.items():
        _name(WorkerDirectory, method, lambda *_, step=step: step)


def _name(owner: Any, function: str, name: Callable[..., str]) -> None:
    real = getattr(owner, function)

    @wraps(real)
    def call(*args: Any, **kwargs: Any) -> Any:
        steps, system = Steps.now, standard_library.system
        if steps is None or system is None or system.running is None:
            return real(*args, **kwargs)
        return steps.take(name(*args, **kwargs), lambda: real(*args, **kwargs))

    setattr(owner, function, call)


def _message(message: dict[str, Any]) -> str:
    headers = message.get("headers") or {}
    if "task" not in headers:
        return "publish an answer"
    return "publish a retry" if headers.get("retries") else "publish a call"


def _request(path: str, body: bytes) -> str:
    if path != "/v3/kv/txn":
        return path.removeprefix("/v3/")
    if b'"request_put"' not in body and b'"request_delete_range"' not in body:
        return "read"
    request = wire.decode_request(body, wire.TxnRequest)
    return f"write {', '.join(sorted(set(_changes(request.success))))}"


def _changes(writes: Sequence[wire.RequestOp]) -> list[str]:
    """Return which kinds of keys are put or deleted, such as `+open` and `-active`."""
    found = []
    for each in writes:
        if each.request_put:
            found.append("+" + kind_of(each.request_put.key))
        elif each.request_delete_range:
            found.append("-" + kind_of(each.request_delete_range.key))
        elif each.request_txn:
            found += _changes(each.request_txn.success)
    return found
