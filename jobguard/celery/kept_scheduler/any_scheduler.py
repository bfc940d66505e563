"""Read the jobs of a project's own scheduler, and report their runs to it, through Celery's interface alone.

Invariant: a reading has all entries, or raises. So an outage never looks like an empty schedule.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from inspect import getattr_static
from typing import Any

import celery.beat
from celery import schedules
from celery.utils.time import maybe_make_aware

from jobguard.celery.at import at
from jobguard.celery.beat.schedule.entries import Reading, job_of, why_unplanned
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.schedule.schedule_times import named_zone
from jobguard.celery.scheduler_tables import disabled_sqlalchemy_rows
from jobguard.errors import ConfigurationError
from jobguard.inputs.masking import masked
from jobguard.jobs.policy import Policy, check_all, policy_of, shortened
from jobguard.jobs.rows import Row
from jobguard.jobs.times import GRACE
from jobguard.settings import Settings

_SENDING = ("apply_entry", "apply_async", "send_task")
_MADE_UP = timedelta(days=20 * 365)
"""Schedulers give a row that has a start and has never run a last run 30 years ago, so that it is due at its
start. A last run older than this is taken for such a one.
"""


def name_of(kind: Any) -> str:
    return f"{kind.__module__}.{getattr(kind, '__qualname__', type(kind).__qualname__)}"


def overrides(kind: type, stock: type, *methods: str) -> bool:
    """Return whether the class `kind` has its own version of any of these methods of its base `stock`."""
    # Plain `getattr` would give a new object each time if a tracer has wrapped the method.
    return any(getattr_static(kind, name, None) is not getattr_static(stock, name, None) for name in methods)


def is_outage(error: Exception) -> bool:
    """Return whether an error comes from a database that is down, and not from one entry."""
    # The database drivers share no base class, but PEP 249 gives their errors the same names.
    kinds = {kind.__name__ for kind in type(error).__mro__}
    return not kinds.isdisjoint(("OperationalError", "InterfaceError", "ConnectionError", "TimeoutError"))


def copy_of(original: Any, kind: type | None = None) -> Any:
    """Return a shallow copy, as a `kind` if given. `copy.copy` fails for most subclasses of an entry."""
    copied: Any = object.__new__(kind or type(original))
    vars(copied).update(vars(original))
    return copied


class AnyScheduler:
    """A project's own scheduler as the source of the schedule. Only beat's main thread may call it."""

    reads_table = False
    """Whether this class reads and writes the table's rows itself. If so, `note_runs` counts no run twice."""

    def __init__(self, scheduler: Any, started_at: datetime | None = None) -> None:
        """`started_at` is a time before the scheduler has loaded its entries, unless it does that later."""
        self.scheduler = scheduler
        self.app = scheduler.app
        self.name = name_of(type(scheduler))
        self.sends_itself = overrides(type(scheduler), celery.beat.Scheduler, *_SENDING)
        self.policies = Settings.from_app(self.app).jobs
        check_all(self.policies)
        self._started_at = started_at or datetime.now(UTC)
        self._last = Reading()
        self._entries: dict[str, Any] = {}
        # This is the last `schedule`, with the names of the disabled rows that it leaves out.
        self._hidden: tuple[Any, list[str]] = None, []

    def has_changed(self) -> bool:
        """Return True if a cheap question shows that the next reading should come early."""
        return False

    def forget(self) -> None:
        """Make the next reading start from scratch, because another beat may have sent runs meanwhile."""
        self._last = Reading()

    def read(self) -> Reading:
        schedule = self.scheduler.schedule
        # A scheduler with a table makes a new `schedule` object after each change.
        if schedule is not self._hidden[0]:
            self._hidden = schedule, disabled_sqlalchemy_rows(self.scheduler)
        self._entries = {str(key): entry for key, entry in schedule.items()}
        reading = Reading()
        disabled = set(self._hidden[1])
        for name, entry in self._entries.items():
            with self._one_entry(name, reading):
                if _is_enabled(self.scheduler, entry):
                    job = self._job(name, entry, _row_of(entry))
                    before = self._last.jobs.get(name)
                    reading.jobs[name] = before if before and _is_same(before, job) else job
                else:
                    disabled.add(name)
        self._last = replace(reading, disabled=frozenset(disabled))
        return self._last

    def entry_to_send(self, job: ScheduledJob) -> Any:
        """Return the scheduler's own entry for a job, as up to date as possible. None if it is gone."""
        return self._entries.get(job.name)

    def note_runs(self, name: str, planned: Sequence[datetime]) -> None:
        """Let the scheduler update the last run and the count of a job whose runs were sent."""
        if name in self._entries:
            for _ in planned:
                self._entries[name] = self.scheduler.reserve(self._entries[name])

    @contextmanager
    def _one_entry(self, name: str, reading: Reading) -> Iterator[None]:
        """If the `with` block raises, record why the entry is not planned. Other entries are not affected."""
        try:
            yield
        except Exception as error:
            if is_outage(error):
                raise
            reading.unsent[name] = why_unplanned(error)

    def _last_sent(self, entry: Any, row: Row) -> datetime | None:
        # If the scheduler does not keep an entry's last run, `last_run` is only the time at which it was
        # loaded.
        is_recorded = entry.total_run_count and row.last_run and row.last_run < self._started_at
        return row.last_run if is_recorded or self.reads_table else None

    def _job(self, name: str, entry: Any, row: Row, description: str = "") -> ScheduledJob:
        schedule, policy = _plain_schedule(entry.schedule, policy_of(self.policies, name))
        policy = replace(policy, description=policy.description or shortened(masked(description)))
        # A one-off row must not be skipped, because no later run would make up for it.
        if row.once and policy.overlap == "skip":
            policy = replace(policy, overlap="queue-one")
        options = dict(entry.options or {})
        # Turn the time into text, so that the store can keep it.
        if isinstance(options.get("expires"), datetime):
            options["expires"] = maybe_make_aware(options["expires"]).isoformat()
        message = {"args": entry.args, "kwargs": entry.kwargs, "options": options}
        plain = celery.beat.ScheduleEntry(name, entry.task, schedule=schedule, app=self.app, **message)
        job = job_of(self.app, name, plain, policy, self._last_sent(entry, row), self.policies.get(name, ()))
        # The store cannot hold what the scheduler's own code does for each message.
        return replace(
            job, source=self.name, row=row, entry=plain, plain=None if self.sends_itself else job.plain
        )


