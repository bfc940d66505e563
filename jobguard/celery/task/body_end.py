"""Call a task's body, and decide what its end means.

`ending` decides for all layers. guard.py carries that out for a run with a claim, without_store.py for a run
without one, and call_limits.py for the key of a call.
"""

import inspect
import os
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from typing import Any

from celery.exceptions import Ignore, Reject, WorkerShutdown, WorkerTerminate

from jobguard.body.current import HandedOver
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.stopping import RunAborted
from jobguard.errors import JobguardError
from jobguard.inputs.masking import error_text, kept_text
from jobguard.runs.records.run import Ground, Verdict
from jobguard.system.exits import is_from_signal_handler


class TaskExited(JobguardError):
    """The task of a scheduled run has called `sys.exit`, or has raised what Celery takes for no error."""


class How(Enum):
    """How a task's body ended.

    IGNORED includes `self.replace`, and RAISED includes Retry and the soft time limit. A body is HANDED_BACK
    by `Reject(requeue=True)`, and HANDED_OVER at a checkpoint in a shutdown or a hold. jobguard has
    STOPPED it if its lease or claim is gone. With gevent, it has TIMED_OUT at the hard time limit, or its
    greenlet was KILLED. SHUT_DOWN means that the worker ends, and EXITED is any other BaseException, such as
    the SystemExit of a signal handler.
    """

    RETURNED = auto()
    IGNORED = auto()
    RAISED = auto()
    REJECTED = auto()
    HANDED_BACK = auto()
    HANDED_OVER = auto()
    STOPPED = auto()
    TIMED_OUT = auto()
    KILLED = auto()
    SHUT_DOWN = auto()
    EXITED = auto()


# gevent's errors are recognised by name, because gevent may not be installed.
_GREEN = {"Timeout": How.TIMED_OUT, "GreenletExit": How.KILLED}
_ENDS_A_POOL_PROCESS = (How.TIMED_OUT, How.KILLED, How.SHUT_DOWN, How.EXITED)
_NOT_AWAITED = (
    "the task only created a coroutine, so its body has not run: call it with asyncio.run in a plain def task"
)


@dataclass(slots=True)
class BodyFacts:
    """What a body has done that bears on its ending.

    `skipped` says why the body did not begin: it did not get its key, or `before_start` objected. `retry_at`
    is set once Celery has published a retry, so the run does not end with this body. `asked_to_leave` means
    that `checkpoint` has raised HandedOver, so the work is not done. `failure` is the error, if FAILURE is
    the last state that the body stored with `update_state`. A body that replaces itself sets `replaced` if a
    single task continues the run, and `workflow` if the run waits for a workflow.
    """

    skipped: str = ""
    skip_ground: Ground = Ground.OTHER
    # This says why a run was given back before its body, if its task's `limit` was full.
    found_no_room: str = ""
    retry_at: datetime | None = None
    retry_error: str = ""
    asked_to_leave: bool = False
    failure: str = ""
    replaced: bool = False
    workflow: bool = False


class ClaimStep(Enum):
    """What happens to a claim when its body has ended.

    FINISH records a verdict. After RETRY, the run continues in the message that the body has published, and
    after HAND_OVER in the next attempt. After GIVE_BACK, the same message comes again: see message_fate.py.
    LEAVE writes nothing, because the pool process is ending, and the main process records that.
    """

    FINISH = auto()
    RETRY = auto()
    HAND_OVER = auto()
    GIVE_BACK = auto()
    LOSE = auto()
    LEAVE = auto()


@dataclass(frozen=True, slots=True)
class Ending:
    step: ClaimStep
    verdict: Verdict = Verdict.LOST
    reason: str = ""
    error: str = ""
    ground: Ground = Ground.OTHER


@dataclass(frozen=True, slots=True)
class BodyEnd:
    how: How
    # This is the body's result, or the error that it raised.
    value: Any
    in_pool_process: bool = False


def ending(
    end: BodyEnd, body: BodyFacts, *, flagged: str | None = None, refused: bool = False, revoked: bool = False
) -> Ending:
    """Decide what the end of a body means for its claim.

    `flagged` is why the body was asked to stop. `refused` says that the store has rejected one of its
    checkpoints.
    """
    how = end.how
    error = "" if how in (How.RETURNED, How.IGNORED) else error_text(end.value)
    if end.in_pool_process and how in _ENDS_A_POOL_PROCESS:
        return Ending(ClaimStep.LEAVE)
    # A flagged body is lost even if it returned, because its claim may have ended before that.
    if flagged or how is How.STOPPED:
        return Ending(ClaimStep.LOSE, reason=f"jobguard stopped it, because {flagged or end.value}")
    if body.retry_at or (how is How.IGNORED and body.replaced):
        return Ending(ClaimStep.RETRY)
    # The body may have caught HandedOver, and then ended in another way.
    must_leave = body.asked_to_leave and not (body.replaced or body.workflow)
    has_caught_hand_over = must_leave and how in (How.RETURNED, How.IGNORED, How.RAISED)
    if how is How.HANDED_OVER or has_caught_hand_over:
        return Ending(ClaimStep.HAND_OVER)
    # A verdict would end the run, and leave the rest of its work undone.
    if how is How.RAISED and refused:
        return Ending(ClaimStep.LOSE, reason=f"its claim was gone, and the body raised {error}")
    if body.skipped:
        return Ending(ClaimStep.FINISH, Verdict.SKIPPED, body.skipped, ground=body.skip_ground)
    return _by_outcome(end, body, error, revoked=revoked)


