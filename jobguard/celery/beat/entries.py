"""Turn Celery's beat entries into jobs: when each is due, under which policy, and what its message says.

A job can also be read from the store, without the code that defined it.

Invariant: an entry that cannot be planned raises ConfigurationError at the start. A job that was quietly left
out would be noticed only by its missing results.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

import msgspec
from celery import Celery, beat
from celery import schedules as celery_schedules
from celery.app.defaults import DEFAULTS
from celery.beat import ScheduleEntry
from celery.schedules import BaseSchedule

from jobguard.celery import compat
from jobguard.celery.at import at
from jobguard.celery.beat.crontab_zones import aligns_with_utc, clock_of, named_zone, zone_of
from jobguard.celery.cron import cron
from jobguard.errors import ConfigurationError
from jobguard.jobs.message_times import AT_ONCE, Timing, timing_of
from jobguard.jobs.policy import About, Policy, from_stored, policies, suggest
from jobguard.jobs.polled import PollAnswer, Polled
from jobguard.jobs.rows import Past, Row, settle
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import (
    DAY,
    GRACE,
    At,
    Cron,
    Due,
    Every,
    Missed,
    Times,
    a_date_exists,
    delay_of,
    due,
    start_deadline,
    times_of,
    within,
)
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.records.schedule import CODE, MESSAGE_BYTES_MAX, StoredSchedule, digest_of
from jobguard.settings import Settings

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
_PLANNABLE = "use a crontab, an interval or a subclass of celery.schedules.BaseSchedule"
_MOVED = "its crontab was moved to a time that had passed, and the job does not catch up so far"
_NOTHING, _MINUTE, _HOUR = timedelta(), timedelta(minutes=1), timedelta(hours=1)
_POLL_S = 60.0
"""How soon to poll a schedule again that does not say when."""


@dataclass(frozen=True, slots=True)
class PlainMessage:
    """The arguments and options of a message that can be stored as JSON, so that any beat can send it."""

    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Job:
    """A scheduled job, from a beat entry of this app or, if `stored` is set, from a stored definition."""

    name: str
    task: str
    times: Times
    policy: Policy
    reruns: int
    plain: PlainMessage | None = None
    stored: StoredSchedule | None = None
    timing: Timing = AT_ONCE
    options: Mapping[str, Any] = field(default_factory=dict)  # of apply_async
    former_fingerprint: str = ""  # of the same times, as written by versions that kept zones without a name
    catch_up_within: timedelta = DAY  # how long after it was due the last missed run is caught up
    source: str = CODE
    owed: datetime | None = None  # its crontab was moved to this time, which had passed by then
    digest: str = ""  # of its arguments
    refusal: str = ""  # why the run for which this job was chosen must not be sent
    # If a project's own scheduler is the source:
    row: Row | None = None
    entry: Any = None  # a plain beat entry with the job's message
    since: datetime | None = None  # the runs after this time are owed

    @property
    def delay(self) -> timedelta:
        """How long `spread` holds back each run. A schedule that is polled about the present has no delay."""
        return _NOTHING if isinstance(self.times, Polled) else delay_of(self.name, self.policy.spread)

    def settled(self, stored: StoredSchedule | None, now: datetime, past: Past) -> "Job":
        """Return the job of a row with its planned times, which may depend on its `stored` definition."""
        assert self.row is not None
        before = planned_times(stored) if stored and not (stored.finished or stored.disabled) else None
        found = settle(self.times, self.row, before, now, past)
        return replace(self, times=found.times, since=found.since, former_fingerprint="")

    def is_planned_as(self, record: StoredSchedule) -> bool:
        """Return whether a stored definition has the same planned times as this job."""
        return record.fingerprint in (self.times.fingerprint, self.former_fingerprint)

    def due(self, cursor: datetime, now: datetime) -> Due:
        """Return the runs due after `cursor` whose delay is over by `now`, and which of them start."""
        is_owed = self.owed is not None and cursor < self.owed and self.catch_up_within == DAY
        limit = timedelta.max if is_owed else self.catch_up_within  # Celery's beat has none by default
        return due(self.times, cursor, now - self.delay, catch_up=self.policy.catch_up, within=limit)

    def definition(self, since: datetime, version: int, by: str = "") -> StoredSchedule:
        """Return the record that stores this job. `since` is when its planned times became active."""
        plain = self.plain or PlainMessage()
        return StoredSchedule(
            job=self.name,
            task=self.task,
            text=self.times.text,
            fingerprint=self.times.fingerprint,
            version=version,
            zone=zone_name(self.times.zone) if isinstance(self.times, Cron) else "UTC",
            since=since,
            policy=self.policy.stored(self.reruns),
            fail_chosen=self.policy.on_lost == 0,
            spread=self.policy.spread,
            source=self.source,
            by=by,
            args=plain.args,
            kwargs=plain.kwargs,
            options=plain.options,
            portable=self.plain is not None,
            digest="" if self.plain else self.digest,
            row=self.row.id if self.row else "",
            about=About.of(self.policy),
        )

    def opened(
        self,
        nominal: datetime,
        now: datetime,
        *,
        several: bool,
        planner: str,
        behind: bool = False,
        starves: bool = False,
    ) -> Open:
        """Return the record of a new run, planned for `nominal`.

        `planner` identifies the leading beat if it publishes the message at once, and is empty otherwise.
        `several` says that more than one missed run is started now. `behind` makes the run wait for earlier
        runs, which are waiting for a worker. `starves` is explained in planner.py.
        """
        overlap, released = self.policy.overlap, nominal + self.delay
        deadline = start_deadline(self.times, nominal, now, self.policy.start_deadline)
        if self.policy.start_deadline is not None:
            deadline += self.delay
        # Several missed runs run one after the other. The policy `skip` would drop all but the first.
        if overlap == "queue-one" or (overlap == "skip" and several):
            overlap = "wait"
        if overlap == "wait" and self.policy.start_deadline is None:
            deadline = now + DAY  # it can start only when another run ends, however long that takes
        if starves and self.policy.start_deadline is None and self.timing.expires is None:
            deadline = now + DAY
        deadline += self.timing.delay(released)
        expires = self.timing.planned_expiry(nominal, deadline)
        if self._extension:
            deadline = max(deadline, expires or now + self._extension)
        if behind:
            overlap = "wait"
        return Open(
            n=1,
            r=0,
            job=self.name,
            nominal=nominal,
            task=self.task,
            trigger="catch-up" if several or now - released > GRACE else "schedule",
            overlap=overlap,
            reruns=self.reruns,
            deadline=deadline,
            planner="" if overlap == "wait" else planner,
            eta=self.timing.start(released) or (released if self.delay else None),
            expires=expires,
        )

    @property
    def _extension(self) -> timedelta | None:
        """The relative `expires` of the messages, if it may extend the default start deadline."""
        expires = self.timing.expires
        return expires if isinstance(expires, timedelta) and self.policy.start_deadline is None else None

    def outwaits_period(self, nominal: datetime) -> bool:
        """Return whether its `expires` lets a run wait for a worker beyond the default start deadline."""
        return self._extension is not None and nominal + self._extension > self.latest_start(nominal, nominal)

    def latest_start(self, nominal: datetime, now: datetime) -> datetime:
        """Return until when a run may start if it is sent now, whenever it was due."""
        if self.policy.start_deadline is not None:
            return now + timedelta(seconds=self.policy.start_deadline)
        return start_deadline(self.times, nominal, now, None)

    def opened_offline(self, nominal: datetime, now: datetime, planner: str) -> Open:
        """Return the record of a run whose message was sent while the store was unreachable."""
        record = self.opened(nominal, now, several=False, planner=planner)
        return msgspec.structs.replace(record, published=1, published_at=now)

    def missed(self, missed: Missed, now: datetime, nonce: str) -> Done:
        return Done(
            job=self.name,
            nominal=missed.nominal,
            verdict=Verdict.MISSED,
            nonce=nonce,
            finished=now,
            reason=_MOVED if missed.nominal == self.owed else missed.reason,
            task=self.task,
            count=missed.count,
            until=missed.until if missed.until != missed.nominal else None,
        )


def occurrence_text(occurrence: Occurrence) -> str:
    return f"{occurrence.job} of {occurrence.stamp}"


# --- jobs from beat entries ---


def jobs(app: Celery, schedule: Mapping[str, Any], settings: Settings) -> dict[str, Job]:
    """Return the job of each beat entry, by name. Raises ConfigurationError if one cannot be planned."""
    chosen = policies(settings.jobs, list(schedule))
    return {name: job_of(app, name, entry, chosen[name]) for name, entry in schedule.items()}


def job_of(app: Celery, name: str, entry: Any, policy: Policy) -> Job:
    """Return the job of one beat entry. Raises ConfigurationError if it cannot be planned."""
    times = within(times_said(name, entry.schedule, policy), None, policy.until)
    deadline = app.conf.beat_cron_starting_deadline if isinstance(times, Cron) else None
    return Job(
        name=name,
        task=entry.task,
        times=times,
        policy=policy,
        reruns=_reruns(app, entry.task, policy),
        plain=_plain_message(name, entry),
        digest=digest_of(entry.args, entry.kwargs),
        timing=_timing(app, entry),
        options=entry.options or {},
        former_fingerprint="" if policy.zone else _former_fingerprint(entry.schedule, times),
        catch_up_within=DAY if deadline is None else timedelta(seconds=deadline),
    )


def configured_jobs(app: Celery) -> dict[str, Job]:
    """Return the jobs that a jobguard beat would plan for this app, by name. Raises ConfigurationError."""
    check(app.conf.beat_schedule)
    stock = beat.Scheduler(app, lazy=True)
    stock.merge_inplace(app.conf.beat_schedule)
    stock.install_default_entries(stock.schedule)
    return jobs(app, stock.schedule, Settings.from_app(app))


def _plain_message(name: str, entry: Any) -> PlainMessage | None:
    try:
        entry.args = tuple(entry.args or ())  # a generator would be empty after one message
        message = PlainMessage(list(entry.args), dict(entry.kwargs or {}), dict(entry.options or {}))
    except (TypeError, ValueError) as error:
        raise ConfigurationError(
            f"beat entry {name!r} cannot be sent: args is a list or tuple, as in (5,), and kwargs and "
            f"options are dicts ({error})"
        ) from None
    try:
        spelled = msgspec.json.encode([message.args, message.kwargs, message.options])
        decoded = PlainMessage(*msgspec.json.decode(spelled))
    except (TypeError, ValueError, msgspec.MsgspecError):
        return None
    return message if decoded == message and len(spelled) <= MESSAGE_BYTES_MAX else None


def _timing(app: Celery, entry: Any) -> Timing:
    task = app.tasks.get(entry.task)
    return timing_of({"expires": getattr(task, "expires", None), **(entry.options or {})}, app.timezone)


def _reruns(app: Celery, task: str, policy: Policy) -> int:
    """Return how often a lost run may be rerun. By default, only tasks that acknowledge late are rerun."""
    if policy.on_lost is not None:
        return policy.on_lost
    known = app.tasks.get(task)
    for option in ("acks_late", "retry_on_worker_lost"):  # the second one is new in Celery 5.7
        if app.conf.get(f"task_{option}") if known is None else getattr(known, option, False):
            return 3
    return 0


# --- the times of Celery's schedules ---


def times_said(name: str, schedule: Any, policy: Policy) -> Times:
    """Return the times of one of Celery's schedules. Raises ConfigurationError if it cannot be planned."""
    kind = type(schedule)
    if isinstance(schedule, celery_schedules.crontab) and _computes_as(kind, celery_schedules.crontab):
        return _cron(name, schedule, policy)
    if isinstance(schedule, celery_schedules.schedule) and _computes_as(kind, celery_schedules.schedule):
        return _interval(name, schedule, policy)
    if isinstance(schedule, at):
        return At(schedule.moment)
    if isinstance(schedule, cron):
        return replace(schedule.times, zone=policy.zone or named_zone(schedule.tz), dst=policy.dst)
    if isinstance(schedule, celery_schedules.BaseSchedule):
        return _polled(schedule)
    raise ConfigurationError(
        f"beat entry {name!r} has a schedule of type {kind.__qualname__}, which is not a Celery schedule: "
        f"{_PLANNABLE}"
    )


