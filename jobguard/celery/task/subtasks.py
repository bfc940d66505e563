"""Mark each task that a run or one of its subtasks sends, so that the worker that runs it can report.

The processes of a worker share one counter for each series of subtasks, in a file. It gives each subtask its
number, and the main process reads from it how many were sent: see worker/subtasks.py.

Invariant: nothing here talks to the store, and no fault here keeps a task from being sent.
"""

import secrets
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from celery import signals
from celery.exceptions import Ignore
from celery.states import SUCCESS
from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.body.current import RUN, ParentRun
from jobguard.celery import compat
from jobguard.celery.ask_workers import queue_of_message
from jobguard.celery.compat import Context, Task
from jobguard.celery.task import canvas
from jobguard.celery.task.messages.delivery import Notes, noted, notes_of
from jobguard.celery.task.options.call_limit_option import CallLimitOption
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.errors import NotGuarded
from jobguard.jobs.policy import FOR_FOLLOWERS, Policy
from jobguard.runs.keys import run_key
from jobguard.runs.records.encoding import Record, decode, encode
from jobguard.runs.records.header import HEADER, Header
from jobguard.runs.records.run import RERUN_WAIT_MAX, Done, Waiting
from jobguard.runs.records.subtasks import (
    ERROR_TEXT_MAX,
    NUMBERS_MAX,
    STEPS_MAX,
    SUBTASK,
    Cause,
    OpenAccount,
    Origin,
    Series,
    Subtask,
    read_subtask,
)
from jobguard.runs.subtasks.counting import DROPPED, NOT_PUBLISHED, SubtaskEnd, latest
from jobguard.system.block_variables import BlockVariable
from jobguard.system.struct_types import build_decoders

logger = get_logger(__name__)

_SECOND = timedelta(seconds=1)
# These failures count unless a chord's callback is published. The keys are the ids of the sending tasks.
_unpublished: dict[str, SubtaskEnd] = {}
# This holds the request of a run or a subtask for as long as its task is running.
_SENDER = BlockVariable[Context]("jobguard_sender")


class Counter(Record, frozen=True, kw_only=True):
    """What a worker has sent of one series of subtasks. Each new file begins a series with a new name."""

    origin: Origin
    name: str
    series: Series
    cut: bool = False


class News(Record, frozen=True, kw_only=True):
    """What a pool process knows of a run's subtasks, and Celery does not pass to the main process.

    `ended` is set if a subtask has stored FAILURE and then returned, did not get the key of its `lock` or
    `limit`, or was not published. `callback` is the digest of a chord's callback that was sent.
    """

    origin: Origin
    ended: SubtaskEnd | None = None
    callback: str = ""


def parent_run() -> ParentRun:
    """Return the scheduled run that the current task belongs to.

    In a subtask, this is the run that sent it, directly or through other subtasks. In the scheduled task, and
    in tasks that it calls directly or eagerly, it is that task's own run. Raises NotGuarded in any other
    task, and in the subtasks of a job with `"subtasks": "ignore"`.
    """
    request = _sender()
    if subtask := request and read_subtask(getattr(request, SUBTASK, None), request.id):
        run = subtask.origin.occurrence
        return ParentRun(job=run.job, nominal_time=run.nominal, key=run_key(subtask.origin.ns, run))
    if own := RUN.get():
        return ParentRun(job=own.job, nominal_time=own.nominal_time, key=own.key)
    raise NotGuarded("no scheduled run has sent this task: catch NotGuarded if it is also called by hand")


def sending() -> AbstractContextManager[None]:
    """Also count what the task sends under `async_to_sync` or `asyncio.to_thread`, which copy its context."""
    return _SENDER.set_to(_sender())


def _sender() -> Context | None:
    return compat.delivered_request() or _SENDER.get()


def follow_sent_tasks() -> None:
    signals.before_task_publish.connect(_mark, weak=False, dispatch_uid=__name__)


def as_parent(header: Header, policy: Policy, task_id: str, *, has_claim: bool) -> Subtask | None:
    """Return what the subtasks of a run inherit from it, or None if its policy ignores them."""
    if policy.subtasks == "ignore":
        return None
    origin = Origin(
        ns=header.ns,
        job=header.job,
        nominal=header.nominal,
        tolerated=policy.subtasks_may_fail,
        timeout_s=policy.subtasks_timeout,
        waits=policy.subtasks in ("wait", FOR_FOLLOWERS) and has_claim,
    )
    return Subtask(origin=origin, n=header.n, task_id=task_id, sender="", number=0, depth=0)


