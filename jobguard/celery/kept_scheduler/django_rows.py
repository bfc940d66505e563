"""Read the rows of django-celery-beat, or of a scheduler that is built on it, and keep their counts true.

The scheduler's own `schedule` will not do. It leaves out rows that are hours away, hides errors of the
database, and misses changes that send no signal, such as `QuerySet.update`. So each reading fetches the bare
columns of all enabled rows, and builds entries only for the rows that differ from the last reading.

The less CPU time a reading takes, the sooner the next one comes. So an unchanged table costs little more than
its query.

Invariant: disabling a row restores no deleted row, and undoes no edit. The library's `save()` would do both,
and we disable a one-off row just when its task may be deleting it.
"""

import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from importlib import import_module
from typing import Any

from jobguard.celery.beat.schedule.entries import Reading
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, is_outage, overrides
from jobguard.jobs.policy import stale_names
from jobguard.jobs.rows import Row
from jobguard.runs.records.schedule import DJANGO_CELERY_BEAT

_LIBRARY = "django_celery_beat.schedulers"
_SCHEDULE_TABLES = ("interval", "crontab", "solar", "clocked")
_WHEN_DUE = {"one_off", "start_time", "expires", *(f"{table}_id" for table in _SCHEDULE_TABLES)}
_CHANGED_BY_RUNS = ("last_run_at", "total_run_count", "date_changed")
# SQLite may allow no more than 999 parameters in a query.
_BY_NAME_MAX = 500

# A row has its name, its last run and its count of runs, and then the columns that define a job.
_Columns = tuple[Any, ...]
_NAME, _LAST_RUN, _RUN_COUNT, _DEFINITION = range(4)


def with_all_rows(kind: Any) -> Any:
    """Return a subclass of django-celery-beat's scheduler that hides no row, and that no bad row can stop.

    Any other scheduler is returned as it is.
    """
    if not _is_built_on_it(kind):
        return kind

    def entry(self: Any, *args: Any, **kwargs: Any) -> None:
        try:
            kind.Entry.__init__(self, *args, **kwargs)
        except Exception as error:
            if is_outage(error):
                raise
            # The scheduler skips a bad row only if it raises ValueError.
            raise ValueError(error) from error

    def disable(self: Any, model: Any) -> None:
        # Do not let the library disable a row for its bad arguments. It would look as if a person had
        # disabled it.
        if isinstance(error := sys.exception(), ValueError):
            raise ValueError(f"its args or kwargs are not JSON ({error})")
        with _disabling_safely(model):
            kind.Entry._disable(self, model)

    def is_due(self: Any) -> Any:
        if not (self.model.one_off and self.model.total_run_count):
            return kind.Entry.is_due(self)
        with _disabling_safely(self.model):
            return kind.Entry.is_due(self)

    # This class goes beneath the project's own, whose query may narrow `super().enabled_models_qs()`.
    stock = sys.modules[_LIBRARY].DatabaseScheduler
    all_rows = _subclass(stock, enabled_models_qs=lambda self: self.Model.objects.enabled())
    bases = (all_rows,) if kind is stock else (kind, all_rows)
    return _subclass(*bases, Entry=_subclass(kind.Entry, __init__=entry, _disable=disable, is_due=is_due))


@contextmanager
def _disabling_safely(model: Any) -> Iterator[None]:
    """Replace the `save()` by which the library disables a row, for the duration of a `with` block."""
    columns = {column.attname for column in model._meta.concrete_fields}
    row = type(model)._base_manager.filter(pk=model.pk)
    unchanged = row.filter(enabled=True, **{name: getattr(model, name) for name in columns & _WHEN_DUE})

    def save() -> None:
        # The project's receivers may save the row, too.
        del model.save
        model.last_run_at = None
        # A transaction around both writes could deadlock with the project's own `delete()`.
        if not unchanged.update(enabled=False, last_run_at=None, total_run_count=model.total_run_count):
            return
        try:
            # This notifies the project's receivers and the other beats, and cannot insert the row.
            model.save(update_fields=columns & {"one_off", "date_changed"})
        except Exception:
            if row.exists():
                raise

    model.save = save
    try:
        yield
    finally:
        vars(model).pop("save", None)


def _subclass(base: type, *more: type, **members: Any) -> type:
    names = {"__module__": base.__module__, "__qualname__": base.__qualname__}
    return type(base.__name__, (base, *more), names | members)


def _is_built_on_it(kind: type) -> bool:
    return _LIBRARY in sys.modules and issubclass(kind, sys.modules[_LIBRARY].DatabaseScheduler)