def _by_outcome(end: BodyEnd, body: BodyFacts, error: str, *, revoked: bool) -> Ending:
    """Decide by what the body has returned or raised, when nothing else overrules that."""
    match end.how:
        case How.RETURNED:
            return Ending(ClaimStep.FINISH, Verdict.RAN)
        case How.IGNORED if body.workflow:
            return Ending(ClaimStep.FINISH, Verdict.RAN)
        case How.IGNORED if not body.failure:
            return Ending(
                ClaimStep.FINISH, Verdict.RAN, "the task ended by Ignore or was replaced by a workflow"
            )
        case How.IGNORED | How.RAISED:
            return Ending(ClaimStep.FINISH, Verdict.FAILED, error=error or body.failure)
        case How.REJECTED:
            return Ending(ClaimStep.FINISH, Verdict.FAILED, error=kept_text(f"rejected: {end.value.reason}"))
        case How.HANDED_BACK:
            return Ending(ClaimStep.GIVE_BACK)
        case How.TIMED_OUT:
            return Ending(ClaimStep.FINISH, Verdict.FAILED, f"hard time limit: {end.value}", error)
        case How.KILLED if revoked:
            return Ending(ClaimStep.FINISH, Verdict.FAILED, "terminated by a revoke", error)
        case How.EXITED:
            return Ending(ClaimStep.LOSE, reason=f"the body raised {error}")
        case _:
            return Ending(ClaimStep.LOSE, reason=error)


def run(process: PoolProcess, body: Callable[[], Any], record: Callable[[BodyEnd], None]) -> Any:
    """Call `body`, and give its end to `record`. Then end as the body did, unless `record` raises."""
    try:
        result = body()
    except BaseException as error:
        _free_memory(error)
        with process.recording():
            record(BodyEnd(how_of(error), error, in_pool_process=process.report_file is not None))
        raise
    with process.recording():
        if inspect.iscoroutine(result) and inspect.getcoroutinestate(result) == inspect.CORO_CREATED:
            record(BodyEnd(How.RAISED, TypeError(_NOT_AWAITED)))
        else:
            record(BodyEnd(How.RETURNED, result))
    return result


def failing_at_exit(body: Callable[[], Any], *, in_pool_process: bool = False) -> Any:
    """Call the body of a scheduled run. If it calls `sys.exit`, raise TaskExited instead.

    The run then fails as after any error. As a crash it could be rerun, although the body has ended by its
    own choice. Exit code 0 is no success either, because Celery has no result, and calls no links. The same
    holds for any other BaseException of the body's own, such as asyncio's CancelledError. In a process of
    the prefork pool, gevent's errors are the body's own, too, because Celery does not raise them there.
    """
    own = (How.EXITED, *_GREEN.values()) if in_pool_process else (How.EXITED,)
    pid = os.getpid()
    try:
        return body()
    except BaseException as error:
        _free_memory(error)
        is_signal = isinstance(error, KeyboardInterrupt) or is_from_signal_handler(error)
        # A process that the body has forked ends like this, too.
        if how_of(error) not in own or is_signal or os.getpid() != pid:
            raise
        if not isinstance(error, SystemExit):
            raise TaskExited(f"the task ended with {error_text(error)}") from error
        code = "" if error.code is None else repr(error.code)
        raise TaskExited(f"the task called sys.exit({code}): let it return, or raise an error") from error


def _free_memory(error: BaseException | None) -> None:
    """Drop the variables of a body that has run out of memory, or none would be left to record its end."""
    while isinstance(error, MemoryError):
        # The first frame is still running, and the attempt to clear it would need memory for an error.
        traceback.clear_frames(error.__traceback__ and error.__traceback__.tb_next)
        error = error.__context__


def how_of(error: BaseException) -> How:
    match error:
        case RunAborted():
            return How.STOPPED
        case HandedOver():
            return How.HANDED_OVER
        # asyncio's TaskGroup wraps the error in a group.
        case BaseExceptionGroup() if error.subgroup(HandedOver):
            return How.HANDED_OVER
        case Reject():
            return How.HANDED_BACK if error.requeue else How.REJECTED
        case Ignore():
            return How.IGNORED
        case Exception():
            return How.RAISED
        case WorkerShutdown() | WorkerTerminate():
            return How.SHUT_DOWN
    return _GREEN.get(type(error).__name__, How.EXITED)
