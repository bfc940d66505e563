"""List a worker in the store, so that beats and operators know that it guards its tasks, and for whom."""

import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from typing import Any

import msgspec
from celery import Celery
from celery.concurrency import solo
from celery.worker import state as worker_state

from jobguard.celery.ask_workers import can_be_asked
from jobguard.celery.task.pool.pool_process import HOST
from jobguard.celery.task.pool.shared_files import Activity
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.claims.unclaimed_runs import UnclaimedRuns
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, put_op
from jobguard.etcd.wire import RequestOp, TxnResponse
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.schedule import Identity
from jobguard.runs.records.worker import Deliveries, Worker, task_digests
from jobguard.runs.transaction_parts import see
from jobguard.system.threads import AGAIN_S, LOOK_S

_LEAVE_S = 0.2
HELD_S = 2.0
"""How often a worker that cannot be asked notes which messages it holds, if they have changed."""
# A pool counts as full only after this time, so that short tasks cause no writes.
_FULL_S = 10.0
# The counts of taken messages change with every message, so they are noted only this often.
_TAKEN_S = 10.0
_STUCK_S = 90.0
"""A worker lists no queues if its event loop has not run for this long. After the crash of a broker's node,
Celery may hang or reconnect forever, and would seem busy. An ordinary reconnection takes less time.
"""
_STUCK = "hangs, or has lost its connection to the broker"