def _computes_as(kind: type, stock: type) -> bool:
    """Return whether `kind` computes its times with the methods of Celery's own class `stock`."""
    methods = ("is_due", "remaining_estimate", "remaining_delta")
    return all(getattr(kind, name, None) is getattr(stock, name, None) for name in methods)


def _former_fingerprint(schedule: Any, times: Times) -> str:
    if not isinstance(times, Cron) or schedule.nowfun or zone_name(schedule.tz) == zone_name(times.zone):
        return ""
    return replace(times, zone=schedule.tz).fingerprint


def _polled(schedule: Any, text: str = "") -> Polled:
    """Return times that only the schedule's own `is_due` can compute, as for a solar schedule."""
    kind, text = type(schedule), text or _ADDRESS.sub("", repr(schedule))
    shown = clock_of(schedule)

    # `is_due` says only whether the job is due now. So `ask` lets the schedule's clock show another moment.
    def ask(last: datetime, moment: datetime) -> PollAnswer:
        looked = False

        def clock() -> datetime:
            nonlocal looked
            looked = True
            return shown(moment)

        before = schedule.nowfun
        schedule.nowfun = clock
        try:
            due, seconds = schedule.is_due(shown(last))
        finally:
            schedule.nowfun = before
        wait = float(seconds) if isinstance(seconds, int | float) else _POLL_S
        return PollAnswer(bool(due), wait, timeless=not looked)

    identity = f"{kind.__module__}.{kind.__qualname__} {text}"
    return Polled(described=f"as {kind.__qualname__} says: {text}", identity=identity, ask=ask)


