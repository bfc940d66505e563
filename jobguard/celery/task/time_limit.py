"""Find out how long Celery lets a task take."""

from functools import lru_cache

from celery import Celery, Task
from celery.app.task import Context

_SECONDS_MAX = 1e9


def time_limit_s(task: Task, request: Context) -> float | None:
    """Return the hard time limit of a call, or else its soft one. The message overrides the task and app."""
    sent = request.timelimit or (None, None)
    hard = sent[0] or task.time_limit or _setting(task.app, "task_time_limit")
    soft = sent[1] or task.soft_time_limit or _setting(task.app, "task_soft_time_limit")
    limit = hard or soft
    # Celery does not check these values, and a wrong one must not make the claim unreadable.
    return float(limit) if isinstance(limit, int | float) and 0 < limit <= _SECONDS_MAX else None


@lru_cache(maxsize=2)  # Celery's settings are slow to read, and its worker reads these only once, too
def _setting(app: Celery, name: str) -> object:
    return getattr(app.conf, name)
