"""Warn of entries in `beat_schedule` that Celery accepts, but that do not do what their authors meant.

`crontab(hour=3)` runs 60 times, because `minute` defaults to every minute. A warning that may be wrong is
left out: the beat plans these entries like any others, so nothing depends on this check.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from inspect import Parameter, getattr_static, signature
from typing import Any

from celery import Celery, Task
from celery.schedules import crontab

from jobguard.celery import compat
from jobguard.doctor.findings import Finding, warned

_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
_SIZES = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}
_STEPPED = re.compile(r"[^,/]+/(\d+)")
# Any other scheduler of the project's own may add arguments to its messages.
_SEND_ARGUMENTS_AS_WRITTEN = ("django_celery_beat.", "redbeat.")


def schedule_mistakes(app: Celery, kept_scheduler: str) -> Iterator[Finding]:
    """Check the app's entries. Malformed ones are left to the check of the schedule."""
    entries = app.conf.beat_schedule
    knows_arguments = not kept_scheduler or kept_scheduler.startswith(_SEND_ARGUMENTS_AS_WRITTEN)
    for job, entry in entries.items() if isinstance(entries, Mapping) else ():
        fields = entry if isinstance(entry, Mapping) else getattr(entry, "__dict__", {})
        schedule = fields.get("schedule")
        # A subclass with its own `is_due` may read the fields in another way.
        is_crontab = getattr(type(schedule), "is_due", None) is crontab.is_due
        if is_crontab and (finding := _step_too_long(job, schedule) or _every_minute(job, schedule)):
            yield finding
        if knows_arguments and (finding := _wrong_arguments(app, job, fields)):
            yield finding


# --- crontabs ---


def _as_written(schedule: Any) -> dict[str, Any]:
    return dict(zip(_FIELDS, compat.crontab_as_written(schedule), strict=True))


def _runs(schedule: Any) -> str:
    """Say how often a crontab is due, as in "60 times a day"."""
    count = len(schedule.minute) * len(schedule.hour)
    is_daily = all(len(getattr(schedule, field)) == _SIZES[field] for field in _FIELDS[2:])
    return f"{'once' if count == 1 else f'{count:,} times'} {'a day' if is_daily else 'on each of its days'}"


def _step_too_long(job: str, schedule: Any) -> Finding | None:
    written = _as_written(schedule)
    for field, period in (("minute", "hour"), ("hour", "day")):
        stepped = _STEPPED.fullmatch(str(written[field]).strip())
        if stepped and (step := int(stepped[1])) > _SIZES[field]:
            return warned(
                "crontab",
                f"{job} runs {_runs(schedule)}, not every {step} {field}s: the step of "
                f"{field}={written[field]!r} starts again each {period}",
                f"write timedelta({field}s={step}) in place of the crontab",
            )
    return None


def _every_minute(job: str, schedule: Any) -> Finding | None:
    written = _as_written(schedule)
    restricted = [field for field in _FIELDS if len(getattr(schedule, field)) < _SIZES[field]]
    if written["minute"] != "*" or not restricted or _has_ranges_of_hours(schedule):
        return None
    given = {field: written[field] for field in restricted}
    once = {"minute": 0, "hour": 0, **given}
    return warned(
        "crontab",
        f"{job} runs {_runs(schedule)}, because {_spelled(given)} means every minute of those "
        f"{'hours' if 'hour' in given else 'days'}",
        f"write {_spelled(once)}. If you do mean every minute, write minute='0-59'",
    )


def _has_ranges_of_hours(schedule: Any) -> bool:
    """Whether the hours are such as 9-17 or 22-23,0-5. A job that polls within them is due every minute."""
    hours = schedule.hour
    has_neighbours = all({(hour - 1) % 24, (hour + 1) % 24} & hours for hour in hours)
    return has_neighbours and not str(_as_written(schedule)["hour"]).startswith("*")


def _spelled(fields: Mapping[str, Any]) -> str:
    return f"crontab({', '.join(f'{name}={value!r}' for name, value in fields.items())})"


# --- arguments ---


def _wrong_arguments(app: Celery, job: str, entry: Mapping[str, Any]) -> Finding | None:
    """Apply the check that Celery makes before it sends a task. A decorator's `*args` passes that."""
    name = entry.get("task")
    check = _check_of(app.tasks.get(name)) if isinstance(name, str) else None
    args = entry.get("args") or ()
    kwargs = entry.get("kwargs") or {}
    # A generator of arguments can be read only once.
    if check is None or not (isinstance(args, Sequence) and isinstance(kwargs, Mapping)):
        return None
    try:
        check(*args, **kwargs)
    except TypeError as error:
        return warned(
            "arguments",
            f"every run of {job} fails, because {name} cannot take its arguments: {error}",
            _arguments_to_write(check),
        )
    return None


def _check_of(task: Task | None) -> Callable[..., Any] | None:
    """Return Celery's check, unless the task's own `apply_async` may change the arguments before it."""
    if getattr_static(task, "apply_async", None) is not getattr_static(Task, "apply_async"):
        return None
    return compat.argument_check(task)


def _arguments_to_write(check: Callable[..., Any]) -> str:
    """Name the task's parameters. Their defaults are left out, because they may be secret."""
    parameters = signature(check).parameters.values()
    named = [
        parameter
        for parameter in parameters
        if parameter.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    ]
    needed = [f"{parameter.name!r}: …" for parameter in named if parameter.default is Parameter.empty]
    optional = [parameter.name for parameter in named if parameter.default is not Parameter.empty]
    fix = f"write 'kwargs': {{{', '.join(needed)}}} in the entry, and no 'args'"
    return f"{fix}. The task also takes {', '.join(optional)}" if optional else fix
