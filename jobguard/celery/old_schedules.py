"""Read the schedules that django-celery-beat and redbeat keep, for `jobguard schedules import`.

Both packages are the project's own dependencies, so they are loaded only when that command asks for them.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256
from importlib import import_module
from socket import gethostname
from typing import Any

import msgspec
from celery import Celery
from celery import schedules as celery_schedules
from celery.utils.time import maybe_make_aware
from kombu.utils import json as kombu_json

from jobguard.celery.beat.schedule.schedule_times import named_zone, times_said
from jobguard.celery.scheduler_tables import RedbeatKeys, django_rows
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.hosts.command_watchdog import processes
from jobguard.jobs.policy import Policy
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import At, Cron, Every, Times, cron
from jobguard.observe.facts.beats import OtherBeat, other_beats
from jobguard.observe.wording import named
from jobguard.operate.definition import Definition
from jobguard.operate.import_schedules import OldSchedule
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule

_ANCHOR = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
IN_BEAT_SCHEDULE = "the new beats have it from beat_schedule"
IN_CODE = "only code knows its times: put it into beat_schedule"


def old_schedules(app: Celery, scheduler: str) -> list[OldSchedule]:
    """Return all jobs of another scheduler, by name. Raises ConfigurationError if they cannot be read."""
    # Load the app as a starting beat does. Many apps add their entries to beat_schedule only when they are
    # finalized.
    app.loader.import_default_modules()
    app.finalize()
    # Celery's clean-up entry is left out, because the new beats have their own.
    schedules = [old for old in _READERS[scheduler](app) if old.job != CLEAN_UP]
    ours = {name: OldSchedule(job=name, problem=IN_BEAT_SCHEDULE) for name in app.conf.beat_schedule}
    return sorted((ours.get(old.job, old) for old in schedules), key=lambda old: old.job)


def old_beat(app: Celery, client: Client, scheduler: str, schedules: Iterable[OldSchedule]) -> str:
    """Say which beat of the old scheduler may still run; empty if there is no sign of one."""
    if scheduler == "redbeat":
        key = RedbeatKeys(app).held_lock()
        return key and f"a redbeat scheduler holds {key}"
    now = datetime.now(UTC)
    sent = [
        StoredSchedule(
            job=old.job,
            task=old.definition.task,
            text="",
            fingerprint=old.definition.times().fingerprint,
            since=now,
            args=old.definition.args,
            kwargs=old.definition.kwargs,
            portable=True,
        )
        for old in schedules
        if old.definition
    ]
    beats = [beat for beat in other_beats(client, schedules=sent) if not _has_ended(beat)]
    return ", ".join(f"{beat.where} sent {named(beat.jobs)} at {beat.last_at:%H:%M:%S} UTC" for beat in beats)


def _has_ended(beat: OtherBeat) -> bool:
    return beat.host == gethostname() and all(process.pid != beat.pid for process in processes())


# --- django-celery-beat ---


def _django(app: Celery) -> Iterator[OldSchedule]:
    try:
        rows = list(django_rows())
    except Exception as error:
        raise ConfigurationError(f"the tables of django-celery-beat cannot be read: {error}") from error
    return (_read_one(row.name, partial(_row, app, row)) for row in rows)


def _row(app: Celery, row: Any) -> OldSchedule:
    # Without USE_TZ the fields have no zone, and django-celery-beat reads them as UTC.
    last, start, end = (
        moment and maybe_make_aware(moment)
        for moment in (row.last_run_at or row.date_changed, row.start_time, row.expires)
    )
    times = _times_of_row(app, row)
    # An interval's first run is at `start`, and no run is before it.
    if start and not isinstance(times, At):
        last = max(last, start - (times.period if isinstance(times, Every) else _SECOND))
    headers = _json_field(row, "headers", dict)
    options = _options_of_row(row, headers, end)
    message = _message(
        app, row.task, _json_field(row, "args", list), _json_field(row, "kwargs", dict), options
    )

    now = datetime.now(UTC)
    until = end if end and end > now else None
    paused, paused_until = _pause_of_row(row, start, end, now)

    # django-celery-results stores this header with each result.
    sent = message | {"options": message["options"] | {"headers": headers | {"periodic_task_name": row.name}}}
    return OldSchedule(
        job=row.name,
        definition=Definition(**sent, **_when(times, last, row.one_off), until=until),
        digest=_digest(times, message, once=row.one_off, enabled=row.enabled),
        last_run_at=last if last <= now and not paused else None,
        paused=paused,
        paused_until=paused_until,
    )


def _options_of_row(row: Any, headers: dict[str, Any], end: datetime | None) -> dict[str, Any]:
    """Return the options that a row sets for its messages."""
    options = {name: getattr(row, name) for name in ("queue", "exchange", "routing_key", "priority")}
    options |= {"headers": headers, "expires": end.isoformat() if end else row.expire_seconds}
    return {name: value for name, value in options.items() if value not in (None, "", {})}


def _pause_of_row(
    row: Any, start: datetime | None, end: datetime | None, now: datetime
) -> tuple[str, datetime | None]:
    """Return why a row is not due at present, and until when. The reason is empty if it may run."""
    # A one-off row that has run counts as disabled, even if its beat has yet to disable it.
    if not row.enabled or (row.one_off and row.total_run_count):
        return "it was disabled in django-celery-beat", None
    if end and end <= now:
        return "it has expired", None
    if start and start > now:
        return "it starts later", start.replace(microsecond=0)
    return "", None


def _times_of_row(app: Celery, row: Any) -> Times:
    if not (row.interval or row.crontab or row.solar or row.clocked):
        raise ConfigurationError("it has no schedule")
    schedule = row.schedule
    schedule.app = app
    if hasattr(schedule, "clocked_time"):
        return At(schedule.clocked_time)
    if isinstance(schedule, celery_schedules.crontab):
        # Its zone is the row's or, with DJANGO_CELERY_BEAT_TZ_AWARE = False, the app's.
        fields = row.crontab
        plain = celery_schedules.crontab(
            fields.minute, fields.hour, fields.day_of_week, fields.day_of_month, fields.month_of_year, app=app
        )
        return times_said(row.name, plain, Policy(zone=named_zone(schedule.tz)))
    return times_said(row.name, schedule, Policy())


def _json_field[Json: (list[Any], dict[str, Any])](row: Any, name: str, kind: type[Json]) -> Json:
    try:
        value = kombu_json.loads(getattr(row, name) or "null") or kind()  # type: ignore[no-untyped-call]
    except ValueError as error:
        raise ConfigurationError(f"its field {name} is not JSON: {error}") from None
    if not isinstance(value, kind):
        raise ConfigurationError(f"its field {name} is not a JSON {'list' if kind is list else 'object'}")
    return value


# --- redbeat ---


def _redbeat(app: Celery) -> Iterator[OldSchedule]:
    try:
        keys = RedbeatKeys(app).by_name()
    except Exception as error:
        raise ConfigurationError(f"the keys of redbeat cannot be read: {error}") from error
    return (_read_one(name, partial(_entry, app, key)) for name, key in keys.items())


def _entry(app: Celery, key: str) -> OldSchedule:
    try:
        entry = import_module("redbeat.schedulers").RedBeatSchedulerEntry.from_key(key, app=app)
    except KeyError as error:
        if error.args != (key,):
            raise
        raise ConfigurationError("its key has no definition") from None
    times = times_said(entry.name, entry.schedule, Policy())
    last = entry.last_run_at
    message = _message(app, entry.task, list(entry.args or ()), dict(entry.kwargs or {}), entry.options or {})
    return OldSchedule(
        job=entry.name,
        definition=Definition(**message, **_when(times, last, once=False)),
        digest=_digest(times, message, once=False, enabled=entry.enabled),
        last_run_at=last if last and last <= datetime.now(UTC) and entry.enabled else None,
        paused="" if entry.enabled else "it was disabled in redbeat",
    )


# --- both ---

_READERS: Mapping[str, Callable[[Celery], Iterator[OldSchedule]]] = {
    "django-celery-beat": _django,
    "redbeat": _redbeat,
}
SCHEDULERS = tuple(_READERS)


def _read_one(job: str, read: Callable[[], OldSchedule]) -> OldSchedule:
    """Read one row or key. Whatever is wrong with it becomes its problem, and affects no other."""
    try:
        return read()
    except ConfigurationError as error:
        return OldSchedule(job=job, problem=str(error))
    except Exception as error:  # noqa: BLE001 - the other scheduler's code may raise anything for odd data
        return OldSchedule(job=job, problem=f"it cannot be read: {type(error).__name__}: {error}")


def _message(
    app: Celery, task: str, args: list[Any], kwargs: dict[str, Any], options: dict[str, Any]
) -> dict[str, Any]:
    """Return the parts of a Definition that say what is sent, as plain JSON.

    Celery's JSON serializer writes a datetime, a UUID or a Decimal as an object that names its type. That
    object is stored and sent as it is, so the worker decodes the original value.
    """
    stored_args, stored_kwargs = stored = json.loads(json.dumps([args, kwargs], cls=kombu_json.JSONEncoder))
    serializer = options.get("serializer") or getattr(
        app.tasks.get(task), "serializer", app.conf.task_serializer
    )
    if serializer != "json" and stored != [args, kwargs]:
        raise ConfigurationError(
            f"its arguments are not plain JSON, and it is sent as {serializer}: put it into beat_schedule"
        )
    return {
        "task": task,
        "args": stored_args,
        "kwargs": stored_kwargs,
        "options": msgspec.to_builtins(options),
    }


def _digest(times: Times, message: dict[str, Any], *, once: bool, enabled: bool) -> str:
    """Return a hash that changes when the job is edited at its source. It is stored: keep its form."""
    return sha256(repr((times.fingerprint, message, once, enabled)).encode()).hexdigest()[:16]


def _when(times: Times, last_run_at: datetime | None, once: bool) -> dict[str, Any]:
    """Return the parts of a Definition that say when the job is due."""
    if isinstance(times, Every) and last_run_at:
        # These schedulers count a period from the last run.
        times = replace(times, offset=(last_run_at - _ANCHOR) % times.period // _SECOND * _SECOND)
    if once and isinstance(times, Every | Cron):
        return {"at": next(times.after(last_run_at or datetime.now(UTC)))}
    match times:
        case At():
            return {"at": times.moment}
        case Every():
            return {
                "every_seconds": times.period.total_seconds(),
                "offset_seconds": times.offset.total_seconds(),
            }
        case Cron():
            return {"cron": _fields(times), "zone": zone_name(times.zone)}
    raise ConfigurationError(IN_CODE)


def _fields(times: Cron) -> str:
    """Return the fields of a crontab as they were written, if the words mean the same in a cron."""
    try:
        if cron(times.spelled, zone_name(times.zone)).fingerprint == times.fingerprint:
            return times.spelled
    except ValueError:
        pass
    return " ".join(times.fields)
