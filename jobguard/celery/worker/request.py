"""Tell MainProcess what only Celery's request objects see: a process that died, a time limit, a revoke.

Celery's main process keeps a request object for each delivery. We add a class to the Request class of each
task, which passes on what happens, so that the claim is freed.

Invariant: nothing here waits for the store, because it runs in Celery's event loop.
"""

import itertools
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial, wraps
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery import signals
from celery.exceptions import Reject, Retry, TaskRevokedError, Terminated, TimeLimitExceeded, WorkerLostError
from celery.utils.log import get_logger
from celery.worker.state import revoked, task_ready
from kombu.serialization import registry

from jobguard.celery import send_locks
from jobguard.celery.compat import (
    AsksBeforeRetry,
    Context,
    Task,
    context_of,
    pool_result,
    was_cancelled,
    was_revoked,
)
from jobguard.celery.message_header import clear_if_inherited
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import SERIALIZER, CannotClaim, Delivery, Dropped, Revoked
from jobguard.celery.task.messages.message_fate import Callers, Death, Fate, MessageAction
from jobguard.celery.task.messages.saved_results import is_settled
from jobguard.celery.task.options.call_limit_option import OPTION
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.claims.reaper import Found
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.subtasks import ReportsSubtask
from jobguard.runs import claims
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.records.subtasks import SUBTASK
from jobguard.runs.state import RunState, Standing
from jobguard.runs.transaction_parts import see
from jobguard.system.threads import AGAIN_S

logger = get_logger(__name__)

_HANGS_S = 60.0
"""After this time, a process that has a message and has not claimed its run probably hangs."""
_LATE_S = 0.5
"""A message is dropped when it is this late, which allows for the error in the store's time. It is less than
DEADLINE_GRACE, because an overloaded worker gives its pool only messages that are almost this late, and their
claims must still be in time.
"""
_LATE_IN_A_ROW = 50
_late_messages = itertools.count(1)
"""After a dropped message, Celery takes the next by recursion. So every 50th late one goes to the pool."""
_UNSTARTED = (Death.BEFORE_BODY, Death.NOT_NEEDED)
_PROCESS_IS_GONE = (WorkerLostError, Terminated, TimeLimitExceeded, SystemExit, KeyboardInterrupt)


