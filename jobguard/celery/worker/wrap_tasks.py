"""Put the guard around the body of every task of an app, by wrapping methods of the tasks' classes.

Celery's tracer calls `task(*args)` if the class has a `__call__`. Ours runs first, and then calls what the
class had before: the user's own or an inherited one.

Celery's setting `task_annotations` can replace a `__call__`, too. But Celery applies it only once, when it
binds a task to the app. A task that was bound earlier would run unguarded, without an error. The setting also
strips decorators from the user's own `__call__`.

Invariant: a task that cannot be guarded is an error, and the worker does not start.
"""

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial, partialmethod
from types import TracebackType
from typing import Any

import celery
from celery.canvas import Signature
from celery.exceptions import Ignore, Retry
from celery.states import FAILURE
from celery.utils.imports import symbol_by_name
from celery.utils.saferepr import saferepr

from jobguard.celery.ask_workers import route_of
from jobguard.celery.compat import Context, Task
from jobguard.celery.message_header import header_kept, hide_from_subtasks, set_header
from jobguard.celery.task import held_hooks, other_libraries, subtasks
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import Notes, noted, notes_of, retry_due, retry_error
from jobguard.celery.task.options import call_limits
from jobguard.celery.task.options.call_limit_option import check_shared_names, read_option
from jobguard.celery.task.pool import backend_waits
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import guarded_request
from jobguard.errors import ConfigurationError, JobguardError, LockLost
from jobguard.inputs.masking import error_text, kept_text
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.schedule import digest_of
from jobguard.runs.records.subtasks import SUBTASK

_MARK = "__jobguard__"
# The frames of these modules lie between Celery's tracer and a body.
_NOT_THE_BODY = ("jobguard.celery.", "jobguard.body.", "celery.app.trace")

Method = Callable[..., Any]


class CannotGuard(JobguardError):
    """Raised for a task that cannot be guarded, so that the worker does not start. The text says why."""


def wrap_tasks(app: celery.Celery, guard: TaskGuard, main: MainProcess | None = None) -> None:
    """Guard every task that the app knows. A second call guards only the tasks that were added since.

    `main` is notified when a process dies during a delivery. It is None in a spawned pool process, which
    cannot see that.
    """
    app.finalize()
    subtasks.follow_sent_tasks()
    backend_waits.note_waits()
    for name, task in app.tasks.items():
        try:
            _wrap_class(type(task), guard, main)
            # With celery-aio-pool, a task's hooks and its body see different requests, so nothing is held
            # back.
            if other_libraries.AIO_POOL not in sys.modules:
                held_hooks.hold_back(task)
            # The option is set on the task, because several tasks may share one class.
            task._jobguard_option = read_option(task)
        except (TypeError, AttributeError, ImportError, ConfigurationError) as error:
            raise CannotGuard(f"task {name} cannot be guarded: {error}") from error
    try:
        check_shared_names(filter(None, (task._jobguard_option for task in app.tasks.values())))
    except ConfigurationError as error:
        raise CannotGuard(str(error)) from error


def _is_marked(cls: type) -> bool:
    return hasattr(cls.__dict__.get("__call__"), _MARK)


def _wrap_class(cls: Any, guard: TaskGuard, main: MainProcess | None) -> None:
    if cls is celery.Task:
        raise TypeError("it is an instance of celery's Task itself; give it a class of its own")
    if main is not None:
        cls.Request = guarded_request(symbol_by_name(cls.Request), main)
    # Set the guard at each call, because tests start several workers in one process.
    cls._jobguard_guard = guard
    if _is_marked(cls):
        return
    for wrapper in (on_replace, retry, signature_from_request, update_state):
        setattr(cls, wrapper.__name__, partialmethod(wrapper, _previous_method(cls, wrapper.__name__)))
    call = _wrapped_call(cls)
    setattr(call, _MARK, True)
    cls.__call__ = call
    if not _is_marked(cls):
        raise TypeError(f"{cls.__qualname__} does not keep a __call__ that is set on it")


