"""Call a task's body, and decide what its end means.

`ending` decides for all layers. guard.py carries that out for a run with a claim, without_store.py for a run
without one, and call_limits.py for the key of a call.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from typing import Any

from celery.exceptions import Ignore, Reject, WorkerShutdown, WorkerTerminate

from jobguard.body.current import HandedOver
from jobguard.celery.task.pool_process import PoolProcess
from jobguard.celery.task.stopping import RunAborted
from jobguard.inputs.masking import error_text, kept_text
from jobguard.runs.records.run import Ground, Verdict


class How(Enum):
    RETURNED = auto()
    IGNORED = auto()  # also by `self.replace`
    RAISED = auto()  # also Retry, and the soft time limit
    REJECTED = auto()
    HANDED_BACK = auto()  # by `Reject(requeue=True)`
    HANDED_OVER = auto()  # at a checkpoint, because its worker is shutting down
    STOPPED = auto()  # by jobguard, because its lease or its claim is gone
    TIMED_OUT = auto()  # at gevent's hard time limit
    KILLED = auto()  # its greenlet was
    SHUT_DOWN = auto()  # with its worker
    EXITED = auto()  # the body raised a BaseException, such as SystemExit


_GREEN = {"Timeout": How.TIMED_OUT, "GreenletExit": How.KILLED}  # by name, as gevent may not be installed
_NOT_AWAITED = (
    "the task only created a coroutine, so its body has not run: call it with asyncio.run in a plain def task"
)


@dataclass(slots=True)
class BodyFacts:
    """What a body has done that bears on its ending."""

    skipped: str = ""  # why it did not begin: it did not get its key, or `before_start` objected
    skip_ground: Ground = Ground.OTHER
    retry_at: datetime | None = None  # Celery has published a retry, so the run does not end with this body
    retry_error: str = ""
    asked_to_leave: bool = False  # `checkpoint` has raised HandedOver, so its work is not done
    failure: str = ""  # the error, if FAILURE is the last state that it stored with `update_state`
    replaced: bool = False  # another task continues the run
    workflow: bool = False  # it has replaced itself with a workflow, for which the run waits


class ClaimStep(Enum):
    FINISH = auto()  # with a verdict
    RETRY = auto()  # the run continues in the message that the body has published
    HAND_OVER = auto()  # to the next attempt
    GIVE_BACK = auto()  # the same message comes again: see message_fate.py
    LOSE = auto()
    LEAVE = auto()  # its pool process ends, and the main process records that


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
    value: Any  # the body's result, or what it raised
    in_pool_process: bool = False


def ending(
    end: BodyEnd, body: BodyFacts, *, flagged: str | None = None, refused: bool = False, revoked: bool = False
) -> Ending:
    """Decide what follows. `flagged` is why the body was asked to stop. `refused` is about a checkpoint."""
    error = "" if end.how in (How.RETURNED, How.IGNORED) else error_text(end.value)
    must_leave = body.asked_to_leave and not (body.replaced or body.workflow)  # it has caught HandedOver
    match end.how:
        case How.TIMED_OUT | How.KILLED | How.SHUT_DOWN | How.EXITED if end.in_pool_process:
            return Ending(ClaimStep.LEAVE)
        case how if flagged or how is How.STOPPED:  # even if it returned: its claim may have ended before
            return Ending(ClaimStep.LOSE, reason=f"jobguard stopped it, because {flagged or end.value}")
        case how if body.retry_at or (how is How.IGNORED and body.replaced):
            return Ending(ClaimStep.RETRY)
        case how if how is How.HANDED_OVER or (must_leave and how in (How.RETURNED, How.IGNORED, How.RAISED)):
            return Ending(ClaimStep.HAND_OVER)
        case How.RAISED if refused:  # a verdict would leave the rest of the work undone
            return Ending(ClaimStep.LOSE, reason=f"its claim was gone, and the body raised {error}")
        case _ if body.skipped:
            return Ending(ClaimStep.FINISH, Verdict.SKIPPED, body.skipped, ground=body.skip_ground)
        case how if how is How.RETURNED or (how is How.IGNORED and body.workflow):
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
        case _:
            return Ending(
                ClaimStep.LOSE, reason=f"the body raised {error}" if end.how is How.EXITED else error
            )


def run(process: PoolProcess, body: Callable[[], Any], record: Callable[[BodyEnd], None]) -> Any:
    """Call `body`, and give its end to `record`. Then end as the body did, unless `record` raises."""
    try:
        result = body()
    except BaseException as error:
        with process.recording():
            record(BodyEnd(how_of(error), error, in_pool_process=process.report_file is not None))
        raise
    with process.recording():
        if inspect.iscoroutine(result) and inspect.getcoroutinestate(result) == inspect.CORO_CREATED:
            record(BodyEnd(How.RAISED, TypeError(_NOT_AWAITED)))
        else:
            record(BodyEnd(How.RETURNED, result))
    return result


def how_of(error: BaseException) -> How:
    match error:
        case RunAborted():
            return How.STOPPED
        case HandedOver():
            return How.HANDED_OVER
        case BaseExceptionGroup() if error.subgroup(HandedOver):  # from asyncio's TaskGroup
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