def has_django_rows(kind: Any) -> bool:
    """Return whether a scheduler finds its due rows as django-celery-beat does, by whatever query."""
    if not _is_built_on_it(kind):
        return False
    stock = sys.modules[_LIBRARY].DatabaseScheduler
    own_way = overrides(kind, stock, "schedule", "all_as_schedule", "enabled_models", "is_due")
    return not own_way and not overrides(kind.Entry, stock.Entry, "is_due")


class DjangoRows(AnyScheduler):
    """The table of django-celery-beat as the source of the schedule. The scheduler is one `with_all_rows`."""

    reads_table = True

    def __init__(self, scheduler: Any) -> None:
        super().__init__(scheduler)
        self._settings = import_module("django.conf").settings
        if issubclass(scheduler.Model, sys.modules[_LIBRARY].DatabaseScheduler.Model):
            self.name = DJANGO_CELERY_BEAT
        self._columns: dict[str, _Columns] = {}
        # These are the ids of the planned rows, by their present and former names.
        self._ids: dict[str, str] = {}
        self._stamp: Any = None
        self._expiring: list[Row] = []

    def has_changed(self) -> bool:
        return bool(self.scheduler.Changes.last_change() != self._stamp)

    def forget(self) -> None:
        super().forget()
        self._columns = {}

    # --- reading ---

    def read(self) -> Reading:
        stamp = self.scheduler.Changes.last_change()
        columns = self._read_columns()
        now = datetime.now(UTC)
        reading = Reading(disabled=self._disabled_names(), stale_policies=self._stale(columns))
        if columns == self._columns and not any(_has_expired(row, now) for row in self._expiring):
            reading = replace(reading, jobs=self._last.jobs, unsent=self._last.unsent)
        else:
            self._fill(reading, columns, now)
        self._stamp = stamp
        self._last = reading
        return reading

    def _fill(self, reading: Reading, columns: dict[str, _Columns], now: datetime) -> None:
        """Put each row's job into `reading`, or the reason why it has none."""
        last = self._last
        stale = set()
        rewritten = set()
        for name, new in columns.items():
            job = last.jobs.get(name)
            old = self._columns.get(name, new[:_DEFINITION])
            if _is_last_run_rewritten(old, new):
                rewritten.add(name)
            is_edited = new[_DEFINITION:] != old[_DEFINITION:] or name in rewritten
            if is_edited or (job and job.row and _has_expired(job.row, now)):
                stale.add(name)
            elif job:
                reading.jobs[name] = job
            elif name in last.unsent:
                reading.unsent[name] = last.unsent[name]
        for model in self._models(stale):
            with self._one_entry(model.name, reading):
                if job := self._job_of_row(model, now, is_rewritten=model.name in rewritten):
                    reading.jobs[model.name] = job
        self._remember(reading, columns)

    def _remember(self, reading: Reading, columns: dict[str, _Columns]) -> None:
        """Keep what the next reading is compared with."""
        # A row that gave neither a job nor a reason was disabled just now. It may be enabled again unchanged.
        self._columns = {name: columns[name] for name in (*reading.jobs, *reading.unsent)}
        ids = {name: job.row.id for name, job in reading.jobs.items() if job.row}
        planned = set(ids.values())
        self._ids = {name: id for name, id in self._ids.items() if id in planned} | ids
        self._expiring = [job.row for job in reading.jobs.values() if job.row and job.row.until]

    def _read_columns(self, **only: str) -> dict[str, _Columns]:
        """Return the columns of each enabled row, by name, as the database driver gives it."""
        query = (
            self.scheduler.enabled_models_qs()
            .filter(**only)
            .order_by()
            .values_list("name", "last_run_at", "total_run_count", *_column_names(self.scheduler.Model))
        )
        compiler = query.query.get_compiler(query.db)
        # Read the raw values, because Django's conversion of each would take most of the time.
        return {row[_NAME]: tuple(row) for part in compiler.execute_sql() for row in part}

    def _disabled_names(self) -> frozenset[str]:
        # One-off rows are left out, because disabled ones pile up.
        rows = self.scheduler.Model.objects.filter(enabled=False, one_off=False)
        return frozenset(rows.order_by().values_list("name", flat=True))

    def _stale(self, enabled: Collection[str]) -> frozenset[str]:
        """Return the names in jobguard_jobs that no row has, not even a disabled one."""
        names = sorted(stale_names(self.policies, enabled))[:_BY_NAME_MAX]
        rows = self.scheduler.Model.objects.filter(name__in=names).order_by()
        return frozenset(names).difference(rows.values_list("name", flat=True))

    def _models(self, names: Collection[str]) -> list[Any]:
        if not names:
            return []
        rows = self.scheduler.enabled_models_qs()
        if len(names) <= _BY_NAME_MAX:
            rows = rows.filter(name__in=names)
        return [model for model in rows if model.name in names]

    def _job_of_row(self, model: Any, now: datetime, *, is_rewritten: bool = False) -> ScheduledJob | None:
        # Read the row before the entry is made, because the entry invents a last run for a row that has none.
        row = replace(self._row(model), rewritten=now if is_rewritten else None)
        entry = self.scheduler.Entry(model, app=self.app)
        # The entry has found a fault in the row, and has logged it and disabled the row.
        if not model.enabled:
            return None
        # Before django-celery-beat 2.8, `is_due` does not disable an expired row.
        if _has_expired(row, now):
            self.scheduler.Model.objects.filter(pk=model.pk, expires=model.expires).update(enabled=False)
            return None
        if model.one_off and model.total_run_count:
            # For a one-off row that has run, this call disables the row.
            entry.is_due()
            return None
        return self._job(model.name, entry, row, getattr(model, "description", "") or "")

    def _row(self, model: Any) -> Row:
        return Row(
            id=str(model.pk),
            last_run=_aware(model.last_run_at, self._zone_of_last_runs()),
            changed=_aware(getattr(model, "date_changed", None), _djangos_zone()),
            start=_aware(model.start_time, UTC),
            until=_aware(model.expires, UTC),
            once=model.one_off,
        )

    def _zone_of_last_runs(self) -> tzinfo:
        """Return the zone in which django-celery-beat writes `last_run_at` if `USE_TZ` is off."""
        return _djangos_zone() if getattr(self._settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True) else UTC

    # --- runs ---

    def _name_now(self, name: str) -> str:
        """Return the name of the row that a run was planned for. It may have been renamed since."""
        rows = self.scheduler.Model.objects.filter(pk=self._ids.get(name))
        return rows.values_list("name", flat=True).first() or name

    def entry_to_send(self, job: ScheduledJob) -> Any:
        model = self.scheduler.Model.objects.filter(name=self._name_now(job.name)).first()
        return model and self.scheduler.Entry(model, app=self.app)

    def note_runs(self, name: str, planned: Sequence[datetime]) -> None:
        """Count the runs in their row, without touching a column that a person may be editing."""
        models = import_module("django.db.models")
        former = name
        name = self._name_now(name)
        rows = self.scheduler.Model.objects.filter(name=name)
        job = self._last.jobs.get(name) or self._last.jobs.get(former)
        once = job is not None and job.row is not None and job.row.once
        if once and not self._is_unchanged_one_off(name, max(planned)):
            return
        for moment in sorted(planned):
            if not self._settings.USE_TZ:
                moment = moment.astimezone(self._zone_of_last_runs()).replace(tzinfo=None)
            uncounted = models.Q(last_run_at=None) | models.Q(last_run_at__lt=moment)
            counts = {"last_run_at": moment, "total_run_count": models.F("total_run_count") + 1}
            if rows.filter(uncounted).update(**counts) and name in self._columns:
                # Note the new counts, so that the next reading does not take them for an edit.
                for counted in self._read_columns(name=name).values():
                    self._columns[name] = counted[:_DEFINITION] + self._columns[name][_DEFINITION:]
        if once:
            for model in self._models([name]):
                # This call disables the one-off row, which has run now.
                self._job_of_row(model, datetime.now(UTC))

    def _is_unchanged_one_off(self, name: str, planned: datetime) -> bool:
        """Return False if the row is disabled already, or if its task has given it a later time meanwhile."""
        times = (getattr(model.schedule, "clocked_time", planned) for model in self._models([name]))
        return any(moment <= planned for moment in times)


def _column_names(model: Any) -> Iterator[str]:
    for column in model._meta.concrete_fields:
        if column.name in _SCHEDULE_TABLES and column.is_relation:
            fields = column.related_model._meta.concrete_fields
            yield from (f"{column.name}__{field.name}" for field in fields if not field.primary_key)
        elif column.name not in (*_CHANGED_BY_RUNS, "name"):
            yield column.attname


def _is_last_run_rewritten(old: _Columns, new: _Columns) -> bool:
    """Return whether a person has changed a row's last run.

    Counting a run changes the count too, and so does saving a row that was loaded before that.
    """
    return bool(new[_LAST_RUN] != old[_LAST_RUN] and new[_RUN_COUNT] == old[_RUN_COUNT])


def _has_expired(row: Row, now: datetime) -> bool:
    return row.until is not None and row.until <= now


def _aware(moment: datetime | None, zone: tzinfo) -> datetime | None:
    return moment if moment is None or moment.tzinfo else moment.replace(tzinfo=zone)


def _djangos_zone() -> tzinfo:
    zone: tzinfo = import_module("django.utils.timezone").get_default_timezone()
    return zone
