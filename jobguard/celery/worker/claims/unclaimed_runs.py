"""Find runs whose tasks ran without a claim, and record them as `unclaimed`, so that none is repeated.

Some libraries call a task's body where its request is not at hand, so the guard does not see the call and
claims nothing. The leading beat would take such a run for lost, and send it again. But the worker's main
process sees each delivery end:

    the pool process has guarded this task before    do nothing
    it never has                                     ask the store: if no delivery has claimed this
                                                     attempt, record the run as `unclaimed`

Celery's event loop waits for `ended` and `taken`, so these leave the store to the background thread.

Invariant: when a process guards a delivery, it first notes that it guards this task
(`WorkerDirectory.mark_guarded`). The guard may then reject the delivery, or undo its claim, so the store
may have no claim although the guard works. Because of the note, such a run is not called `unclaimed`.
"""

import os
from functools import partial

from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.celery import compat
from jobguard.celery.compat import Request
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.worker.shared import Shared
from jobguard.etcd.txn import get_op, keys_read
from jobguard.runs import claims
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Identity
from jobguard.runs.state import Standing, reads, state_of
from jobguard.runs.transaction_parts import see
from jobguard.system.threads import AGAIN_S

logger = get_logger(__name__)

UNSEEN_S = 2.0
"""This long after a library has taken a message, its process has surely begun the body."""


class UnclaimedRuns:
    def __init__(self, shared: Shared) -> None:
        self.tasks: tuple[str, ...] = ()
        self._shared = shared
        self._pid = os.getpid()
        self._guarded: set[tuple[int | None, str]] = set()

    def ended(self, request: Request, *, retried: bool) -> None:
        """After a task has ended, check that its run was claimed. `retried` says that it wants a retry."""
        if not self.is_guarded(request.worker_pid, request.task.name) and (delivery := self._ours(request)):
            self.check(delivery, retried=retried)

    def check(self, delivery: Delivery, *, retried: bool = False) -> None:
        self._shared.background.add(partial(self._end_if_unclaimed, delivery, retried))

    def taken(self, request: Request) -> None:
        """Check the run of a message that a library, such as celery-batches, runs in its own way.

        Celery does not see when such a body ends. So the check comes a little later, when the body has surely
        begun and the run should be claimed.
        """
        if self.is_guarded(None, request.task.name) or not (delivery := self._ours(request)):
            return

        def look() -> float | None:
            # Celery also acknowledges a message that it discards, because it has expired or was revoked.
            if compat.was_revoked(request) or self.is_guarded(None, request.task.name):
                return None
            return self._end_if_unclaimed(delivery, False)

        self._shared.background.add(look, UNSEEN_S)

    def awaits_claim(self, request: Request) -> bool:
        """Ask the store whether the run still waits for a claim on the attempt of this message."""
        if not (delivery := self._ours(request)):
            return False
        shared = self._shared
        n = delivery.header.n
        r = delivery.r
        answer = shared.client.txn(success=reads(shared.keys, delivery.occurrence, n, r))
        return state_of(answer).standing(n, r) is Standing.OPEN

    def _ours(self, request: Request) -> Delivery | None:
        delivery = Delivery.of(request.task, Context(request.request_dict))
        return delivery if delivery and delivery.header.ns == self._shared.keys.namespace else None

    def is_guarded(self, pid: int | None, task: str) -> bool:
        """Whether a pool process guards the task. Without `pid`, whether any of this worker's does."""
        # Look at our own process too, because with greenlets Celery gives a greenlet's id as the pid.
        where = pid, self._pid
        if any((pid, task) in self._guarded for pid in where):
            return True
        guarded = {(pid, task) for pid in where if self._shared.directory.is_guarded(pid, task)}
        self._guarded |= guarded
        return bool(guarded)

    def forget(self, pid: int) -> None:
        """Forget a pool process that has ended, because a new one may get its id."""
        # Copy the set, because the event loop may add to it meanwhile.
        self._guarded = {pair for pair in self._guarded.copy() if pair[0] != pid}

    def _end_if_unclaimed(self, delivery: Delivery, retried: bool) -> float | None:
        """Record a run as `unclaimed`, unless a delivery has claimed the attempt.

        If the task has asked for a retry (`retried`), the run stays open, and only gets a note that no beat
        may send it again.
        """
        shared = self._shared
        keys = self._shared.keys
        header = delivery.header
        occurrence = delivery.occurrence
        n = header.n
        r = delivery.r
        answer = shared.client.txn(success=(*reads(keys, occurrence, n, r), get_op(keys.identity())))
        state = state_of(answer)
        *_, identity = keys_read(answer)
        whose = see(identity, Identity)
        planned_here = not header.identity or (whose is not None and whose.record.id == header.identity)
        unclaimed_here = state.standing(n, r) in (Standing.UNKNOWN, Standing.OPEN, Standing.EARLY)
        seen = state.open
        if not planned_here or not unclaimed_here or state.attempt or (seen and seen.record.n != n):
            return None
        if state.active:
            # The retry before this one still has its claim, and is about to end.
            return AGAIN_S
        self._log_task(delivery.task.name)
        reason = f"its body ran past the guard on {shared.name}, so it is not known how it ended"
        unclaimed = delivery.done_without_claim(Verdict.UNCLAIMED, reason)
        # A beat sent the message while the store was unreachable, and has not planned the run yet.
        if seen is None:
            step = claims.record_without_claim(keys, occurrence, n, r, unclaimed)
        else:
            step = claims.note_escape(keys, seen, r, None if retried else unclaimed, worker=shared.name)
        if not shared.send(step):
            return AGAIN_S
        follows = "its retry follows" if retried else "it ends as unclaimed"
        logger.warning("%s ran past the guard: %s", delivery, follows)
        return None

    def _log_task(self, task: str) -> None:
        if task in self.tasks:
            return
        self.tasks = (*self.tasks, task)
        logger.warning(
            "jobguard: task %s runs past the guard on this worker: a library calls its body "
            "directly. Its scheduled runs end as unclaimed, and none is sent again",
            task,
        )
