"""Follow a scheduler's jobs, and give them names and times on which all processes agree.

Two things about a trigger differ from process to process. An interval counts from the moment at which it was
added, and jitter is drawn again. So an interval gets a common anchor, and a run is known by its time without
jitter.

APScheduler adds an interval to the time at which the job last fired. So jitter and an extra run would move
all later runs of this process, and it would no longer stand by for the others. `KnownJobs` moves them back.
"""

import hashlib
import inspect
import logging
import re
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from random import random
from types import ModuleType
from typing import Any

from apscheduler import events
from apscheduler.schedulers.base import STATE_RUNNING
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.errors import ConfigurationError
from jobguard.hosts.start import work_digest
from jobguard.jobs.times import Every
from jobguard.jobs.window import utc_text

log = logging.getLogger("jobguard.apscheduler")

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_INSTANT = timedelta(microseconds=1)
_QUARTER = timedelta(minutes=15)
# So much time may pass between making a trigger and the start of its scheduler.
_JUST_NOW = timedelta(minutes=1)
_ADDRESS = re.compile(r" at 0x\w+")
# The text of a calendar interval has a start date, which by default is the day on which it was added.
_START_DATE = re.compile(r", start_date='[^']*'")
# APScheduler's default id is uuid4().hex.
_RANDOM_ID = re.compile(r"[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")
# APScheduler adds intervals as floats, so its times may be off by this much.
_ROUNDING = timedelta(milliseconds=1)
_EVENTS = (
    events.EVENT_SCHEDULER_STARTED
    | events.EVENT_ALL_JOBS_REMOVED
    | events.EVENT_JOB_ADDED
    | events.EVENT_JOB_MODIFIED
    | events.EVENT_JOB_REMOVED
    | events.EVENT_JOB_SUBMITTED
)


# --- the times of triggers ----------------------------------------------------------------------------------


def anchored(trigger: Any, now: datetime, first: datetime | None = None) -> Any:
    """Return a trigger that fires at the same times in all processes. It may be the given one.

    A `start_date` with a fraction of a second comes from the clock, so such an interval counts from 1970, as
    jobguard's own do. But a time such as 09:00:00.3 was chosen, unless the clock has just shown it. The job's
    `first` run can take the place of the default start. A wrong guess adds no run: see `without_start`.
    """
    if not isinstance(trigger, IntervalTrigger) or not trigger.start_date.microsecond:
        return trigger
    if not (trigger.start_date - _EPOCH) % trigger.interval:
        return trigger
    period = trigger.interval
    is_default = _has_default_start(trigger, now)
    start = (first if is_default and first else trigger.start_date).astimezone(UTC)
    is_from_clock = min(abs(start - now), abs(start - period - now)) < _JUST_NOW
    if (start - _EPOCH) % _QUARTER < timedelta(seconds=1) and not is_from_clock:
        start = start.replace(microsecond=0)
    else:
        # The default start is one period away. To wait for that could leave out a run after each restart.
        earliest = now if is_default else start
        start = earliest + (_EPOCH - earliest) % period
    moved = deepcopy(trigger)
    moved.start_date = start.astimezone(trigger.timezone)
    return moved


def _has_default_start(trigger: Any, now: datetime) -> bool:
    return bool(timedelta() <= now + trigger.interval - trigger.start_date < _JUST_NOW)


def _is_one_off(trigger: Any) -> bool:
    return isinstance(trigger, DateTrigger)


def _without_anchor(trigger: Any) -> str:
    """Describe a trigger without what may differ between processes by mistake."""
    return _text(trigger) if _is_one_off(trigger) else _START_DATE.sub("", _ADDRESS.sub("", str(trigger)))