def awaited(request: Context, done: Done, policy: Policy, *, is_replaced: bool) -> Waiting | None:
    """Return what a run still waits for after its task has succeeded, or None if `done` ends the run."""
    notes = notes_of(request)
    if notes.parent is None or not (notes.parent.origin.waits or is_replaced):
        return None
    for_followers = policy.subtasks == FOR_FOLLOWERS
    # An earlier attempt or retry may have sent subtasks, and Celery sends a task's links after this.
    may_have_sent = (
        notes.sent or notes.uncounted or done.n > 1 or done.r or request.callbacks or request.chain
    )
    if for_followers and not (may_have_sent or is_replaced):
        return None
    waits = notes.parent.origin.waits
    timeout_s = notes.parent.origin.timeout_s
    # The run waits only for its workflow. It holds up no other run, and the user has set no limit for that.
    if not waits:
        timeout_s = max(timeout_s, RERUN_WAIT_MAX.total_seconds())
    sent = {name: series.sent for name, series in notes.sent.items()}
    return Waiting(
        done=done,
        workflow=is_replaced,
        subtasks=waits,
        gives_way=for_followers,
        sent=sent,
        timeout_s=timeout_s,
    )


def opened_account(notes: Notes) -> OpenAccount | None:
    """Return what a run's task has sent, to be stored with its outcome."""
    if notes.parent is None or not (notes.sent or notes.uncounted):
        return None
    return OpenAccount(origin=notes.parent.origin, sent=notes.sent, cut=notes.uncounted)


def _mark(headers: dict[str, Any], **message: Any) -> None:
    request = _sender()
    # Version 1 of Celery's message protocol has no id in the headers.
    if request is None or "id" not in headers:
        return
    notes = noted(request) or Notes()
    task_id = headers["id"]
    parent = notes.parent or read_subtask(getattr(request, SUBTASK, None), request.id)
    if parent is None or headers.get(HEADER) is not None:
        return
    if task_id == request.id and not (notes.body.workflow if notes.parent else notes.replacing):
        # This is the retry of a subtask. It keeps its mark, even if it was given other headers.
        if not notes.parent:
            headers[SUBTASK] = encode(parent).decode()
        return
    headers.pop(SUBTASK, None)
    behind_once = parent.behind_once or notes.in_once_body
    numbered = None
    is_callback = False
    try:
        if directory := WorkerDirectory.announced():
            is_callback = _note_callback(directory, parent.origin, request, headers["task"])
            numbered = _next_number(directory, parent.origin, _one_subtask(headers, message, behind_once))
    except (OSError, msgspec.DecodeError) as error:
        logger.warning("jobguard: task %s is sent, but not counted as a subtask: %s", task_id, error)
    if numbered:
        notes.sent[numbered.name] = numbered.series
    notes.uncounted |= numbered is None
    marked = replace(
        parent,
        task_id=task_id,
        workflow=request.id if notes.parent and notes.body.workflow else parent.workflow,
        sender=numbered.name if numbered else "",
        number=numbered.series.sent - 1 if numbered else 0,
        depth=parent.depth + 1,
        behind_once=behind_once,
    )
    headers[SUBTASK] = encode(marked).decode()
    if is_callback:
        failure = SubtaskEnd(marked, headers["task"], datetime.now(UTC), NOT_PUBLISHED, Cause.NO_CALLBACK)
        _expect_publication(request, failure)


def _note_callback(directory: WorkerDirectory, origin: Origin, request: Context, task: str) -> bool:
    """Tell the main process if the `task` that is being sent is the callback of the current task's chord."""
    callback = canvas.callback_of(getattr(request, "task", ""), request.args, request.chord)
    if callback and task in canvas.task_names(callback) and (identity := canvas.identity(callback)):
        directory.leave_subtask_news(encode(News(origin=origin, callback=identity[0])))
        return True
    return False


def _expect_publication(request: Context, failure: SubtaskEnd) -> None:
    """Count a callback as failed unless it is published. Celery only logs that error, and gives up."""
    _unpublished[request.id] = failure
    signals.after_task_publish.connect(_on_published, weak=False, dispatch_uid=__name__)
    signals.task_postrun.connect(_report_unpublished, weak=False, dispatch_uid=f"{__name__}.callback")


def _on_published(headers: dict[str, Any], **_: object) -> None:
    request = compat.delivered_request() if _unpublished else None
    if request and (failure := _unpublished.get(request.id)) and failure.subtask.task_id == headers.get("id"):
        del _unpublished[request.id]


