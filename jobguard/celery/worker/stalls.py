"""Find out that a worker starts no run although it is not busy, so that its entry in the store can say why.

A run may wait an hour for a busy worker. From outside, a worker whose pool is broken looks the same. So does
a healthy one that holds messages for a rate limit, or idles while another worker has prefetched the run. Only
the worker itself can tell these apart. It takes a `Look` at itself every 20 seconds, and has *stalled* if for
a minute

    its pool has left each run unclaimed, although the main process can write to the store;
    half of its pool waits for the result backend;
    it has free processes, and starts none of the tasks that it holds;
    it has free processes, and takes none of the messages in its queues.

Invariant: a stall needs evidence. A worker that merely does nothing has not stalled, and writes nothing.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from celery.worker import state as worker_state

from jobguard.celery.ask_broker import queue_lengths
from jobguard.celery.broker_link import broker_kind
from jobguard.celery.task.other_libraries import takes_batches
from jobguard.celery.task.pool import backend_waits
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.pool_logins import PoolLogins
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import WorkerEntry
from jobguard.errors import JobguardError
from jobguard.etcd.probe import try_to_write
from jobguard.etcd.txn import prefix_end
from jobguard.inputs.masking import kept_text
from jobguard.runs.recovery import PACE
from jobguard.system.clock import boottime

STALL_LOOK_S = 20.0
STALL_S = 60.0
# By this time, a beat would have sent an unclaimed run again.
_REFUSALS_KEPT_S = max(PACE.again_s) + STALL_S
# Other brokers, such as SQS, also count messages that they do not deliver yet.
_EXACT_LENGTHS = ("redis", "amqp")


class Symptom(StrEnum):
    """What a stalled worker does. Each text continues a sentence that begins with the worker's name."""

    BACKEND = "waits for the result backend, which does not answer"
    STARTS_NONE = "has free processes, but starts none of the tasks that it has received"
    TAKES_NONE = "has free processes, but gets no messages from the broker"


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """What a worker's main process knows about its own work at one moment.

    - `size` is how many tasks its pool can run now.
    - `reserved` tasks are running or ready to run, and `active` ones are running.
    - `in_backend` tasks wait for a result backend that hangs.
    - `has_started` and `has_received` say whether any task has done so since the last look.
    - `may_prefetch` is false if the broker may be waiting for the worker's acknowledgements.
    - `runs_batches`: celery-batches may fill the pool with tasks that Celery does not count.
    """

    size: int
    reserved: int = 0
    active: int = 0
    in_backend: int = 0
    has_started: bool = False
    has_received: bool = False
    may_prefetch: bool = True
    runs_batches: bool = False

    @property
    def has_room(self) -> bool:
        return self.reserved < self.size


def symptom_of(look: Look, messages_wait: Callable[[], bool]) -> Symptom | None:
    """Return what is wrong at one look. `messages_wait` asks the broker, so it is called last."""
    # Tasks may still start now and then, because a call of the backend times out after minutes.
    if look.in_backend and 2 * look.in_backend >= look.size:
        return Symptom.BACKEND
    if look.has_started:
        return None
    if look.active < min(look.reserved, look.size) and not look.runs_batches:
        return Symptom.STARTS_NONE
    is_ready = look.has_room and look.may_prefetch and not look.has_received
    return Symptom.TAKES_NONE if is_ready and messages_wait() else None


def _pool_size(pool: Any) -> int:
    # Before Celery 5.7, gevent's pool counts only its running greenlets.
    return int(max(pool.num_processes, pool.limit) if pool.is_green else pool.num_processes)


@dataclass(frozen=True, slots=True)
class _Refusals:
    """The pool has left each run unclaimed from `first` to `last`, at first for this reason."""

    why: str
    first: float
    last: float


