"""Run the body of a task with a `jobguard` option, such as `lock`, while the call holds the task's key.

The key is an entry in the store on the worker's lease. The worker's main process renews the lease, stops a
body whose key is gone from the store, and frees the key of a pool process that died.

If a call cannot have the key, one of these follows:

    another delivery of this call has the key, or waits for it     Ignore: the result belongs to that delivery
    an earlier retry of this call still has the key                wait until it has given the key up
    this call has completed, and its result is not stored          return the result that was kept
    another call has the key, or completed in the `once` window    skip this call

A skipped call returns None, because `Ignore` would leave chords and callers waiting. If the store does not
answer, a call fails, but a scheduled run is given back, and starts later.

Invariant: a body that lost its key never counts as completed, except as `_counts_late` says.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from celery.exceptions import Reject
from celery.utils.log import get_logger

from jobguard.celery import current
from jobguard.celery.protocols import Context, Task
from jobguard.celery.task import body_end, saved_results
from jobguard.celery.task.body_end import BodyEnd, How
from jobguard.celery.task.call_limit_option import TurnOption
from jobguard.celery.task.call_limit_queue import Call, HeldKey
from jobguard.celery.task.notes import notes_of
from jobguard.celery.task.pool_process import HOST, PoolProcess
from jobguard.celery.task.stopping import StoppableBody
from jobguard.errors import LeaseNotFound, LockLost, OutcomeUnknown, Skipped, Unavailable
from jobguard.runs import call_limits
from jobguard.runs.call_limits import KEY_OF_RUN, Completed
from jobguard.runs.keys import Occurrence
from jobguard.runs.subtasks import SUBTASK, read_subtask

logger = get_logger(__name__)

_FOREVER = datetime.max.replace(tzinfo=UTC)


def run(
    process: PoolProcess, option: TurnOption, task: Task, request: Context, key: str, body: Callable[[], Any]
) -> Any:
    """Run a task's body while this call holds `key` in the store, or skip the body if other calls hold it."""
    notes = notes_of(request)
    stoppable = notes.claimed[0] if notes.claimed else StoppableBody(secrets.token_hex(16))
    nonce = stoppable.nonce + KEY_OF_RUN if notes.claimed else stoppable.nonce
    within = _sending_run(process, request) if option.per_run else None
    name = f"{key} in {within.job} {within.stamp}" if within else key
    call = Call(process, option, task, request, name, nonce, unscheduled=notes.claimed is None, within=within)
    try:
        return _run(call, stoppable, body)
    finally:
        if call.unscheduled:
            process.report_end(nonce)


def _sending_run(process: PoolProcess, request: Context) -> Occurrence | None:
    subtask = read_subtask(getattr(request, SUBTASK, None), request.id)
    is_ours = subtask and subtask.origin.ns == process.keys.namespace
    return subtask.origin.occurrence.original if subtask and is_ours else None


def _run(call: Call, stoppable: StoppableBody, body: Callable[[], Any]) -> Any:
    try:
        held = call.take()
    except Skipped as skipped:
        logger.info("%s skipped: %s", call, skipped)
        notes_of(call.request).skipped = str(skipped)
        if call.option.raises:
            raise
        return None
    except (Unavailable, OutcomeUnknown) as error:
        if call.unscheduled:
            raise
        raise Reject(f"it could not ask for {call.name}: {error}", requeue=True) from error
    if isinstance(held, Completed):
        return saved_results.decode_result(held.result)
    run = _HeldRun(call, held, stoppable)
    return body_end.run(call.process, partial(run.call_body, body), run.record)


