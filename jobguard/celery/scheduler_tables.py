"""Read other schedulers' entries straight from their tables, and compare them with jobguard's jobs.

django-celery-beat, sqlalchemy-celery-beat and redbeat are the project's own packages, so nothing here imports
one before it is needed. Their databases raise errors of their own, which the callers handle.
"""

import json
import sys
from collections.abc import Container, Iterator, Mapping
from datetime import UTC, datetime
from importlib import import_module
from typing import Any, NamedTuple

import msgspec
from celery import Celery
from celery.beat import PersistentScheduler, Scheduler

from jobguard.runs.records.schedule import CLEAN_UP

_NEVER = datetime(1970, 1, 1, tzinfo=UTC)
_REPLACE_META = """
if redis.call('hget', KEYS[1], 'definition') and (redis.call('hget', KEYS[1], 'meta') or '') == ARGV[1] then
    redis.call('hset', KEYS[1], 'meta', ARGV[2], 'jobguard', ARGV[2])
end
"""
"""Replace the `meta` of a redbeat entry, unless it was changed or deleted since it was read.

redbeat ignores our copy in the field `jobguard`. While both are equal, the last run is ours.
"""


class PeriodicTaskRow(NamedTuple):
    name: str
    task: str
    last_run_at: datetime | None


class SharedEntries(NamedTuple):
    """The entries of another scheduler. jobguard also sends those in `twice`, and not those in `alone`."""

    twice: list[str]
    alone: list[str]


def shared_entries(entries: Mapping[str, str], ours: Mapping[str, str]) -> SharedEntries:
    """Find out which `entries` are among `ours` with the same name and task. Both map names to tasks."""
    names = entries.keys() - {CLEAN_UP}
    twice = {name for name in names if ours.get(name) == entries[name]}
    return SharedEntries(sorted(twice), sorted(names - twice))


def entries_of(scheduler: Any) -> tuple[dict[str, str], bool]:
    """Return the task of each entry, by name, and whether it is certain that the scheduler hides no other."""
    kind = type(scheduler)
    if any(base.__module__.startswith("django_celery_beat.") for base in kind.__mro__):
        # The `schedule` of django-celery-beat leaves out entries that are not due within hours.
        return {row.name: row.task for row in enabled_django_rows(scheduler.Model)}, True
    is_celerys = getattr(kind, "schedule", None) in (Scheduler.schedule, PersistentScheduler.schedule)
    entries = scheduler.schedule if is_celerys else scheduler.app.conf.beat_schedule
    tasks = {
        name: entry["task"] if isinstance(entry, Mapping) else entry.task for name, entry in entries.items()
    }
    return tasks, is_celerys


def close_django_connections(*, keep_young: bool = False) -> None:
    """Close this thread's connections, if Django is in use. `keep_young` obeys `CONN_MAX_AGE`."""
    if database := _django_database():
        close = database.close_old_connections if keep_young else database.connections.close_all
        close()


def close_broken_django_connections() -> None:
    """Close this thread's connections if the database has closed them, as it does at a restart."""
    if database := _django_database():
        for connection in database.connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()


def _django_database() -> Any:
    """Return Django's database module if Django is in use, or else None."""
    database = sys.modules.get("django.db")
    return database if database and sys.modules["django.conf"].settings.configured else None


def has_django_table() -> bool:
    django = sys.modules.get("django.apps")
    return bool(django and django.apps.ready and django.apps.is_installed("django_celery_beat"))


def django_rows(model: Any = None) -> Any:
    """Return a query for all rows of django-celery-beat's table, or of a `model` that is built on it."""
    model = model or import_module("django.apps").apps.get_model("django_celery_beat", "PeriodicTask")
    return model._default_manager.all()


def enabled_django_rows(model: Any = None) -> list[PeriodicTaskRow]:
    columns = django_rows(model).filter(enabled=True).values_list("name", "task", "last_run_at")
    return [PeriodicTaskRow(*row) for row in columns]


def disabled_sqlalchemy_rows(scheduler: Any) -> list[str]:
    """Return the names of the disabled rows of sqlalchemy-celery-beat; none for any other scheduler."""
    library = sys.modules.get("sqlalchemy_celery_beat.schedulers")
    if library is None or not isinstance(scheduler, library.DatabaseScheduler):
        return []
    with scheduler.Session() as session:
        # One-off rows are left out, because disabled ones pile up.
        rows = session.query(scheduler.Model.name).filter_by(enabled=False, one_off=False)
        return [name for (name,) in rows]


def has_redbeat() -> bool:
    return "redbeat" in sys.modules


class RedbeatKeys:
    """The keys of redbeat in its Redis."""

    def __init__(self, app: Celery) -> None:
        redbeat = import_module("redbeat.schedulers")
        self._conf = redbeat.ensure_conf(app)
        self._redis = redbeat.get_redis(app)
        self._coding = import_module("redbeat.decoder")
        self._zone = app.timezone

    def by_name(self) -> dict[str, str]:
        """Return the key of each entry that is in redbeat's schedule. It sends no other."""
        keys = self._redis.zrange(self._conf.schedule_key, 0, -1)
        return {key.removeprefix(self._conf.key_prefix): key for key in keys}

    def enabled(self, but: Container[str]) -> Iterator[str]:
        """Yield the names of the other enabled entries, unless redbeat has copied them from the code."""
        from_code = self._redis.smembers(self._conf.statics_key)
        for name, key in self.by_name().items():
            definition = name not in but and name not in from_code and self._redis.hget(key, "definition")
            if definition and msgspec.json.decode(definition).get("enabled", True):
                yield name

    def held_lock(self) -> str:
        """Return the key of redbeat's lock if a beat holds it, or else an empty string."""
        key = self._conf.lock_key
        return str(key) if key and self._redis.exists(key) else ""

    def last_run(self, name: str) -> datetime:
        """Return when an entry has last run; long ago if it never has."""
        meta = self._redis.hget(self._conf.key_prefix + name, "meta")
        return self._decoded(meta).get("last_run_at") or _NEVER

    def is_last_run_ours(self, name: str) -> bool:
        meta, ours = self._redis.hmget(self._conf.key_prefix + name, ["meta", "jobguard"])
        return bool(ours and ours == meta)

    def note_run(self, name: str, task: str, planned: datetime) -> None:
        """Advance the last run of the entry with this name, unless it is another job."""
        key = self._conf.key_prefix + name
        definition, stored = self._redis.hmget(key, ["definition", "meta"])
        meta = self._decoded(stored)
        # At its start, redbeat gives an entry of `beat_schedule` the code's task, and keeps its last run.
        is_same_job = name in (self._conf.schedule or ()) or self._decoded(definition).get("task") == task
        if not is_same_job or (meta.get("last_run_at") or _NEVER) >= planned:
            return
        # Celery compares the hour of this time with a crontab's, so it must be in the app's zone.
        meta["last_run_at"] = planned.astimezone(self._zone)
        new = json.dumps(meta, cls=self._coding.RedBeatJSONEncoder)
        self._redis.eval(_REPLACE_META, 1, key, stored or "", new)

    def _decoded(self, field: str | None) -> dict[str, Any]:
        """Decode a field of an entry. A damaged one counts as empty, so that it holds up no other entry."""
        try:
            return dict(json.loads(field or "{}", cls=self._coding.RedBeatJSONDecoder))
        except ValueError, TypeError, KeyError:
            return {}
