"""Find out how long Celery lets a task take."""

from functools import lru_cache

from celery import Celery, Task
from celery.app.task import Context

_SECONDS_MAX = 1e9


def time_limit_s(task: Task, request: Context) -> float | None:
    """Return the hard time limit of a call, or else its soft one. The message overrides the task and app."""
    hard, soft = _limits(task, request)
    return _seconds(hard or soft)


def own_time_limit_s(task: Task, request: Context) -> float:
    """Return the limit that a person has chosen for this task or entry, or 0.

    Newer Celery copies the app's limits into each task and message. So only a value that differs counts.
    """
    limits = zip(_limits(task, request), ("task_time_limit", "task_soft_time_limit"), strict=True)
    return (
        _seconds(next((limit for limit, name in limits if limit and limit != _setting(task.app, name)), 0))
        or 0.0
    )


def _limits(task: Task, request: Context) -> tuple[object, object]:
    sent = request.timelimit or (None, None)
    hard = sent[0] or task.time_limit or _setting(task.app, "task_time_limit")
    return hard, sent[1] or task.soft_time_limit or _setting(task.app, "task_soft_time_limit")


def _seconds(limit: object) -> float | None:
    # Celery does not check these values, and a wrong one must not make the claim unreadable.
    return float(limit) if isinstance(limit, int | float) and 0 < limit <= _SECONDS_MAX else None


# Celery's settings are slow to read. Celery's worker also reads these two only once.
@lru_cache(maxsize=2)
def _setting(app: Celery, name: str) -> object:
    return getattr(app.conf, name)