class GuardedRequest(AsksBeforeRetry, ReportsSubtask):
    """Mixed into a task's Request class, to tell the main process how deliveries of scheduled runs end.

    `_goes_back` is set when Celery returns the message to the broker. `_hangs` is None until it is decided
    whether its process hangs. `_future` is from the pool `threads`, which is given messages before a thread
    is free.

    A call with a `limit` `waits_in_line`: see lines/waiting_room.py. After that, `on_end` gets whether its
    body has returned, unless its process has died.
    """

    _main: MainProcess
    _goes_back = False
    _hangs: bool | None = None
    _future: object = None
    waits_in_line = False
    on_end: Callable[[bool], None] | None = None

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Celery derives a class with an `on_success` of its own, which it calls when a body has ended.
        if "on_success" in cls.__dict__:
            cls.on_success = _noticing_the_end(cls.__dict__["on_success"])  # type: ignore[attr-defined]
        if execute := cls.__dict__.get("execute_using_pool"):
            cls.execute_using_pool = _unless_late(execute)  # type: ignore[attr-defined]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.received_at = time.time()
        remote_control.count_message(self)
        if HEADER in self.request_dict or getattr(self.task, OPTION, None) is not None:
            self.request_dict[SERIALIZER] = registry.type_to_name.get(self.content_type)
        if SUBTASK in self.request_dict:
            self.note_receipt()
        if HEADER in self.request_dict:
            clear_if_inherited(self.id, self.request_dict)
            remote_control.requests_received[id(self)] = self

    @property
    def is_in_thread_pool(self) -> bool:
        """Whether the pool `threads` has this request. It keeps its queue when the connection is lost."""
        return isinstance(self._future, Future) and not self._future.done()

    def report_end(self, *, has_returned: bool) -> None:
        on_end = self.on_end
        self.on_end = None
        if on_end:
            on_end(has_returned)

    def leave_pool(self) -> bool:
        """Take this request back from the pool, if possible. Returns whether the pool will not start it."""
        return pool_result(self) is None or (isinstance(self._future, Future) and self._future.cancel())

    def hangs_before_claim(self, is_unclaimed: Callable[[Any], bool]) -> bool:
        """Whether the process that has this message probably hangs. Calls `is_unclaimed` at most once."""
        # If the guard does not see this task's bodies, one of them may be running, and must not run twice.
        began = self.time_start
        if began is None or time.time() - began < _HANGS_S:
            return False
        if not self._main.unclaimed_runs.is_guarded(None, self.task.name):
            return False
        if self._hangs is None:
            self._hangs = is_unclaimed(self)
            if self._hangs:
                logger.error(
                    "%s: process %s took it %d s ago, has not claimed its run, and probably hangs. "
                    "Kill that process, or it keeps its place in the pool",
                    *(self, self.worker_pid, time.time() - began),
                )
        return self._hangs

    def drop_if_late(self) -> None:
        """Raise TaskRevokedError if this is the first message of a run whose deadline has passed.

        Asking the store about the deadline may cost as much as running the task, so a worker that has fallen
        behind would never catch up. The leading beat gives the run its verdict, and notifies its callers.
        """
        header = read_header(self.request_dict[HEADER])
        offset = self._main.shared.clock_offset
        if header is None or offset is None or not 0 < header.deadline < time.time() + offset - _LATE_S:
            return
        # A library's lock must be freed, which may block. So leave this message to a pool process.
        if send_locks.library_of(self.task):
            return
        delivery = Delivery(self.task, context_of(self), header, header.occurrence)
        message = delivery.message
        is_ours = header.ns == self._main.shared.keys.namespace
        is_first = not (message.r or message.redelivered or message.is_redelivery or header.own_call)
        if is_first and is_ours and next(_late_messages) % _LATE_IN_A_ROW:
            logger.info("%s not run: its start_deadline has passed", delivery)
            task_ready(self)
            self._announce(Revoked())
            super().acknowledge()  # type: ignore[misc]
            raise TaskRevokedError(self.id)

    def acknowledge(self) -> None:
        """Notice a message that a library such as celery-batches runs in its own way."""
        # Celery acknowledges a message only after a pool process has taken it. Such a library does so
        # earlier.
        if HEADER in self.request_dict and self.worker_pid is None and pool_result(self) is None:
            self._main.unclaimed_runs.taken(self)
        super().acknowledge()  # type: ignore[misc]

    def on_failure(self, exc_info: Any, send_failed_event: bool = True, return_ok: bool = False) -> Any:
        """If the pool process died, free its claim, and only then let Celery handle the failure."""
        exc = _unwrapped(exc_info.exception)
        proceed = partial(super().on_failure, exc_info, send_failed_event, return_ok)
        if isinstance(exc, Dropped):
            self._announce(exc)
        if return_ok or not isinstance(exc, _PROCESS_IS_GONE):
            # The process lives. The body raised this error, perhaps about another process.
            return proceed()
        delivery = Delivery.of(self.task, context_of(self))
        reason = f"{type(exc).__name__}: {exc}".rstrip(".")
        if why := self._main.shared.directory.why_killed(self.worker_pid):
            reason = f"jobguard killed its process, because {why}, and the task did not stop when asked to"
            logger.error("%s: %s", delivery or self, reason)
        reap = partial(self._main.reaper.process_ended, self.worker_pid, delivery)
        if delivery is None:
            if getattr(self.task, OPTION, None) is None:
                return proceed()
            # Free the key before Celery continues. It may return the message to the broker, and the next
            # delivery would be dropped as a second one.
            return reap(Verdict.LOST, reason, lambda _: proceed())
        # After a time limit or a revoke, Celery need not wait, because the run has failed in any case.
        if isinstance(exc, TimeLimitExceeded) and not self.repeats_after_limit():
            reap(Verdict.FAILED, f"hard time limit: {exc}", late=self._found_late)
            return proceed()
        # Terminated alone is no proof of a revoke. Billiard raises it for any death of a process that was
        # ever sent that signal.
        if isinstance(exc, Terminated) and was_revoked(self) and not was_cancelled(self):
            reap(Verdict.FAILED, "terminated by a revoke")
            return proceed()

        def then(outcome: Found) -> None:
            death, known = outcome or (Death.OTHERWISE, delivery)
            if not self._leave_to_others(exc, death, known):
                proceed()
                if death not in _UNSTARTED:
                    self._fail_cancelled(exc, delivery.request)

        return reap(Verdict.LOST, reason, then, self._found_late)

    def _announce(self, dropped: Dropped) -> None:
        self.send_event(**dropped.event)
        # Without this signal, the application's own record of the task would stay open forever.
        if isinstance(dropped, Revoked):
            how = {"terminated": False, "signum": None, "expired": False, "by_jobguard": True}
            signals.task_revoked.send(self.task, request=context_of(self), **how)

    def repeats_after_limit(self) -> bool:
        """Whether Celery alone would deliver the task again and again after a hard time limit.

        With jobguard, such a run counts as lost, so the policy `on_lost` says how often it is repeated.
        """
        acknowledges = getattr(self.task, "acks_on_timeout", None)
        # Celery has this option only since 5.7.
        if acknowledges is None:
            acknowledges = self.task.acks_on_failure_or_timeout
        return self.task.acks_late and not acknowledges

    def reject(self, requeue: bool = False) -> None:
        self._goes_back = requeue
        super().reject(requeue)  # type: ignore[misc]

    def may_retry_lost(self) -> bool:
        """Turn off Celery's `retry_on_worker_lost` for scheduled runs. The leading beat repeats them."""
        # A retry by Celery would first wait until the attempt before it has ended. A lost attempt never does,
        # so the callers would wait forever.
        return Delivery.of(self.task, context_of(self)) is None

    def _fail_cancelled(self, exc: BaseException, request: Context) -> None:
        """Store a failure for a task that Celery cancelled because its worker must stop at once.

        Celery tells callers that a retry follows. But if the message was acknowledged before the task began,
        none does, and callers would wait forever.
        """
        if was_cancelled(self) and not self.task.acks_late and not is_settled(self.task, request):
            lost = WorkerLostError(f"its worker was stopped: {exc}")
            self.task.backend.mark_as_failure(self.id, lost, request=request, store_result=self.store_errors)

    def _leave_to_others(self, exc: BaseException, death: Death, delivery: Delivery) -> bool:
        """Let another delivery give the result, if one can. Returns False if Celery must handle `exc`."""
        task = self.task
        ended_by_us = isinstance(exc, Terminated) or was_cancelled(self) or was_revoked(self)
        settled = death is Death.AFTER_VERDICT and is_settled(task, delivery.request)
        if settled or (death in _UNSTARTED and ended_by_us):
            death = Death.OTHERWISE
        task_ready(self)
        # If its process died before it accepted the message, nothing else shows that this request has ended.
        remote_control.requests_received.pop(id(self), None)
        requeues = self._goes_back or bool(task.acks_late and task.reject_on_worker_lost)
        fate = self._carry_out(death, delivery, requeues)
        if fate.callers is Callers.ERROR:
            return False
        if death in _UNSTARTED:
            follows = "sent again" if fate.action is MessageAction.RESEND else "left to the next delivery"
            logger.warning("%s: its process died before a guarded body began; %s", self, follows)
        else:
            logger.warning("%s: outcome was recorded before its process died; delivering it again", self)
        if fate.action is MessageAction.REQUEUE:
            self.reject(requeue=True)
        elif task.acks_late and not self.acknowledged:
            self.acknowledge()
        return True

    def _found_late(self, outcome: Found) -> None:
        """Look after a message whose run is still open, although Celery has reported the call as failed."""
        if outcome and outcome[0] is Death.BEFORE_BODY and not (was_cancelled(self) or was_revoked(self)):
            self._carry_out(Death.FOUND_LATE, outcome[1], self._goes_back)

    def _carry_out(self, death: Death, delivery: Delivery, celery_requeues: bool) -> Fate:
        unacknowledged = self.task.acks_late and not self.acknowledged
        fate = delivery.fate(death, unacknowledged=unacknowledged, celery_requeues=celery_requeues)
        give_up = partial(self._main.reaper.give_up, delivery)
        return resend.carry_out(delivery, fate, notify_beat=give_up, wait_s=0)