class Stalls:
    """Keeps `WorkerEntry.stall` true. `check` has a thread of its own, because the broker may hang."""

    def __init__(self, shared: Shared, entry: WorkerEntry, logins: PoolLogins) -> None:
        self._shared = shared
        self._entry = entry
        self._logins = logins
        self._counts = 0, 0
        self._has_long_wait = False
        self._symptom: Symptom | None = None
        # This is counted in looks, because a frozen process learns nothing while time passes.
        self._lasted_s = 0.0
        self._refusals: _Refusals | None = None

    def note_unclaimed(self, why: str) -> None:
        """Note that a pool process could not claim a run."""
        now = time.monotonic()
        first = self._refusals or _Refusals(kept_text(why), now, now)
        self._refusals = _Refusals(first.why, first.first, now)

    def note_answered(self) -> None:
        """Note that the store has granted or rejected a pool process's claim."""
        self._refusals = None

    def check(self) -> None:
        if (worker := self._entry.celery_worker) is None:
            return
        look = self._look(worker)
        symptom = symptom_of(look, lambda: self._messages_wait(worker.app))
        self._lasted_s = self._lasted_s + STALL_LOOK_S if symptom is self._symptom else 0.0
        self._symptom = symptom
        # A new pool process may take this long to come up, as after `worker_max_tasks_per_child`.
        start_s = worker.app.conf.worker_proc_alive_timeout if symptom is Symptom.STARTS_NONE else 0.0
        refusal = self._lasting_refusal()
        if symptom and self._lasted_s >= STALL_S + start_s:
            self._entry.stall = symptom.value
        elif refusal and look.has_room:
            self._entry.stall = f"has free processes, but they cannot claim runs ({refusal})"
        else:
            self._entry.stall = ""

    def _look(self, worker: Any) -> Look:
        started, received = self._counts
        self._counts = worker_state.all_total_count[0], sum(count for *_, count in remote_control.counts())
        consumer = worker.consumer
        # Celery raises the limit for each message with an ETA, but quorum queues ignore that.
        limits = consumer.initial_prefetch_count, getattr(getattr(consumer, "qos", None), "value", 0)
        unacknowledged = remote_control.count_unacknowledged()
        waits_s = [boottime() - since for since in backend_waits.waiting_since(self._shared.directory)]
        # After a timeout, the next calls hang too, although they are young. By the next look, they are old.
        had_long_wait = self._has_long_wait
        self._has_long_wait = max(waits_s, default=0.0) >= STALL_LOOK_S
        backend_hangs = had_long_wait or self._has_long_wait
        return Look(
            size=_pool_size(worker.pool) or worker.concurrency,
            reserved=len(worker_state.reserved_requests),
            active=len(worker_state.active_requests),
            in_backend=len(waits_s) if backend_hangs else 0,
            has_started=self._counts[0] != started,
            has_received=self._counts[1] != received,
            may_prefetch=all(unacknowledged < limit for limit in limits if limit),
            runs_batches=any(takes_batches(type(task)) for task in worker.app.tasks.copy().values()),
        )

    def _messages_wait(self, app: Any) -> bool:
        """Whether the worker's queues have messages, or cannot be reached. Ask only while a run waits."""
        if not (self._entry.queues and broker_kind(app) in _EXACT_LENGTHS and self._has_waiting_runs()):
            return False
        try:
            return any(queue_lengths(app, self._entry.queues).values())
        except Exception:  # noqa: BLE001 - each transport has errors of its own
            return True

    def _has_waiting_runs(self) -> bool:
        try:
            return bool(opened := self._count("open")) and opened > self._count("active")
        # No run could start now, and the store has an alarm of its own.
        except JobguardError:
            return False

    def _count(self, part: str) -> int:
        prefix = self._shared.keys.prefix(part)
        return int(self._shared.client.range(prefix, range_end=prefix_end(prefix), count_only=True).count)

    def _lasting_refusal(self) -> str:
        """Return why the pool has claimed no run for a minute, unless the store is at fault."""
        if (refusals := self._refusals) is None:
            return ""
        is_outdated = time.monotonic() - refusals.last > _REFUSALS_KEPT_S
        if is_outdated or self._logins.is_refused or not self._can_write():
            self._refusals = None
            return ""
        return refusals.why if refusals.last - refusals.first >= STALL_S else ""

    def _can_write(self) -> bool:
        try:
            try_to_write(self._shared.client)
        except JobguardError:
            return False
        return True
