"""Hold back what Celery does before a body, until its run is claimed.

Celery sends `task_prerun`, stores the state STARTED and calls `before_start` before it calls the task, and so
before the claim. All copies of a message have one task id. So a copy that we drop would overwrite the run's
result with STARTED, and the application's own record of the task, too.

Invariant: a delivery sends both `task_prerun` and `task_postrun`, or neither.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import celery
from celery.exceptions import Ignore, Reject
from celery.states import STARTED

from jobguard.celery import compat
from jobguard.celery.compat import Context
from jobguard.celery.task.messages.delivery import Dropped, HeldBack, Notes, noted, notes_of
from jobguard.runs.records.header import HEADER

_MARK = "__jobguard__"


def hold_back(task: Any) -> None:
    """Wrap the signals, the task's `before_start` and its result backend. A second call does nothing."""
    compat.wrap_run_signals(_held_prerun, _paired_postrun)
    if type(task).before_start is not celery.Task.before_start and not hasattr(task.before_start, _MARK):
        task.before_start = _held_hook(task, task.before_start)
    # The backend's class is wrapped, because each thread has a backend of its own.
    if task.track_started and not hasattr((backend := type(task.backend)).store_result, _MARK):
        backend.store_result = _held_state(backend.store_result)


def catch_up(notes: Notes) -> bool:
    """Do what was held back, in Celery's order, and return whether there was anything."""
    held = notes.held_back
    notes.held_back = HeldBack(began=True)
    steps = (held.prerun, *held.steps) if held.prerun else held.steps
    try:
        for step in steps:
            step()
    except Ignore:
        notes.body.skipped = "the task's before_start raised Ignore"
        raise
    return bool(steps)


def with_paired_hooks(notes: Notes, run: Callable[[], Any]) -> Any:
    """Call `run`. If it returns or fails without calling the body, still run the hooks that were held back.

    Celery calls `after_return` in that case, and the application expects the earlier hooks before it.
    """
    try:
        result = run()
    except Ignore, Reject:
        raise
    except Exception:
        catch_up(notes)
        raise
    catch_up(notes)
    return result


def _held_prerun(send: Callable[..., Any], *, task: Any, **named: Any) -> None:
    if _is_unclaimed(task.request):
        notes_of(task.request).held_back.prerun = partial(send, task=task, **named)
    else:
        send(task=task, **named)


def _paired_postrun(send: Callable[..., Any], *, task: Any, **named: Any) -> None:
    notes = noted(task.request)
    error = named["retval"]
    if notes and notes.passed and not notes.held_back.began:
        if isinstance(error, Dropped):
            # The traceback refers to the frame of Celery's tracer, which refers to the error. Python would
            # collect such cycles only after hundreds of them, and each holds 200 kB.
            error.__traceback__ = error.__context__ = error.__cause__ = None
        return
    # A library has called the body and bypassed the guard, so the signal is still held back.
    if notes and notes.held_back.prerun:
        notes.held_back.prerun()
    send(task=task, **named)


def _held_hook(task: Any, hook: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(hook)
    def before_start(*args: Any, **kwargs: Any) -> Any:
        return _now_or_later(task.request, partial(hook, *args, **kwargs))

    setattr(before_start, _MARK, True)
    return before_start


def _held_state(store: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(store)
    def store_result(backend: Any, *args: Any, **kwargs: Any) -> Any:
        request = kwargs.get("request")
        step = partial(store, backend, *args, **kwargs)
        return _now_or_later(request, step) if request and args[2:3] == (STARTED,) else step()

    setattr(store_result, _MARK, True)
    return store_result


def _now_or_later(request: Context, step: Callable[[], Any]) -> Any:
    if not _is_unclaimed(request):
        return step()
    notes_of(request).held_back.steps += (step,)
    return None


def _is_unclaimed(request: Context) -> bool:
    is_scheduled = getattr(request, HEADER, None) is not None
    return is_scheduled and not (request.called_directly or request.is_eager or notes_of(request).passed)