def _previous_method(cls: type, name: str) -> Method:
    own = cls.__dict__.get(name)
    if own is not None:
        return own  # type: ignore[no-any-return]

    # Looked up at each call, because it may be replaced later. Celery replaces `Task.__call__` when a worker
    # starts, and tests put the original back.
    def inherited(self: Task, *args: Any, **kwargs: Any) -> Any:
        return getattr(super(cls, self), name)(*args, **kwargs)

    return inherited


def _wrapped_call(cls: type) -> Method:
    """Make a `__call__` that claims a scheduled run, and takes the lock that a `jobguard` option asks for."""
    previous = _previous_method(cls, "__call__")
    if other_libraries.takes_batches(cls):
        return lambda self, *args, **kwargs: other_libraries.run_batch(self, previous, *args, **kwargs)
    if other_libraries.AIO_POOL in sys.modules:
        previous = other_libraries.awaiting_coroutines(previous)

    # Several calls may come for one delivery: a class and its base may both be tasks of the app, and a body
    # may call its own task. So the first call marks the request.
    def __call__(self: Task, *args: Any, **kwargs: Any) -> Any:
        request = self.request_stack.top
        if request is None and (left := other_libraries.request_left_by_pool(self)) is not None:
            return other_libraries.call_with_request(self, left, lambda: __call__(self, *args, **kwargs))
        header = getattr(request, HEADER, None)
        option = getattr(self, "_jobguard_option", None)
        # Plain and eager calls pass, because no message was delivered. A message without our header, for a
        # task without our option, passes after four look-ups.
        if (header is None and option is None) or not request or request.called_directly or request.is_eager:
            try:
                with subtasks.sending() if hasattr(request, SUBTASK) else nullcontext():
                    return previous(self, *args, **kwargs)
            except Ignore as ignored:
                subtasks.explain(ignored, request)
                raise
        guard: TaskGuard = self._jobguard_guard
        notes = notes_of(request)

        def call_body() -> Any:
            nonlocal args, kwargs
            if held_hooks.catch_up(notes):
                # A hook that was held back may have changed the arguments.
                args = tuple(request.args or ())
                kwargs = dict(request.kwargs or {})
            if header is not None and notes.call_digest is None:
                notes.call_digest = digest_of(request.args, request.kwargs)
            if option is None or notes.asked_for_key:
                return previous(self, *args, **kwargs)
            notes.asked_for_key = True
            key = option.name(args, kwargs)
            body = partial(previous, self, *args, **kwargs)
            return call_limits.run(guard.own_process(), option, self, request, key, body)

        try:
            with subtasks.sending():
                if header is None or notes.passed:
                    return call_body()
                notes.passed = True
                hide_from_subtasks(request)
                return held_hooks.with_paired_hooks(
                    notes, partial(guard.run, self, request, header, call_body)
                )
        except Exception as error:
            error.__traceback__ = _traceback_of_body(error)
            subtasks.explain(error, request)
            raise

    return __call__


def _traceback_of_body(error: Exception) -> TracebackType | None:
    """Return an error's traceback without the guard's own frames, which tell the task's author nothing.

    Celery copies, prints and pickles each frame. When a pool process had to reject many duplicate messages,
    that took half of its CPU time. And a stopped process must fit its LockLost into the pool's pipe, because
    a main process that hangs does not read it.
    """
    whole = trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__", "").startswith(_NOT_THE_BODY):
        trace = trace.tb_next
    return trace if trace is not None or isinstance(error, Ignore | LockLost) else whole


# --- the methods of a task by which a body continues or ends its run ---


def on_replace(self: Task, previous: Method, sig: Any) -> Any:
    """Give the `jobguard` header to the task that replaces this one.

    Celery gives the new task the id of the old one, but not its headers. The new task counts as a retry, so
    that its message is not taken for a second delivery of the old one.
    """
    request = _as_delivered(self, self.request)
    subtasks.note_replacement(request, is_workflow=type(sig) is not Signature)
    if (notes := _guarded(request)) and type(sig) is Signature:
        notes.own_call, notes.queue = True, route_of(self.app, sig.task, sig.options).queue or ""
        sig.set(retries=request.retries + 1)
        if (header := getattr(request, HEADER, None)) is not None:
            set_header(sig, {**header, "own_call": True})
            notes.body.replaced = True
    with header_kept(request.id, lambda: (sig.options.get("headers") or {}).get(HEADER)):
        return previous(self, sig)


