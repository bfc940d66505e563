"""Read the schedules that django-celery-beat and redbeat keep, for `jobguard schedules import`.

Both packages are the project's own. Nothing here is loaded before somebody asks.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from socket import gethostname
from typing import Any

from celery import Celery
from celery import schedules as celery_schedules
from celery.utils.time import maybe_make_aware

from jobguard.celery.beat.check_namespace import CLEAN_UP
from jobguard.celery.beat.entries import times_said
from jobguard.client import Client
from jobguard.doctor import named
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import Policy
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import At, Cron, Every, Times, cron
from jobguard.observe.facts.other_beats import OtherBeat, other_beats
from jobguard.operate.definition import Definition
from jobguard.operate.import_schedules import OldSchedule
from jobguard.runs.records.schedule import StoredSchedule

_ANCHOR = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
IN_BEAT_SCHEDULE = "the new beats have it from beat_schedule"
IN_CODE = "only code knows its times: put it into beat_schedule"


def old_schedules(app: Celery, scheduler: str) -> list[OldSchedule]:
    """Return all jobs of another scheduler, by name. Raises ConfigurationError if they cannot be read."""
    found = [each for each in _READERS[scheduler](app) if each.job != CLEAN_UP]  # the beats have their own
    ours = {name: OldSchedule(job=name, problem=IN_BEAT_SCHEDULE) for name in app.conf.beat_schedule}
    return sorted((ours.get(each.job, each) for each in found), key=lambda each: each.job)


def old_beat(app: Celery, client: Client, scheduler: str, found: Iterable[OldSchedule]) -> str:
    """Say which beat of the old scheduler may still run; empty if there is no sign of one."""
    if scheduler == "redbeat":
        key = app.redbeat_conf.lock_key
        held = key and import_module("redbeat.schedulers").get_redis(app).exists(key)
        return f"a redbeat scheduler holds {key}" if held else ""
    now = datetime.now(UTC)
    sent = [
        StoredSchedule(
            job=each.job,
            task=each.definition.task,
            text="",
            fingerprint=each.definition.times().fingerprint,
            since=now,
            args=each.definition.args,
            kwargs=each.definition.kwargs,
            portable=True,
        )
        for each in found
        if each.definition
    ]
    beats = [each for each in other_beats(client, schedules=sent) if not _has_ended(each)]
    return ", ".join(f"{each.where} sent {named(each.jobs)} at {each.last_at:%H:%M:%S} UTC" for each in beats)


def _has_ended(beat: OtherBeat) -> bool:
    return beat.host == gethostname() and not Path(f"/proc/{beat.pid}").exists()


def _django(app: Celery) -> Iterator[OldSchedule]:
    app.loader.import_default_modules()
    try:
        apps = import_module("django.apps").apps
        rows = list(apps.get_model("django_celery_beat", "PeriodicTask")._default_manager.all())
    except Exception as error:
        raise ConfigurationError(f"the tables of django-celery-beat cannot be read: {error}") from error
    now = datetime.now(UTC)
    for row in rows:
        for name in ("last_run_at", "date_changed", "start_time", "expires"):
            if moment := getattr(row, name):  # without USE_TZ, all are in UTC
                setattr(row, name, maybe_make_aware(moment))
        last, start = row.last_run_at or row.date_changed, row.start_time
        if start and row.interval:  # its first run is at `start`
            last = max(last, start - row.schedule.run_every)
        options = {name: getattr(row, name) for name in ("queue", "exchange", "routing_key", "priority")}
        expires = row.expires or row.expire_seconds
        options |= {
            "headers": json.loads(row.headers or "{}"),
            "expires": expires.isoformat() if isinstance(expires, datetime) else expires,
        }
        paused, until = "", None
        if not row.enabled or (row.one_off and row.total_run_count):  # its beat had yet to disable it
            paused = "it was disabled in django-celery-beat"
        elif row.expires and row.expires <= now:
            paused = "it has expired"
        elif start and start > now:
            paused, until = "it starts later", start.replace(microsecond=0)
        yield _old(
            row.name,
            partial(_times_of_row, app, row),
            {
                "task": row.task,
                "args": json.loads(row.args or "[]"),
                "kwargs": json.loads(row.kwargs or "{}"),
                "options": {name: value for name, value in options.items() if value not in (None, "", {})},
            },
            last,
            enabled=row.enabled,
            once=row.one_off,
            paused=paused,
            until=until,
        )


def _times_of_row(app: Celery, row: Any) -> Times:
    if row.clocked:
        return At(maybe_make_aware(row.clocked.clocked_time))
    if row.crontab:
        said = row.crontab
        schedule = celery_schedules.crontab(
            said.minute, said.hour, said.day_of_week, said.day_of_month, said.month_of_year, app=app
        )
        return times_said(row.name, schedule, Policy(zone=said.timezone))
    return times_said(row.name, row.schedule, Policy())


def _redbeat(app: Celery) -> Iterator[OldSchedule]:
    try:
        redbeat = import_module("redbeat.schedulers")
        redbeat.ensure_conf(app)
        prefix = app.redbeat_conf.key_prefix
        own = {f"{prefix}{name}" for name in (":schedule", ":statics", ":lock")}
        keys = [key for key in redbeat.get_redis(app).scan_iter(f"{prefix}*") if key not in own]
        entries = [redbeat.RedBeatSchedulerEntry.from_key(key, app=app) for key in keys]
    except Exception as error:
        raise ConfigurationError(f"the keys of redbeat cannot be read: {error}") from error
    for entry in entries:
        yield _old(
            entry.name,
            partial(times_said, entry.name, entry.schedule, Policy()),
            {
                "task": entry.task,
                "args": list(entry.args or ()),
                "kwargs": dict(entry.kwargs or {}),
                "options": dict(entry.options or {}),
            },
            entry.last_run_at,
            enabled=entry.enabled,
            paused="" if entry.enabled else "it was disabled in redbeat",
        )


_READERS: Mapping[str, Callable[[Celery], Iterator[OldSchedule]]] = {
    "django-celery-beat": _django,
    "redbeat": _redbeat,
}
SCHEDULERS = tuple(_READERS)


def _old(
    job: str,
    times: Callable[[], Times],
    message: dict[str, Any],
    last_run_at: datetime | None,
    *,
    enabled: bool,
    once: bool = False,
    paused: str = "",
    until: datetime | None = None,
) -> OldSchedule:
    said, definition, problem = "", None, ""
    try:
        found = times()
        said, definition = found.fingerprint, Definition(**message, **_when(found, last_run_at, once))
    except ConfigurationError as error:
        problem = str(error)
    owes = last_run_at is not None and last_run_at <= datetime.now(UTC) and not paused
    return OldSchedule(
        job=job,
        definition=definition,
        problem=problem,
        digest=sha256(repr((said, message, once, enabled)).encode()).hexdigest()[:16],
        last_run_at=last_run_at if owes else None,
        paused=paused,
        paused_until=until,
    )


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
