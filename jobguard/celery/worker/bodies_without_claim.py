"""Notice scheduled runs whose tasks ran without a claim, so that no beat sends them again.

Some libraries call a task's body where its request is not at hand, so jobguard's guard does not see the call
and claims nothing. The leading beat would take such a run for lost, and send it again. But the worker's main
process sees each delivery end:

    the pool process has guarded this task before    do nothing
    it never has                                     ask the store, in the background: if no delivery has
                                                     claimed this attempt, record the run as `unclaimed`

Invariant: when a process guards a delivery, it first notes that it guards this task
(`WorkerDirectory.mark_guarded`). The guard may then reject the delivery, or undo its claim, so the store may
have no claim although the guard works. Because of the note, such a run is not recorded as `unclaimed`.
"""

import os
import secrets
from collections.abc import Callable
from typing import Any

from celery.utils.log import get_logger

from jobguard.celery.task.delivered_message import done_without_claim
from jobguard.celery.task.worker_directory import WorkerDirectory
from jobguard.celery.worker.dead_pool_processes import NamespaceStore
from jobguard.celery.worker.repeat_store_calls import AGAIN_S, Work
from jobguard.etcd.txn import get_op
from jobguard.runs import claims
from jobguard.runs.records.header import HEADER, Header, read_header
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Identity
from jobguard.runs.state import Standing, reads, state_of
from jobguard.runs.transaction_parts import first, see

logger = get_logger(__name__)

UNSEEN_S = 2.0
"""How long after a library took a message its process has surely begun the body."""


class UnclaimedRuns:
    """Finds runs whose tasks ran without a claim, and records them as `unclaimed`, so that none is repeated.

    `ended`, `taken` and `died` only queue a check, because Celery's event loop calls them and must not wait
    for the store.
    """

    def __init__(
        self,
        store: NamespaceStore,
        directory: WorkerDirectory,
        worker: str,
        add_work: Callable[[Work, float], None],
    ) -> None:
        self.tasks: tuple[str, ...] = ()
        self._store, self._directory, self._worker = store, directory, worker
        self._add_work = add_work
        self._pid = os.getpid()
        self._guarded: set[tuple[int | None, str]] = set()  # by process and task

    def ended(self, request: Any, *, retried: bool) -> None:
        """After a task has ended, check that its run was claimed. `retried` says that it wants a retry."""
        if self.is_guarded(request.worker_pid, request.task_name):
            return
        header = self._header(request)
        if header is not None:
            self._add_work(lambda: self._end_if_unclaimed(request, header, retried), 0.0)

    def died(self, request: Any, header: Header) -> None:
        """Check that a run was claimed, after its pool process has died.

        This is for tasks that have run without a claim before. Their process does not report when the body
        begins, so it may have begun.
        """
        self._add_work(lambda: self._end_if_unclaimed(request, header, False), 0.0)

    def taken(self, request: Any) -> None:
        """Check the run of a message that a library, such as celery-batches, runs in its own way.

        Celery does not see when such a body ends. So the check comes a little later, when the body has surely
        begun and the run should be claimed.
        """
        header = self._header(request)
        if header is None or self.is_guarded(None, request.task_name):
            return

        def look() -> float | None:
            # Celery also acknowledges a message that it discards, because it has expired or was revoked.
            if request._already_revoked or self.is_guarded(None, request.task_name):
                return None
            return self._end_if_unclaimed(request, header, False)

        self._add_work(look, UNSEEN_S)

    def _header(self, request: Any) -> Header | None:
        header = read_header(request.request_dict[HEADER])
        return header if header is not None and header.ns == self._store.keys.namespace else None

    def is_guarded(self, pid: int | None, task: str) -> bool:
        """Whether a pool process guards the task. Without `pid`, whether any of this worker's does."""
        where = pid, self._pid  # ours too, because Celery gives a greenlet's id in place of the process's
        if any((each, task) in self._guarded for each in where):
            return True
        found = {(each, task) for each in where if self._directory.is_guarded(each, task)}
        self._guarded |= found
        return bool(found)

    def forget(self, pid: int) -> None:
        """Forget a pool process that has ended, because a new one may get its id."""
        self._guarded = {each for each in self._guarded.copy() if each[0] != pid}  # the event loop adds

    def _end_if_unclaimed(self, request: Any, header: Header, retried: bool) -> float | None:
        """Record a run as `unclaimed`, unless a delivery has claimed the attempt.

        If the task has asked for a retry (`retried`), the run stays open, and only gets a note that no beat
        may send it again.
        """
        store, keys, occurrence = self._store, self._store.keys, header.occurrence
        n, r = header.n, int(request.request_dict.get("retries") or 0)
        answer = store.client.txn(success=(*reads(keys, occurrence, n, r), get_op(keys.identity())))
        state, whose = state_of(answer), see(first(answer, -1), Identity)
        planned_here = not header.identity or (whose is not None and whose.record.id == header.identity)
        unclaimed_here = state.standing(n, r) in (Standing.UNKNOWN, Standing.OPEN, Standing.EARLY)
        seen = state.open
        if not planned_here or not unclaimed_here or state.attempt or (seen and seen.record.n != n):
            return None
        if state.active:
            return AGAIN_S  # the retry before this one is about to end
        self._log_task(request.task_name)
        reason = f"its body ran past the guard on {self._worker}, so it is not known how it ended"
        nonce, task = secrets.token_hex(16), request.task_name
        unclaimed = done_without_claim(
            header, r, Verdict.UNCLAIMED, reason, nonce=nonce, task=task, worker=self._worker
        )
        if seen is None:  # a beat sent it while the store was away, and has not planned it yet
            step = claims.record_unguarded(keys, occurrence, n, r, unclaimed)
        else:
            step = claims.note_escape(keys, seen, r, None if retried else unclaimed, worker=self._worker)
        if not store.send(step):
            return AGAIN_S
        follows = "its retry follows" if retried else "it ends as unclaimed"
        logger.warning("%s ran past the guard: %s", header.text(r, request.id), follows)
        return None

    def _log_task(self, task: str) -> None:
        if task in self.tasks:
            return
        self.tasks = (*self.tasks, task)
        logger.warning(
            "jobguard: task %s runs past the guard on this worker: a library calls its body in a way of its "
            "own. Its scheduled runs end as unclaimed, and none is sent again",
            task,
        )
