"""Hold back what Celery does before the body of a scheduled run, until the run is claimed.

Celery stores the state STARTED and calls `before_start` before it calls the task, and so before the claim.
All copies of a message have one task id. So a copy that we drop would overwrite the run's result with
STARTED, and call a `before_start` that no `after_return` follows.

The signal `task_prerun` is not held back, because Celery also sends `task_postrun` for a dropped copy.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import celery
from celery.exceptions import Ignore
from celery.states import STARTED

from jobguard.celery.protocols import Context
from jobguard.celery.task.notes import Notes, notes_of
from jobguard.runs.records.header import HEADER

_MARK = "__jobguard__"


def hold_back(task: Any) -> None:
    """Wrap the task's `before_start` and its result backend, if it uses them. A second call does nothing."""
    if type(task).before_start is not celery.Task.before_start and not hasattr(task.before_start, _MARK):
        task.before_start = _held_hook(task, task.before_start)
    # The backend's class is wrapped, because each thread has a backend of its own.
    if task.track_started and not hasattr((backend := type(task.backend)).store_result, _MARK):
        backend.store_result = _held_state(backend.store_result)


def catch_up(notes: Notes) -> None:
    """Do what was held back, in Celery's order. A second call does nothing."""
    steps, notes.held_back = notes.held_back, ()
    try:
        for step in steps:
            step()
    except Ignore:
        notes.skipped = "the task's before_start raised Ignore"
        raise


def _held_hook(task: Any, hook: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(hook)
    def before_start(*args: Any, **kwargs: Any) -> Any:
        return _now_or_later(task.request, partial(hook, *args, **kwargs))

    setattr(before_start, _MARK, True)
    return before_start


def _held_state(store: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(store)
    def store_result(backend: Any, *args: Any, **kwargs: Any) -> Any:
        request, step = kwargs.get("request"), partial(store, backend, *args, **kwargs)
        return _now_or_later(request, step) if request and args[2:3] == (STARTED,) else step()

    setattr(store_result, _MARK, True)
    return store_result


def _now_or_later(request: Context, step: Callable[[], Any]) -> Any:
    is_scheduled = getattr(request, HEADER, None) is not None
    if not is_scheduled or request.called_directly or request.is_eager or notes_of(request).passed:
        return step()
    notes_of(request).held_back += (step,)
    return None