def _report_unpublished(task_id: str, **_: object) -> None:
    if (failure := _unpublished.pop(task_id, None)) and (directory := WorkerDirectory.announced()):
        directory.leave_subtask_news(encode(News(origin=failure.subtask.origin, ended=failure)))


def _one_subtask(headers: dict[str, Any], message: dict[str, Any], behind_once: bool) -> Series:
    """Describe a message that is about to be published."""
    chain = body[2].get("chain") if (body := message.get("body")) else None
    return Series(
        sent=1,
        task=headers["task"],
        queue=queue_of_message(**message),
        began=datetime.now(UTC).replace(microsecond=0) + _SECOND,
        due=_whole_seconds(headers.get("eta")),
        expires=_whole_seconds(headers.get("expires")),
        steps_after=min(len(canvas.task_names(chain)), STEPS_MAX) if chain else 0,
        behind_once=behind_once,
    )


def _whole_seconds(text: object) -> datetime | None:
    try:
        return datetime.fromisoformat(str(text)).astimezone(UTC).replace(microsecond=0) if text else None
    # The worker that gets the message will reject it for this value.
    except ValueError, OverflowError:
        return None


def _next_number(directory: WorkerDirectory, origin: Origin, one: Series) -> Counter | None:
    """Count one more subtask in its series, and return the counter. None if the series is full."""
    # A series waits for the subtask that is due last. So a subtask with a far longer delay begins a series of
    # its own.
    delay_s = (one.due - one.began).total_seconds() if one.due and one.began else 0.0
    delay = int(max(delay_s, 0.0) // origin.timeout_s).bit_length()
    kind = one.task, one.queue, one.steps_after, one.behind_once, delay, bool(one.expires)
    name = directory.subtask_counter(encode(origin).decode(), repr(kind))
    with directory.files.locked(name):
        known = read_counter(directory, name)
        if known is None:
            counter = Counter(origin=origin, name=secrets.token_hex(6), series=one)
        elif (series := known.series).sent < NUMBERS_MAX:
            due = latest(series.due, one.due)
            expires = latest(series.expires, one.expires)
            counter = replace(known, series=replace(series, sent=series.sent + 1, due=due, expires=expires))
        else:
            counter = replace(known, cut=True)
        directory.files.write(name, encode(counter))
    return None if counter.cut else counter


def read_counter(directory: WorkerDirectory, name: str) -> Counter | None:
    content = directory.files.read(name)
    return decode(content, Counter) if content else None


def note_replacement(request: Context, *, is_workflow: bool) -> None:
    """Note a call of `replace`. A run with a claim then waits for a workflow, whose last task gets its id."""
    if notes := notes_of(request) if hasattr(request, SUBTASK) else noted(request):
        notes.replacing = True
        may_wait = notes.parent and notes.claimed
        # A thread without Celery's request, as in celery-aio-pool, sends the workflow unmarked.
        notes.body.workflow = is_workflow and bool(may_wait and compat.delivered_request())


def watch_for_return() -> None:
    """Listen for the end of tasks. Call this only when there is news, so that other workers pay nothing."""
    signals.task_postrun.connect(_after_return, weak=False, dispatch_uid=__name__)


def _after_return(task: Task, state: str, **_: object) -> None:
    """Tell the main process of a subtask that was skipped, or stored FAILURE and then returned.

    Celery reports such a task to the main process as a success. It does so after this signal, so our news is
    there first.
    """
    request = task.request
    directory = WorkerDirectory.announced()
    notes = noted(request) or Notes()
    option: CallLimitOption | None = getattr(task, "_jobguard_option", None)
    skipped_by = option.kind if option and notes.asked_for_key and notes.body.skipped else ""
    error = notes.body.failure[:ERROR_TEXT_MAX] if state == SUCCESS else ""
    cause = ""
    if skipped_by == "limit":
        error = DROPPED
        cause = Cause.DROPPED
    # A call that `once` skips is a success, because another call does the same work.
    has_news = error or skipped_by == "lock"
    if has_news and directory and (subtask := read_subtask(getattr(request, SUBTASK, None), request.id)):
        ended = SubtaskEnd(subtask, task.name, datetime.now(UTC), error, cause, is_skipped=not error)
        directory.leave_subtask_news(encode(News(origin=subtask.origin, ended=ended)))


def explain(error: Exception, request: Context | None) -> None:
    """Tell the main process what a subtask's `Ignore` means. The error is all that Celery passes to it."""
    if isinstance(error, Ignore) and (notes := noted(request)) and hasattr(request, SUBTASK):
        error.jobguard_replaced = notes.replacing
        error.jobguard_failure = notes.body.failure


build_decoders(Counter, News)