def _interval(name: str, schedule: Any, policy: Policy) -> Times:
    """Return an interval's times, counted from 1970 on in UTC, unless Celery's option `relative` is set."""
    times = _every(name, schedule)
    if not schedule.relative:
        return times
    # With `relative`, Celery rounds the times to full days, hours or minutes in the schedule's time zone. A
    # daily job is then due at midnight there.
    if times.period == DAY:
        return _cron(name, celery_schedules.crontab(0, 0, app=schedule.app), policy)
    unit = next((each for each in (DAY, _HOUR, _MINUTE) if times.period >= each), None)
    if unit is None or (times.period % unit == _NOTHING and aligns_with_utc(unit, named_zone(schedule.tz))):
        return times
    # The rounding changes the times, so Celery's own `is_due` decides.
    return _polled(schedule, f"{times.text}, by the clock in {zone_name(named_zone(schedule.tz))}")


def _every(name: str, schedule: Any) -> Every:
    period = schedule.run_every
    try:
        return Every(period if isinstance(period, timedelta) else timedelta(seconds=period))
    except (ValueError, TypeError, OverflowError) as error:
        raise ConfigurationError(f"beat entry {name!r} cannot be planned: {error}; {_PLANNABLE}") from None


def _cron(name: str, schedule: Any, policy: Policy) -> Times:
    spelled = compat.crontab_as_written(schedule)
    minute, hour, day, month = str(spelled[0]), str(spelled[1]), spelled[2], spelled[3]
    every_minute, every_hour = len(schedule.minute) == 60, len(schedule.hour) == 24
    if not a_date_exists(schedule.day_of_month, schedule.month_of_year):
        raise ConfigurationError(
            f"beat entry {name!r} would never be due: no month_of_year={month!r} has a day_of_month={day!r}"
        )
    zone = policy.zone or zone_of(schedule)
    if zone is None:
        return _polled(schedule)
    are_fields = all(isinstance(each, str | int) for each in spelled)  # a list of minutes is no cron field
    return Cron(
        minutes=frozenset(schedule.minute),
        hours=frozenset(schedule.hour),
        days=frozenset(schedule.day_of_month),
        months=frozenset(schedule.month_of_year),
        weekdays=frozenset(schedule.day_of_week),
        zone=zone,
        dst=policy.dst,
        wildcard=minute.startswith("*") or hour.startswith("*") or every_minute or every_hour,
        spelled=" ".join(str(each).replace(" ", "") for each in spelled) if are_fields else "",
    )