def retry(self: Task, previous: Method, /, *args: Any, **kwargs: Any) -> Any:
    """Note when Celery has published a retry."""
    request = _as_delivered(self, self.request)
    try:
        with header_kept(request.id, lambda: (noted(request) or Notes()).retry_header):
            returned = previous(self, *args, **kwargs)
    except Retry as published:
        _note_retry(request, published)
        raise
    # With throw=False, Celery returns the Retry, and the body continues.
    _note_retry(request, returned)
    return returned


def _note_retry(request: Context, retry: Retry) -> None:
    if notes := _guarded(request):
        notes.body.retry_at, notes.body.retry_error = retry_due(retry), retry_error(retry)
        notes.own_call |= not _is_the_same_call(request, retry.sig)
        queue = retry.sig.options.get("queue") if retry.sig else None
        notes.queue = str(getattr(queue, "name", queue) or "")


def _is_the_same_call(request: Context, retry: Any) -> bool:
    if retry is None:
        return True
    # The body gets the request's own lists and dicts, so it may have changed them in place.
    notes = noted(request)
    if notes and notes.call_digest not in (None, digest_of(request.args, request.kwargs)):
        return False
    asked = tuple(request.args or ()), dict(request.kwargs or {})
    try:
        return bool((tuple(retry.args), dict(retry.kwargs)) == asked)
    except Exception:  # noqa: BLE001 - an array's == gives an array
        return False


def signature_from_request(
    self: Task, previous: Method, request: Context | None = None, *args: Any, **options: Any
) -> Any:
    """Keep the `jobguard` header if a retry has headers of its own.

    If the retry has new arguments, the header says so. Beats know only the arguments in the schedule, so they
    must not send this message again.
    """
    signature = previous(self, request, *args, **options)
    asked = _as_delivered(self, self.request if request is None else request)
    header = getattr(asked, HEADER, None)
    if header is not None:
        ours = header if _is_the_same_call(asked, signature) else {**header, "own_call": True}
        set_header(signature, ours)
        notes_of(asked).retry_header = ours
    return signature


def update_state(self: Task, previous: Method, /, *args: Any, **kwargs: Any) -> Any:
    """Note if a body stores FAILURE as its own state. It may then raise Ignore, so that Celery keeps that."""
    request = _as_delivered(self, self.request)
    given = dict(zip(("task_id", "state", "meta"), args, strict=False)) | kwargs
    notes = notes_of(request) if hasattr(request, SUBTASK) else _guarded(request)
    if notes and given.get("task_id") in (None, request.id):
        notes.body.failure = _failure_text(given.get("meta")) if given.get("state") == FAILURE else ""
        if notes.body.failure and hasattr(request, SUBTASK):
            subtasks.watch_for_return()
    return previous(self, *args, **kwargs)


def _failure_text(meta: object) -> str:
    if isinstance(meta, BaseException):
        return error_text(meta)
    return kept_text("the task stored the state FAILURE" + ("" if meta is None else f": {saferepr(meta)}"))


def _as_delivered(task: Task, request: Context) -> Context:
    """Return the request of the delivery in which a body runs, if `request` may be a copy of it."""
    # The guard reads its notes from the original request. Celery makes a copy if a body calls its own task.
    # It also does so for every body in a worker that `celery worker` has not started, as in its test
    # fixtures. With celery-aio-pool, the stack of requests is empty.
    return next((stacked for stacked in task.request_stack.stack if stacked.id == request.id), request)


def _guarded(request: Context) -> Notes | None:
    notes = noted(request)
    return notes if notes and (notes.passed or notes.asked_for_key) else None