class Timetable:
    """The planned times of a trigger, in UTC and without jitter."""

    def __init__(self, trigger: Any, now: datetime) -> None:
        self._trigger = deepcopy(anchored(trigger, now))
        self.is_one_off = _is_one_off(trigger)
        self.jitter = timedelta()
        for part in _parts(self._trigger):
            if part is not self._trigger and isinstance(part, IntervalTrigger):
                raise ConfigurationError(
                    f"in {trigger}, each process starts the interval at a different time: give the interval "
                    "a job of its own, or use a cron trigger"
                )
            if getattr(part, "jitter", None):
                self.jitter += timedelta(seconds=part.jitter)
                part.jitter = None

    @property
    def text(self) -> str:
        """Describe the times. Processes with the same text agree on them."""
        return _text(self._trigger)

    def planned(self, fired: datetime, *, catches_up: bool = False) -> datetime | None:
        """Return the planned time for which the trigger fired. Returns None if the program chose the time.

        When APScheduler `catches_up` on an interval, it adds the jitter of each run to that of the next.
        """
        fired = fired.astimezone(UTC)
        drifts = catches_up and isinstance(self._trigger, IntervalTrigger)
        earliest = fired - (self._trigger.interval if drifts else self.jitter)
        found = None
        following = self.after(earliest - _INSTANT)
        while following and following <= fired:
            found = following
            following = self.after(following)
        return found

    def after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`."""
        since = moment.astimezone(UTC) + _INSTANT
        # Compute an interval's times here, because APScheduler would round them through floats.
        if isinstance(interval := self._trigger, IntervalTrigger):
            start = interval.start_date.astimezone(UTC)
            exact: datetime = max(start, since + (start - since) % interval.interval)
            return None if interval.end_date and exact > interval.end_date else exact
        found = self._trigger.get_next_fire_time(None, since)
        # Some triggers begin at their own start, whatever time they are asked about.
        while found and found.astimezone(UTC) < since:
            found = self._trigger.get_next_fire_time(found, since)
        return found.astimezone(UTC) if found else None

    def without_start(self, planned: datetime) -> datetime:
        """Return the time of a planned run in processes whose interval counts from 1970. It is not later."""
        if isinstance(self._trigger, IntervalTrigger) and self.after(planned - _INSTANT) == planned:
            since_1970: timedelta = (planned - _EPOCH) % self._trigger.interval
            return planned - since_1970
        return planned

    def fires_after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`, plus jitter."""
        following = self.after(moment)
        return following and following + self.jitter * random()


def _parts(trigger: Any) -> Iterator[Any]:
    yield trigger
    for each in getattr(trigger, "triggers", ()):
        yield from _parts(each)


def _text(trigger: Any) -> str:
    if isinstance(trigger, IntervalTrigger):
        return Every(trigger.interval, (trigger.start_date - _EPOCH) % trigger.interval).text
    if _is_one_off(trigger):
        return f"once, {utc_text(trigger.run_date)}"
    text = _ADDRESS.sub("", str(trigger))
    # The first day makes no difference to a daily trigger.
    if text.startswith("CalendarIntervalTrigger(days=1,"):
        text = _START_DATE.sub("", text)
    zones = {str(part.timezone) for part in _parts(trigger) if hasattr(part, "timezone")}
    return " ".join([text, *sorted(zone for zone in zones if zone not in text)])


# --- the names of jobs --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Name:
    """A job's name in the store. `is_guess` says that the name cannot tell this job from all others."""

    text: str
    is_guess: bool = False


