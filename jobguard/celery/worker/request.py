"""Tell MainProcess what only Celery's request objects see: a process that died, a time limit, a revoke.

Celery's main process keeps a request object for each delivery. We add a class to the Request class of each
task, which passes on what happens, so that the claim is freed.

Invariant: nothing here waits for the store, because it runs in Celery's event loop.
"""

import time
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import msgspec
from billiard.einfo import ExceptionWithTraceback
from celery.exceptions import Reject, Retry, Terminated, TimeLimitExceeded, WorkerLostError
from celery.utils.log import get_logger
from celery.worker.state import task_ready

from jobguard.celery.task import resend
from jobguard.celery.task.call_limit_option import OPTION
from jobguard.celery.task.saved_results import is_settled
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.dead_pool_processes import Ending, Unstarted
from jobguard.celery.worker.main_process import MainProcess
from jobguard.runs.records.header import HEADER, Header, read_header
from jobguard.runs.records.run import Done, Verdict

logger = get_logger(__name__)

_HANGS_S = 60.0
"""After so long, a process that has a message and has not claimed its run probably hangs."""
_DEATHS_MAX = 4
"""After so many, a call that no beat can send counts as lost. `on_lost: rerun` allows as many attempts."""


class GuardedRequest:
    """Mixed into a task's Request class, to tell the main process how deliveries of scheduled runs end."""

    _main: MainProcess
    _goes_back = False  # Celery returns the message to the broker
    _hangs = False  # its process was said to hang

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Celery derives a class with an `on_success` of its own, which it calls when a body has ended.
        if "on_success" in cls.__dict__:
            cls.on_success = _noticing_the_end(cls.__dict__["on_success"])  # type: ignore[attr-defined]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if HEADER in self.request_dict:  # type: ignore[attr-defined]
            remote_control.note_received(self)

    def hangs_before_claim(self: Any) -> bool:
        """Whether the process that has this message probably hangs. Ask only if the run is not claimed."""
        # If the guard does not see this task's bodies, one of them may be running, and must not run twice.
        began = self.time_start
        if began is None or time.time() - began < _HANGS_S:
            return False
        if not self._main.unclaimed_runs.is_guarded(None, self.task_name):
            return False
        if not self._hangs:
            logger.error(
                "%s: process %s took it %d s ago, has not claimed its run, and probably hangs. "
                "Kill that process, or it keeps its place in the pool",
                *(self, self.worker_pid, time.time() - began),
            )
        self._hangs = True
        return True

    def acknowledge(self) -> None:
        """Notice a message that a library such as celery-batches runs in its own way."""
        # Celery acknowledges a message only after a pool process has taken it. Such a library does so
        # earlier.
        request: Any = self
        if HEADER in request.request_dict and request.worker_pid is None and request._apply_result is None:
            self._main.unclaimed_runs.taken(self)
        super().acknowledge()  # type: ignore[misc]

    def on_failure(self, exc_info: Any, send_failed_event: bool = True, return_ok: bool = False) -> Any:
        """If the pool process died, free its claim, and only then let Celery handle the failure."""
        header, exc = _header(self), _unwrapped(exc_info.exception)
        proceed = super().on_failure  # type: ignore[misc]
        if return_ok or not isinstance(
            exc, _PROCESS_IS_GONE
        ):  # the body raised it, perhaps about another process
            return proceed(exc_info, send_failed_event, return_ok)
        if header is None:
            if getattr(self.task, OPTION, None) is None:  # type: ignore[attr-defined]
                return proceed(exc_info, send_failed_event, return_ok)
            # Free the key before Celery goes on. It may return the message to the broker, and the next
            # delivery would be dropped as a second one.
            self._main.process_of_call_ended(self, lambda _: proceed(exc_info, send_failed_event, return_ok))
            return None
        # After a time limit or a revoke, Celery need not wait, because the run has failed in any case.
        resend_later = partial(self._resend_own_call, header)
        if isinstance(exc, TimeLimitExceeded) and not self._repeats_after_limit():
            reason = f"hard time limit: {exc}"
            self._main.process_ended(header, self, Ending.STOPPED, reason, late=resend_later)
            return proceed(exc_info, send_failed_event, return_ok)
        # Terminated alone is no proof of a revoke. Billiard raises it for any death of a process that was
        # ever sent that signal.
        revoked = self._already_revoked and not self._already_cancelled  # type: ignore[attr-defined]
        if isinstance(exc, Terminated) and revoked:
            self._main.process_ended(header, self, Ending.STOPPED, "terminated by a revoke")
            return proceed(exc_info, send_failed_event, return_ok)

        def then(left: Done | Unstarted | None) -> None:
            match left:
                case Done(n=header.n) if self._deliver_recorded(header, left):
                    return
                case Unstarted() if self._leave_to_others(exc, left.header(header), left):
                    return
            proceed(exc_info, send_failed_event, return_ok)
            if not isinstance(left, Unstarted):
                self._fail_cancelled(exc)

        reason = f"{type(exc).__name__}: {exc}"
        self._main.process_ended(header, self, Ending.LOST, reason, then, resend_later)
        return None

    def _repeats_after_limit(self) -> bool:
        """Whether Celery alone would deliver the task again and again after a hard time limit.

        With jobguard, such a run counts as lost, so the policy `on_lost` says how often it is repeated.
        """
        task: Any = self.task  # type: ignore[attr-defined]
        acknowledges = getattr(task, "acks_on_timeout", None)
        if acknowledges is None:  # before Celery 5.7
            acknowledges = task.acks_on_failure_or_timeout
        return bool(task.acks_late and not acknowledges)

    def reject(self, requeue: bool = False) -> None:
        self._goes_back = requeue
        super().reject(requeue)  # type: ignore[misc]

    def _retry_worker_lost(self, exc: BaseException, exc_info: Any) -> bool:
        """Turn off Celery's `retry_on_worker_lost` for scheduled runs. The leading beat repeats them."""
        # A retry by Celery would first wait until the attempt before it has ended. A lost attempt never does,
        # so the callers would wait for ever.
        if _header(self) is not None:
            return False
        return super()._retry_worker_lost(exc, exc_info)  # type: ignore[misc, no-any-return]

    def _fail_cancelled(self: Any, exc: BaseException) -> None:
        """Store a failure for a task that Celery cancelled because its worker must stop at once.

        Celery tells callers that a retry follows. But if the message was acknowledged before the task began,
        none does, and callers would wait for ever.
        """
        if not self._already_cancelled or self.task.acks_late:
            return
        if not is_settled(self.task, self._context):
            lost = WorkerLostError(f"its worker was stopped: {exc}")
            store = self.store_errors
            self.task.backend.mark_as_failure(self.id, lost, request=self._context, store_result=store)

    def _leave_to_others(self: Any, exc: BaseException, header: Header, left: Unstarted) -> bool:
        """Let another delivery run a task whose body had not begun, and keep Celery from storing a failure.

        Sends the message again if there is no other delivery. Returns False if Celery must handle the
        failure, because the task was revoked or cancelled, or because Celery returns the message to the
        broker.
        """
        task = self.task
        ended_by_us = isinstance(exc, Terminated) or self._already_cancelled or self._already_revoked
        if ended_by_us or self._goes_back or (task.acks_late and task.reject_on_worker_lost):
            return False
        if left.resend and header.own_call and self._is_hopeless(header):
            self._main.give_up(header, self)
            return False
        task_ready(self)
        sent = left.resend and self._resend(header)
        follows = "sent again" if sent else "left to the next delivery"
        logger.warning("%s: its process died before a guarded body began; %s", self, follows)
        if task.acks_late and not self.acknowledged:
            self.acknowledge()
        return True

    def _resend(self: Any, header: Header) -> bool:
        """Send a message again whose process died before the task began. Returns whether it was sent.

        The message may itself kill each process that takes it. So only the first replacement is sent at once.
        After that, the leading beat sends the run again, each time after a pause. If no beat knows the
        arguments of this call, this worker sends the message, after such a pause.
        """
        if header.replaces != (self._context.retries or 0):
            return _replace(self, header)
        return header.own_call and _replace(self, header, resend.LATER_S)

    def _is_hopeless(self: Any, header: Header) -> bool:
        """Whether the message has killed so many processes that it probably kills each of them."""
        return _deaths(self, header) >= _DEATHS_MAX

    def _resend_own_call(self: Any, header: Header, left: Done | Unstarted | None) -> None:
        """Send the message again later if the task had not begun and no beat knows this call's arguments.

        Celery has already reported the call as failed, because it reached a hard time limit, or the store was
        away for too long. But its run is still open.
        """
        gone = self._goes_back or self._already_cancelled or self._already_revoked
        if gone or not (isinstance(left, Unstarted) and left.resend):
            return
        header = left.header(header)
        if not header.own_call:
            return
        if self._is_hopeless(header):
            self._main.give_up(header, self)
        else:
            _replace(self, header, resend.LATER_S)

    def _deliver_recorded(self: Any, header: Header, done: Done) -> bool:
        """Deliver the message again if the run's outcome is in the store, but not in the result backend.

        The process died in between. The next delivery returns the recorded result, and Celery calls the
        task's links.
        """
        if done.verdict not in (Verdict.RAN, Verdict.FAILED) or is_settled(self.task, self._context):
            return False
        logger.warning("%s: outcome was recorded before its process died; delivering it again", self)
        task_ready(self)
        if self.task.acks_late and not self.acknowledged:
            self.reject(requeue=True)
            return True
        return _replace(self, header)


