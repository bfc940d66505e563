"""Follow a scheduler's jobs: name each of them, and keep intervals on their common times.

APScheduler adds an interval to the time at which the job last fired. So jitter and an extra run would move
all later runs of this process, and it would no longer stand by for the others.
"""

import hashlib
import inspect
import logging
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from types import ModuleType
from typing import Any

from apscheduler import events
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.apscheduler.triggers import Timetable, anchored, has_default_start, is_one_off, without_anchor
from jobguard.errors import ConfigurationError

log = logging.getLogger("jobguard.apscheduler")

_RANDOM_ID = re.compile(r"[0-9a-f]{12}4[0-9a-f]{3}[89ab][0-9a-f]{15}")  # uuid4().hex
_ROUNDING = timedelta(milliseconds=1)  # APScheduler adds intervals as floats
_EVENTS = (
    events.EVENT_SCHEDULER_STARTED
    | events.EVENT_ALL_JOBS_REMOVED
    | events.EVENT_JOB_ADDED
    | events.EVENT_JOB_MODIFIED
    | events.EVENT_JOB_REMOVED
    | events.EVENT_JOB_SUBMITTED
)


@dataclass(frozen=True, slots=True)
class Name:
    """A job's name in the store. `is_guess` says that the name cannot tell this job from all others."""

    text: str
    is_guess: bool = False


class Work:
    """What a job calls, as far as all processes see it alike. Objects among its arguments are left out."""

    def __init__(self, job: Any) -> None:
        self.has_objects = False
        function, given = inspect.unwrap(job.func, stop=inspect.ismethod), [job.args, job.kwargs]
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
            self.has_objects = True  # the state of an object or a closure is an argument, too
        if self.function.endswith("<lambda>"):
            given.append(function.__code__.co_names)
        self.arguments = [self._plain(each) for each in given]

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
    """Return a job's id. A random one differs between processes, so function, arguments and trigger count."""
    if not _RANDOM_ID.fullmatch(job.id):
        return Name(job.id)
    work = Work(job)
    function = f"{work.module}.{work.function}"
    if work.has_objects and is_one_off(job.trigger):
        # Requests add such jobs, each for its own object. A time with a fraction is in one process only.
        return Name(f"{function}-{job.id}", is_guess=not job.trigger.run_date.microsecond)
    digest = hashlib.sha256(ascii([work.arguments, without_anchor(job.trigger)]).encode()).hexdigest()
    return Name(f"{function}-{digest[:12]}", is_guess=work.has_objects)


@dataclass(slots=True)
class KnownJob:
    """What this process remembers of a job. Its name stays, even if the job changes its own arguments."""

    name: str
    first: datetime | None  # its next_run_time when it was added
    latest: datetime | None = None  # the latest planned time for which it has fired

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
        self._scheduler, self._alias = scheduler, alias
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
                if is_one_off(job.trigger)
                else "all jobs that differ only in them count as one",
            )
        known = KnownJob(name.text, job.next_run_time)
        if not is_one_off(job.trigger):  # in a shared job store, another process may be the one to remove it
            self._by_id[job.id] = known
        return known

    def _on_event(self, event: Any) -> None:
        with self._scheduler._jobstores_lock:  # so that no pause comes between reading a job and moving it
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
        if job is None or job.executor != self._alias or is_one_off(job.trigger):
            return
        now = datetime.now(UTC)
        try:
            trigger = anchored(job.trigger, now, job.next_run_time)
            timetable = Timetable(trigger, now)
            self.get(job)
        except ConfigurationError as error:  # each of its runs raises this again
            log.error("%s", error)
            return
        if not isinstance(trigger, IntervalTrigger):
            return
        if trigger.start_date > job.trigger.start_date and not has_default_start(job.trigger, now):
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
    if job.next_run_time is None:  # paused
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