class JobCall:
    """What a job calls, as far as all processes see it alike. Objects among its arguments are left out."""

    def __init__(self, job: Any) -> None:
        self.has_objects = False
        function = inspect.unwrap(job.func, stop=inspect.ismethod)
        given = [job.args, job.kwargs]
        while isinstance(function, partial):
            given += [function.args, function.keywords]
            function = inspect.unwrap(function.func, stop=inspect.ismethod)
        owner = getattr(function, "__self__", None)
        named = function if hasattr(function, "__qualname__") else type(function)
        self.module: str = named.__module__ or ""
        self.function: str = named.__qualname__
        if isinstance(owner, type):
            given.append(owner.__qualname__)
        elif named is not function or "<" in self.function or not isinstance(owner, ModuleType | None):
            # The state of an object or a closure counts as an argument, too.
            self.has_objects = True
        if self.function.endswith("<lambda>"):
            given.append(function.__code__.co_names)
        self.arguments = [self._plain(each) for each in given]
        self.digest = work_digest(self.module, self.arguments)

    def _plain(self, value: object, depth: int = 0) -> object:
        if value is None or type(value) in (str, bytes, int, bool):
            return value
        if isinstance(value, list | tuple) and depth < 10:
            return [self._plain(each, depth + 1) for each in value]
        if isinstance(value, dict) and depth < 10:
            return sorted(ascii(self._plain(item, depth + 1)) for item in value.items())
        self.has_objects = True
        return type(value).__name__


def name_of(job: Any) -> Name:
    """Return a job's name: its id, or if that is random, a name made of function, arguments and trigger."""
    if not _RANDOM_ID.fullmatch(job.id):
        return Name(job.id)
    work = JobCall(job)
    function = f"{work.module}.{work.function}"
    if work.has_objects and _is_one_off(job.trigger):
        # Requests add such jobs, each for its own object. A time with a fraction is in one process only.
        return Name(f"{function}-{job.id}", is_guess=not job.trigger.run_date.microsecond)
    digest = hashlib.sha256(ascii([work.arguments, _without_anchor(job.trigger)]).encode()).hexdigest()
    return Name(f"{function}-{digest[:12]}", is_guess=work.has_objects)


# --- following a scheduler ----------------------------------------------------------------------------------


@dataclass(slots=True)
class KnownJob:
    """What this process remembers of a job. Its name stays, even if the job changes its own arguments.

    `first` is the job's next_run_time when it was added, and `latest` is the latest planned time for which it
    has fired. `since` is when this process got its `times`, and `is_stored` says that they reached the store.
    `times` is empty while the program pauses the job. `work` is the digest of its arguments. `grace` is its
    misfire_grace_time, and is None if its runs are never too late.
    """

    name: str
    first: datetime | None
    latest: datetime | None = None
    times: str = ""
    since: datetime = _EPOCH
    is_stored: bool = False
    work: str = ""
    timetable: Timetable | None = None
    grace: timedelta | None = None

    def run_of(self, fired: datetime, timetable: Timetable, *, catches_up: bool) -> tuple[datetime, bool]:
        """Return the planned time of the run that is meant, and whether the program asked for it at start-up.

        A time that the program has chosen is a run of its own.
        """
        fired, planned = fired.astimezone(UTC), timetable.planned(fired, catches_up=catches_up)
        if planned is None or (planned == self.latest and planned != fired and not catches_up):
            return fired, self.first is not None and fired == self.first.astimezone(UTC)
        self.latest = planned
        return planned, False