class WorkerEntry:
    def __init__(self, shared: Shared, worker: Worker, unclaimed_runs: UnclaimedRuns) -> None:
        self._shared = shared
        self._unclaimed_runs = unclaimed_runs
        self._stops = False
        # This key says from which broker the worker takes messages.
        self._consumer = b""
        # This is the entry as it was last written, with its lease.
        self._written = 0, worker
        self._revision = 0
        self.celery_worker: Any = None
        self._identity: Identity | None = None
        self._deliveries = worker.deliveries
        self._held_at = self._taken_at = self._had_room_at = time.monotonic()
        # This stays None in a pool without an event loop.
        self._loop_ran_at: float | None = None
        # stalls.py sets this.
        self.stall = ""

    @property
    def queues(self) -> tuple[str, ...]:
        """The queues that the worker consumes, as last written."""
        return self._written[1].queues or ()

    def note_loop_runs(self) -> None:
        self._loop_ran_at = time.monotonic()

    def report_routes_of(self, celery_worker: Any) -> None:
        """List the queues and tasks of Celery's worker in the entry from now on. Both may change."""
        self.celery_worker = celery_worker

    def write(self, lease: int) -> None:
        """Write the entry on this lease, unless the store has it as it is."""
        entry = self._with_routes(self._written[1])
        entry = msgspec.structs.replace(
            entry,
            escaping=self._unclaimed_runs.tasks,
            shutting_down=self._stops,
            full=self._is_full(),
            unstopped=self._unstopped(),
            deliveries=self._latest_deliveries(),
        )
        if self._written == (lease, entry):
            return
        stopped = msgspec.structs.replace(
            self._written[1],
            queues=(),
            shutting_down=self._stops,
            last_queues=entry.last_queues,
            full=entry.full,
            stall=entry.stall,
            unstopped=entry.unstopped,
        )
        if (lease, entry) == (self._written[0], stopped):
            self._note_no_queues(lease, entry)
            return
        if self._written[0] != lease:
            entry = msgspec.structs.replace(entry, since=datetime.now(UTC))
        keys = self._shared.keys
        writes = []
        if entry.broker and not self._stops:
            self._consumer = keys.consumer(entry.broker, entry.worker, lease)
            writes.append(put_op(self._consumer, b'{"v":1}', lease))
        self._put(self._shared.client.txn_until_known, lease, entry, *writes)
        self._read_identity()
        self._written = lease, entry

    def _unstopped(self) -> tuple[str, ...]:
        running = (
            report.nonce for report in self._shared.reports() if report.activity is Activity.UNSTOPPABLE
        )
        return tuple(sorted(nonce for nonce in running if self._shared.directory.is_asked_to_stop(nonce)))

    def _note_no_queues(self, lease: int, entry: Worker) -> None:
        """Write an entry without queues. Try once and briefly, because the worker may be stopping.

        If that fails, the next call of `write` tries again.
        """
        with suppress(JobguardError):
            self._put(partial(self._shared.client.txn, timeout=_LEAVE_S), lease, entry)
            self._written = lease, entry

    def _put(self, send: Callable[..., TxnResponse], lease: int, entry: Worker, *also: RequestOp) -> None:
        """Store the entry under its node name. If another worker has that name, move its entry aside."""
        keys = self._shared.keys
        aside = list[RequestOp]()
        key = keys.worker(entry.worker)
        ours = delete_op(keys.namesake(entry.worker, entry.incarnation)), put_op(key, encode(entry), lease)
        while True:
            answer = send([compare_mod(key, self._revision)], [*aside, *ours, *also], [get_op(key)])
            if answer.succeeded:
                self._revision = answer.revision
                return
            (kv,) = keys_read(answer)
            aside = []
            self._revision = kv.mod_revision if kv else 0
            if kv and (other := first_readable([kv], Worker)) and other.incarnation != entry.incarnation:
                aside = [put_op(keys.namesake(other.worker, other.incarnation), kv.value, kv.lease)]

    def _is_full(self) -> bool:
        now = time.monotonic()
        size = self._written[1].concurrency
        size = getattr(getattr(self.celery_worker, "autoscaler", None), "max_concurrency", size)
        # Celery's reserved requests are those that are running or ready to run.
        if self._stops or not size or len(worker_state.reserved_requests) < size:
            self._had_room_at = now
        return now - self._had_room_at >= _FULL_S

    def _is_stuck(self) -> bool:
        if self._loop_ran_at is None:
            return False
        # The pool `solo` runs its tasks within the event loop. So does celery-aio-pool, which is built on it.
        if isinstance(self.celery_worker.pool, solo.TaskPool) and worker_state.active_requests:
            self.note_loop_runs()
        return time.monotonic() - self._loop_ran_at >= _STUCK_S

    def _latest_deliveries(self) -> Deliveries | None:
        now = time.monotonic()
        if self._deliveries is not None and not self._stops and now - self._held_at >= HELD_S:
            self._held_at = now
            taken = self._deliveries.taken
            if now - self._taken_at >= _TAKEN_S:
                self._taken_at, taken = now, remote_control.counts()
            requests = remote_control.held_requests()
            is_unclaimed = self._unclaimed_runs.awaits_claim
            held = (request.id for request in requests if not request.hangs_before_claim(is_unclaimed))
            self._deliveries = Deliveries(held=task_digests(held), taken=taken)
        return self._deliveries

    def _with_routes(self, entry: Worker) -> Worker:
        if self.celery_worker is None:
            return entry
        # This is what Celery's `active_queues` reports. There is no consumer while the broker is unreachable.
        consumer = getattr(getattr(self.celery_worker, "consumer", None), "task_consumer", None)
        is_stuck = self._is_stuck()
        takes_messages = not (self._stops or is_stuck)
        queues = sorted(queue.name for queue in consumer.queues) if consumer and takes_messages else ()
        # A stopping or stuck worker may have no consumer, but its app knows which queues were chosen.
        chosen = [] if takes_messages else [*self.celery_worker.app.amqp.queues.consume_from.values()]
        last_queues = tuple(sorted(queue.name for queue in chosen))
        tasks = task_digests(self.celery_worker.app.tasks.copy())
        stall = _STUCK if is_stuck else self.stall
        return msgspec.structs.replace(
            entry,
            queues=tuple(queues),
            last_queues=last_queues,
            tasks=tasks,
            stall="" if self._stops else stall,
        )

    def takes_no_more(self, **_: object) -> None:
        """Note that the worker takes no more messages, although its last tasks may still run for hours.

        If a project moves to another broker, its beats wait until no worker takes messages from the old one.
        They need not wait for this worker.
        """
        # No lock is taken, because Celery calls this in a signal handler.
        self._stops = True

    def leave_broker(self) -> float | None:
        if not self._stops:
            return LOOK_S
        if self._consumer:
            # The key ends with the lease anyway, so a stopping worker need not wait for the store.
            with suppress(JobguardError):
                self._shared.client.txn(success=(delete_op(self._consumer),), timeout=_LEAVE_S)
                return None
        return AGAIN_S

    def _read_identity(self) -> None:
        try:
            seen = see(self._shared.client.get(self._shared.keys.identity()), Identity)
        except JobguardError:
            # The worker may be talking to another store by now.
            self._identity = None
            raise
        self._identity = seen.record if seen else None

    def serves(self) -> remote_control.Serves | None:
        """Return which store and namespace this worker uses, for a beat that asks.

        Returns None while the worker has no lease, because it claims nothing then.
        """
        shared = self._shared
        if not shared.lease.id:
            return None
        # This answer comes from memory. Read the identity again for the next question.
        shared.background.add(self._read_identity)
        return remote_control.Serves(
            namespace=shared.settings.namespace,
            endpoints=shared.settings.endpoints,
            identity=self._identity,
            cluster=cluster_name(shared.client.known_cluster_id),
        )


def advertisement(hostname: str, pool: str, concurrency: int, app: Celery | None = None) -> Worker:
    """Return this worker's entry in the store, from which others learn that it guards its tasks."""
    answers = app is None or can_be_asked(app)
    return Worker(
        worker=hostname,
        host=HOST,
        pid=os.getpid(),
        since=datetime.now(UTC),
        version=version("jobguard"),
        incarnation=secrets.token_hex(6),
        pool=pool,
        # Celery reports the number of CPUs even for the pool `solo`.
        concurrency=1 if pool == "solo" else concurrency,
        remaps_sigterm=os.environ.get("REMAP_SIGTERM") == "SIGQUIT",
        answers=remote_control.COMMANDS if answers else (),
        broker=remote_control.asked_at(app) if app else "",
        # A worker that cannot be asked lists its messages here. The pool `solo` answers only between tasks.
        deliveries=None if answers and pool != "solo" else Deliveries(),
    )