def _deaths(request: Any, header: Header) -> int:
    """Return how many processes have died with this message and those that it replaces."""
    return header.deaths + 1 if header.replaces == (request._context.retries or 0) else 1


def _replace(request: Any, header: Header, after_s: float = 0.0) -> bool:
    retries, deaths = request._context.retries or 0, _deaths(request, header)
    ours = msgspec.structs.replace(header, replaces=retries, deaths=deaths)
    return resend.send(request.task, request._context, ours, after_s=after_s)


def _noticing_the_end(on_success: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap Celery's `on_success` to check that the run had been claimed before its body ran.

    Despite its name, Celery also calls it for a body that raised an error.
    """

    @wraps(on_success)
    def notice_the_end(self: Any, outcome: Any, **kwargs: Any) -> Any:
        if HEADER in self.request_dict and isinstance(outcome, tuple):
            failed, value, _ = outcome
            error = _unwrapped(value.exception) if failed else None
            comes_again = isinstance(error, Reject) and error.requeue
            if not comes_again and not isinstance(error, _PROCESS_IS_GONE):
                self._main.unclaimed_runs.ended(self, retried=isinstance(error, Retry))
        return on_success(self, outcome, **kwargs)

    return notice_the_end


_PROCESS_IS_GONE = (WorkerLostError, Terminated, TimeLimitExceeded, SystemExit, KeyboardInterrupt)


def guarded_request(base: type, main: MainProcess) -> type:
    if issubclass(base, GuardedRequest):
        base._main = main
        return base
    return type(f"Guarded{base.__name__}", (GuardedRequest, base), {"_main": main})


def _header(request: Any) -> Header | None:
    value = request.request_dict.get(HEADER)
    return None if value is None else read_header(value)


def _unwrapped(exc: BaseException) -> BaseException:
    return exc.exc if isinstance(exc, ExceptionWithTraceback) else exc