# --- jobs from stored definitions ---


def stored_job(record: StoredSchedule) -> Job:
    """Return the job that a stored definition describes, without the app's code.

    Raises ValueError or ConfigurationError if this version cannot read what a later one wrote.
    """
    policy = replace(from_stored(record.policy, fail_chosen=record.fail_chosen), spread=record.spread)
    times = times_of(record.fingerprint)
    return Job(
        record.job,
        record.task,
        times,
        policy,
        policy.on_lost or 0,
        stored=record,
        timing=timing_of(record.options),
        options=record.options,
        source=record.source,
        digest=record.call_digest,
    )


def planned_times(record: StoredSchedule) -> Times | None:
    """Return the times of a stored definition; None if only the app's code knows them."""
    try:
        return times_of(record.fingerprint)
    except ValueError:
        return None


def stored_entry(record: StoredSchedule) -> dict[str, Any]:
    """Return a stored definition as a beat entry's fields.

    Raises ValueError if only the app's code knows the planned times, as for a solar schedule.
    """
    return {
        "name": record.job,
        "task": record.task,
        "schedule": _celery_schedule(times_of(record.fingerprint)),
        "args": record.args,
        "kwargs": record.kwargs,
        "options": record.options,
    }


def _celery_schedule(times: Times) -> Any:
    """Return these times as one of Celery's schedules. Hooks such as Sentry's read it from the beat entry."""
    match times:
        case Cron(has_days_by_position=True):
            return cron(" ".join(times.fields))
        case Cron():
            minute, hour, day, month, weekday = times.fields
            return celery_schedules.crontab(minute, hour, weekday, day, month)
        case Every():
            return celery_schedules.schedule(times.period)
        case At():
            return at(times.moment)
    raise ValueError(f"its times are known to the code alone: {times.text}")


