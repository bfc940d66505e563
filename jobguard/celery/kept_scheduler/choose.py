"""Choose what `jobguard_enabled` does with the scheduler that `-S` or `beat_scheduler` names.

    jobguard's own                        it runs as it is
    Celery's default, and redbeat         jobguard's takes its place, and plans `beat_schedule`
    any other                             it is kept as the source of the schedule, if it can be served

The choice is made before Celery creates the scheduler. So a scheduler that is replaced opens no file and
takes no lock.
"""

import inspect
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import celery.beat
from celery.utils.imports import load_extension_class_names, symbol_by_name

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, name_of
from jobguard.celery.kept_scheduler.django_rows import DjangoRows, has_django_rows, with_all_rows
from jobguard.celery.kept_scheduler.kept_jobs import KeptJobs
from jobguard.celery.kept_scheduler.main_thread import MainThread
from jobguard.errors import ConfigurationError

_REPLACED = (
    "celery.beat.Scheduler",
    "celery.beat.PersistentScheduler",
    "redbeat.schedulers.RedBeatScheduler",
)
_CELERYS_LOOP = {"tick", "populate_heap"}


def scheduler_class(named: Any) -> Any:
    """Return the class that a value of `-S` or `beat_scheduler` stands for."""
    return symbol_by_name(named, aliases=dict(load_extension_class_names("celery.beat_schedulers")))


def is_kept(kind: Any) -> bool:
    """Return whether a scheduler stays the source of the schedule. Raises ConfigurationError if it cannot."""
    if not isinstance(kind, type) or not issubclass(kind, celery.beat.Scheduler):
        raise _cannot_serve(kind, "it is not a subclass of celery.beat.Scheduler")
    if issubclass(kind, Scheduler) or name_of(kind) in _REPLACED:
        return False
    for base in kind.__mro__[: kind.__mro__.index(celery.beat.Scheduler)]:
        # jobguard calls `tick` with an empty heap, so that it sends nothing. That stops only a tick that
        # calls Celery's, or is a copy of it.
        tick = getattr(inspect.unwrap(vars(base).get("tick", dict)), "__code__", None)
        if tick is not None and _CELERYS_LOOP.isdisjoint(tick.co_names):
            raise _cannot_serve(kind, f"{base.__qualname__}.tick sends jobs without Celery's own tick")
    return True


def _cannot_serve(kind: Any, why: str) -> ConfigurationError:
    return ConfigurationError(
        f"the scheduler {name_of(kind)} is not supported, because {why}: use another one, or run a single "
        "beat with JOBGUARD_ENABLED=0"
    )


def guarded_scheduler(service: celery.beat.Service, create: Callable[[], Any], *, lazy: bool) -> Any:
    """Choose the service's `scheduler_cls`, and return the scheduler that `create` makes of it."""
    kind = scheduler_class(service.scheduler_cls)
    if not is_kept(kind):
        service.scheduler_cls = kind if issubclass(kind, Scheduler) else Scheduler
        return create()
    # A lazy scheduler only prints the banner.
    if lazy:
        return create()
    service.scheduler_cls, started_at = with_all_rows(kind), datetime.now(UTC)
    scheduler = create()
    main = MainThread(DjangoRows(scheduler) if has_django_rows(kind) else AnyScheduler(scheduler, started_at))
    ours = Scheduler(service.app, job_source=KeptJobs(main), schedule_filename=service.schedule_filename)
    main.take_charge(ours)
    return scheduler