@dataclass(frozen=True, slots=True)
class _HeldRun:
    call: Call
    held: HeldKey
    stoppable: StoppableBody

    def record(self, end: BodyEnd) -> None:
        """Give the key up. Raises LockLost if the body was stopped, unless its run's guard does that."""
        call, held = self.call, self.held
        match end.how:
            case How.RETURNED if not self.stoppable.flagged:
                self._end(end.value)
            case How.IGNORED | How.RAISED | How.REJECTED:  # it did not complete, so the next call may run
                call.leave(held.key, held.token, held.lease)
            case How.HANDED_BACK | How.HANDED_OVER:
                call.leave_for_next_delivery(held)
            case how:
                call.leave_to_main(held.key)
                if how is How.RETURNED:
                    raise LockLost(f"{call} was stopped: {self.stoppable.flagged}")
                if how is How.STOPPED and call.unscheduled:
                    raise LockLost(f"{call} was stopped: {end.value}") from None
                if how is How.EXITED and call.unscheduled and call.process.report_file is None:
                    raise LockLost(f"{call} was stopped: the body raised {end.error}") from end.value

    def call_body(self, body: Callable[[], Any]) -> Any:
        process = self.call.process
        held = current.Held(
            name=self.call.name,
            fencing_token=self.held.token,
            cluster_id=process.client.cluster_id(),
            check_held=partial(process.check, self.call, self.stoppable, self.held.lease),
        )
        with current.within(current.HELD, held):
            if claimed := notes_of(self.call.request).claimed:  # a scheduled run is watched already
                _, lease = claimed
                # The key may depend on a newer lease, if the worker has lost this one while the call waited.
                process.ensure_lease(lease)
                try:
                    return body()
                finally:
                    # To give the key up may take until the lease ends. The run is not lost then.
                    process.body_ended(self.stoppable.nonce, lease)
            with process.watched(self.stoppable, self.held.lease):
                process.ensure_lease(self.held.lease)
                return self.stoppable.call(body)

    # --- it returned ---

    def _end(self, result: Any) -> None:
        """Give the key up after the body has returned. Raises LockLost if the key was lost before that."""
        call, held = self.call, self.held
        notes = notes_of(call.request)
        has_failed = call.within and notes.failure  # by the state that it has stored, as its run counts it
        if call.is_once and not (notes.retry_at or notes.told_to_leave or has_failed):
            kept = self._complete(result)
        else:
            kept = call.leave(held.key, held.token, held.lease)
        if not kept:
            raise LockLost(f"{call} finished, but {call.name} (token {held.token}) was no longer held")

    def _complete(self, result: Any) -> bool:
        call, now = self.call, self.call.process.client.store_time()
        completed = Completed(
            name="" if call.within else call.name,
            host=HOST,
            pid=call.process.pid,
            nonce=call.nonce,
            finished=now,
            until=_FOREVER if call.within else now + timedelta(seconds=call.option.window),
            task_id=call.request.id,
            result=None if call.within else saved_results.encode_result(call.task, call.request, result),
        )
        try:
            lease = 0 if call.within else call.process.completion_leases.lease(call.option.window)
            known = self._record(completed, lease)
        except LeaseNotFound:  # it was revoked, or the store was unreachable until it expired
            call.process.completion_leases.forget(call.option.window)
            known = self._record(completed, 0)
        if known is None and call.unscheduled and not self._counts_late:
            raise LockLost(
                f"{call} finished, but that could not be recorded in time; the worker keeps trying"
            )
        return known is not False  # a scheduled run has returned, and its own outcome is recorded next

    def _record(self, completed: Completed, lease: int) -> bool | None:
        call, held = self.call, self.held
        key = call.process.keys.completed(call.name, call.within)
        late = self._counts_late
        step = call_limits.complete(key, held.key, held.token, completed, lease=lease, counts_late=late)
        return call.process.send_or_leave(call.nonce, step, held.lease)

    @property
    def _counts_late(self) -> bool:
        """Whether the call counts as completed even if its key is gone before the store hears of it.

        A subtask does if its body has noticed nothing. Its work is done, and a repeat must not do it again.
        """
        return self.call.within is not None and not self.stoppable.warned