def _unless_late(execute_using_pool: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(execute_using_pool)
    def execute(self: GuardedRequest, *args: Any, **kwargs: Any) -> Any:
        try:
            if HEADER in self.request_dict:
                self.drop_if_late()
            result = execute_using_pool(self, *args, **kwargs)
        except TaskRevokedError:
            self.report_end(has_returned=False)
            raise
        self._future = getattr(result, "f", None)
        return result

    return execute


def _noticing_the_end(on_success: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap Celery's `on_success` to check that the run had been claimed before its body ran.

    Despite its name, Celery also calls it for a body that raised an error.
    """

    @wraps(on_success)
    def notice_the_end(self: GuardedRequest, outcome: Any, **kwargs: Any) -> Any:
        if HEADER in self.request_dict and isinstance(outcome, tuple):
            failed, value, _ = outcome
            error = _unwrapped(value.exception) if failed else None
            comes_again = isinstance(error, Reject) and error.requeue
            if not comes_again and not isinstance(error, _PROCESS_IS_GONE):
                if isinstance(error, CannotClaim):
                    self._main.stalls.note_unclaimed(error.cause)
                else:
                    self._main.stalls.note_answered()
                # Only the guard raises Dropped, so such a delivery has not bypassed it.
                if not isinstance(error, Dropped):
                    self._main.unclaimed_runs.ended(self, retried=isinstance(error, Retry))
                # Its retry has the same id, so Celery's list of requests cannot show that this one has ended.
                remote_control.requests_received.pop(id(self), None)
        if SUBTASK in self.request_dict and isinstance(outcome, tuple):
            failed, value, _ = outcome
            if failed:
                self.note_body_end(_unwrapped(value.exception), value.traceback)
            else:
                self.note_body_end(None)
        result = on_success(self, outcome, **kwargs)
        if self.on_end and isinstance(outcome, tuple):
            failed, value, _ = outcome
            if not (failed and isinstance(_unwrapped(value.exception), _PROCESS_IS_GONE)):
                self.report_end(has_returned=not failed)
        return result

    return notice_the_end


def guarded_request(base: type, main: MainProcess) -> type:
    if issubclass(base, GuardedRequest):
        base._main = main
        return base
    return type(f"Guarded{base.__name__}", (GuardedRequest, base), {"_main": main})


def _unwrapped(exc: BaseException) -> BaseException:
    return exc.exc if isinstance(exc, ExceptionWithTraceback) else exc


# --- messages that expired or were revoked ---


def on_revoked(
    shared: Shared,
    sender: Task,
    request: Context,
    terminated: bool = False,
    expired: bool = False,
    by_jobguard: bool = False,
    **_: object,
) -> None:
    """End a run that has no claim, at Celery's signal `task_revoked`.

    With `terminated`, a process had the message, and Celery has ended that process.
    """
    delivery = Delivery.of(sender, request)
    # If the body has begun under a claim, the store does not let us end the run here. Celery also sets
    # `terminated` for messages that were not revoked. They are delivered again, so their runs stay open.
    if delivery is None or by_jobguard or (terminated and request.id not in revoked):
        return
    why = "its message expired" if expired else "its task was revoked"
    verdict = Verdict.EXPIRED
    reason = f"{why} before a worker started it"
    # The body may have begun without the store, and so without a claim.
    if terminated and any(report.runs_without_store for report in shared.reports()):
        verdict = Verdict.FAILED
        reason = "terminated by a revoke"
    done = delivery.done_without_claim(verdict, reason, nonce=f"{request.id}-expired")
    shared.background.add(partial(_settle, shared, delivery, done))


def _settle(shared: Shared, delivery: Delivery, done: Done) -> float | None:
    keys = shared.keys
    run = delivery.occurrence
    n = done.n
    r = done.r
    # If the store was unreachable, the attempt that asked for this retry may have yet to hand over the run.
    opened = see(shared.client.get(keys.open(run)), Open)
    waits = RunState(opened).standing(n, r) is Standing.EARLY
    # Celery marks an expired retry as revoked. The attempt that asked for it may store "RETRY" later.
    retry = opened.record if opened and r else None
    at = claims.retry_to_settle(opened, n, r)
    step = claims.settle(keys, run, n, at, done, identity=delivery.header.identity, unanswered=retry)
    # Record the run although it is not planned. Otherwise a beat would plan it later, and send it again.
    if opened is None and delivery.header.without_store:
        step = claims.record_without_claim(keys, run, n, r, done, identity=delivery.header.identity)
    return None if shared.send(step) or not waits else AGAIN_S