class KnownJobs:
    """Listens to a scheduler, for the jobs of the executor `alias`."""

    def __init__(self, scheduler: Any, alias: str) -> None:
        self._scheduler = scheduler
        self._alias = alias
        self._by_id: dict[str, KnownJob] = {}
        scheduler.add_listener(self._on_event, _EVENTS)

    def close(self) -> None:
        self._scheduler.remove_listener(self._on_event)

    def get(self, job: Any) -> KnownJob:
        """Return what is known of a job. Raises ConfigurationError if it looks like another one."""
        if known := self._by_id.get(job.id):
            return known
        name = name_of(job)
        if name.is_guess and any(each.name == name.text for each in self._by_id.values()):
            raise ConfigurationError(
                f'job "{job}" does not run, because it looks like another: give it an id'
            )
        if name.is_guess:
            log.warning(
                'Give job "%s" an id. Processes cannot compare its objects, so %s',
                job,
                "every process that adds it will run it"
                if _is_one_off(job.trigger)
                else "all jobs that differ only in them count as one",
            )
        known = KnownJob(name.text, job.next_run_time)
        # A one-off job is not remembered, because in a shared job store another process may remove it.
        if not _is_one_off(job.trigger):
            self._by_id[job.id] = known
        return known

    def active(self) -> dict[str, KnownJob]:
        """Return the recurring jobs that this process would start, by their ids. It reads no job store."""
        jobs = self._by_id.copy() if self._scheduler.state == STATE_RUNNING else {}
        return {job_id: known for job_id, known in jobs.items() if known.times}

    def present(self, job_id: str) -> Any:
        """Read a job again, since another process may change a shared job store. None if it is not active."""
        with self._scheduler._jobstores_lock:
            if (job := self._scheduler.get_job(job_id)) is None:
                self._by_id.pop(job_id, None)
            self._follow(job, None)
        return job if job_id in self.active() else None

    def _on_event(self, event: Any) -> None:
        # Hold the lock, so that a job cannot be paused between reading it and moving it.
        with self._scheduler._jobstores_lock:
            if not self._scheduler.running:
                return
            if event.code == events.EVENT_JOB_REMOVED:
                self._by_id.pop(event.job_id, None)
            elif isinstance(event, events.JobEvent):
                fired = event.scheduled_run_times[-1] if event.code == events.EVENT_JOB_SUBMITTED else None
                self._follow(self._scheduler.get_job(event.job_id, event.jobstore), fired)
            else:
                jobs = self._scheduler.get_jobs()
                self._by_id = {job.id: self._by_id[job.id] for job in jobs if job.id in self._by_id}
                for job in jobs:
                    self._follow(job, None)

    def _follow(self, job: Any, fired: datetime | None) -> None:
        if job is None or job.executor != self._alias or _is_one_off(job.trigger):
            if job and job.id in self._by_id:
                self._by_id[job.id].times = ""
            return
        now = datetime.now(UTC)
        try:
            trigger = anchored(job.trigger, now, job.next_run_time)
            timetable = Timetable(trigger, now)
            known = self.get(job)
        except ConfigurationError as error:
            # Each run of the job raises this error again.
            log.error("%s", error)
            return
        known.work = JobCall(job).digest
        times = timetable.text if job.next_run_time else ""
        known.timetable = timetable
        known.grace = timedelta(seconds=job.misfire_grace_time) if job.misfire_grace_time else None
        if known.times != times:
            known.since = now
            known.times = times
            known.is_stored = False
        if not isinstance(trigger, IntervalTrigger):
            return
        if trigger.start_date > job.trigger.start_date and not _has_default_start(job.trigger, now):
            log.warning(
                'Job "%s" runs %s, and ignores the time of day in its start_date, which has microseconds and '
                "so differs between processes. Give it a fixed start_date in whole seconds",
                *(job.name, timetable.text),
            )
        if changes := _aligned(job, trigger, timetable, fired, now):
            job.modify(**changes)


def _aligned(
    job: Any, trigger: Any, timetable: Timetable, fired: datetime | None, now: datetime
) -> dict[str, Any]:
    """Return the changes that put an interval on its common times, but keep a time that the program chose."""
    changes = {} if trigger is job.trigger else {"trigger": trigger}
    # A paused job has no next run time.
    if job.next_run_time is None:
        return changes
    coming = job.next_run_time.astimezone(UTC)
    is_in_place = not changes if fired is None else not timetable.jitter and timetable.planned(coming)
    counted = coming - (fired or job.trigger.start_date).astimezone(UTC) + _ROUNDING
    is_from_trigger = (
        counted >= timedelta() and counted % trigger.interval <= timetable.jitter + 2 * _ROUNDING
    )
    if is_in_place or not is_from_trigger or (fired is None and coming <= now):
        return changes
    following = timetable.fires_after(fired or now)
    return changes | {"next_run_time": following and following.astimezone(trigger.timezone)}