# --- settings and keys that jobguard ignores or rejects ---

# A test compares these lists with Celery's source, so that it notices new settings.
HONOURED = frozenset(
    (
        *("beat_cron_starting_deadline", "beat_max_loop_interval", "beat_schedule", "beat_scheduler"),
        *("beat_enable_remote_control", "beat_remote_control_max_tick_age"),
        *("broker_connection_retry", "broker_connection_retry_on_startup"),  # of remote control
        *("enable_utc", "timezone", "result_expires"),
        *("worker_redirect_stdouts", "worker_redirect_stdouts_level"),
    )
)
IGNORED = {
    "beat_schedule_filename": "the store keeps when each job was last due",
    "beat_sync_every": "each run is in the store before it is sent",
    "broker_connection_max_retries": "beat tries the broker until it is back",
}

ENTRY_HONOURED = frozenset(("task", "schedule", "args", "kwargs", "options", "relative", "name", "app"))
ENTRY_IGNORED = {
    "last_run_at": "the store keeps when the job was last due",
    "total_run_count": "the store keeps the runs themselves",
}

_ELSEWHERE = {"enabled": "to stop a job for a while, run: jobguard schedules pause"}
"""Keys that django-celery-beat adds."""


def without_effect(app: Celery, schedule_filename: str | None = None) -> Iterator[str]:
    """Yield a sentence about each setting that jobguard's beat ignores, with the reason."""
    given = {"beat_schedule_filename": schedule_filename}  # on the command line
    for name, reason in IGNORED.items():
        value = given.get(name) or app.conf.get(name)
        if value != DEFAULTS[name]:
            yield f"{name} = {value!r} has no effect: {reason}"
    for job, entry in app.conf.beat_schedule.items():
        for key, reason in ENTRY_IGNORED.items():
            if isinstance(entry, Mapping) and key in entry:
                yield f"{key} of the beat entry {job!r} has no effect: {reason}"


def check(entries: Any) -> None:
    """Raise ConfigurationError if Celery's beat could not read these entries of `beat_schedule`."""
    if not isinstance(entries, Mapping):
        raise ConfigurationError(
            f"beat_schedule must be a dict of entries by name, not a {type(entries).__name__}"
        )
    for job, entry in entries.items():
        if not isinstance(entry, ScheduleEntry):
            _check_entry(f"beat entry {job!r}", entry)


def _check_entry(where: str, entry: Any) -> None:
    if not isinstance(entry, Mapping):
        raise ConfigurationError(f'{where} is not a dict, such as {{"task": "app.digest", "schedule": 30}}')
    known = ENTRY_HONOURED | ENTRY_IGNORED.keys()
    for key in entry:
        if key not in known:
            hint = _ELSEWHERE.get(key) or suggest(str(key), sorted(known - {"name", "app"}))
            raise ConfigurationError(f"{where} has a key {key!r}, which Celery does not know; {hint}")
    if not isinstance(entry.get("task"), str) or not entry["task"]:
        raise ConfigurationError(f'{where} names no task: add "task": "<its name>"')
    if not isinstance(entry.get("schedule"), int | float | timedelta | BaseSchedule):
        raise ConfigurationError(
            f"{where} cannot be planned: its schedule is {entry.get('schedule')!r}; use a crontab, a number "
            "of seconds, a timedelta or a subclass of celery.schedules.BaseSchedule"
        )