def _row_of(entry: Any) -> Row:
    last_run = entry.last_run_at and maybe_make_aware(entry.last_run_at)
    now = datetime.now(UTC)
    once = type(entry.schedule).__name__ == "clocked"
    if last_run is None or now - last_run < _MADE_UP:
        return Row(last_run=last_run, once=once)
    # The last run is made up, so the row's start has only just come. An interval is due at once, and a
    # crontab at its first time from then on.
    return Row(changed=now - GRACE if isinstance(entry.schedule, schedules.crontab) else last_run, once=once)


def _plain_schedule(schedule: Any, policy: Policy) -> tuple[Any, Policy]:
    """Return a schedule with known times for the two classes of django-celery-beat, which others copy."""
    match type(schedule).__name__:
        case "clocked":
            return at(maybe_make_aware(schedule.clocked_time)), policy
        case "TzAwareCrontab":
            zone = policy.zone or named_zone(schedule.tz)
            return copy_of(schedule, schedules.crontab), replace(policy, zone=zone)
    return schedule, policy


def _is_same(before: ScheduledJob, now: ScheduledJob) -> bool:
    facts = [
        (job.times.fingerprint, job.task, job.entry.args, job.entry.kwargs, job.options)
        for job in (before, now)
    ]
    return facts[0] == facts[1]


class _AlwaysDue(schedules.BaseSchedule):  # type: ignore[misc]
    was_asked = False

    def is_due(self, last_run_at: datetime) -> Any:
        self.was_asked = True
        return schedules.schedstate(True, 1.0)


def _is_enabled(scheduler: Any, entry: Any) -> bool:
    """Return whether an entry would be sent if its schedule were due now.

    The `is_due` of an entry or a scheduler may also hold a switch, a start date, or a limit of runs.
    """
    stock = ((entry, celery.beat.ScheduleEntry), (scheduler, celery.beat.Scheduler))
    if not any(overrides(type(instance), base, "is_due") for instance, base in stock):
        return True
    probe = copy_of(entry)
    probe.schedule = _AlwaysDue(app=entry.app)
    due, _ = scheduler.is_due(probe)
    if due and not probe.schedule.was_asked:
        raise ConfigurationError("its is_due does not ask its schedule, so its times are not known")
    return bool(due)
