"""Follow a scheduler's jobs by its events, so that the executor knows them without reading the job store.

`KnownJobs` also keeps each interval on the times that all processes share. APScheduler adds an interval to
the time at which the job last fired. Say that an hourly job fires at 10:00:51, because of its jitter. Its
later runs would drift away from those of the other processes, and this process would no longer stand by for
them. So `KnownJobs` moves the next run back to 11:00, plus a new jitter.
"""

import logging
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler import events
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.base import STATE_RUNNING
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.apscheduler.job_names import JobCall, name_of
from jobguard.apscheduler.timetable import (
    UNIX_EPOCH,
    Timetable,
    anchored,
    changes_to_align,
    has_default_start,
    is_date_trigger,
)
from jobguard.errors import ConfigurationError

log = logging.getLogger("jobguard.apscheduler")
_EVENTS = (
    events.EVENT_SCHEDULER_STARTED
    | events.EVENT_ALL_JOBS_REMOVED
    | events.EVENT_JOB_ADDED
    | events.EVENT_JOB_MODIFIED
    | events.EVENT_JOB_REMOVED
    | events.EVENT_JOB_SUBMITTED
)


@dataclass(slots=True)
class KnownJob:
    """What this process remembers of a job.

    - `name` is the job's name in the store. It stays, even if the job changes its own arguments.
    - `first` is the job's next_run_time when it was added.
    - `latest` is the latest planned time for which it has fired.
    - `times` is the text of its `timetable`. It is empty while the program pauses the job.
    - `since` is when this process got these times.
    - `is_stored` says that these times have reached the store.
    - `work` is the digest of its arguments.
    - `grace` is its misfire_grace_time, and is None if its runs are never too late.
    - `outlives_process`: it is a one-off job that a later process finds in the job store, by the same name.
    """

    name: str
    first: datetime | None
    latest: datetime | None = None
    times: str = ""
    since: datetime = UNIX_EPOCH
    is_stored: bool = False
    work: str = ""
    timetable: Timetable | None = None
    grace: timedelta | None = None
    outlives_process: bool = False

    def run_of(self, fired: datetime, timetable: Timetable, *, catches_up: bool) -> tuple[datetime, bool]:
        """Return the planned time of the run that has `fired`, and whether it is an extra run at start-up.

        If the program has chosen the time, as with `next_run_time=now`, that is an extra run with its own
        time.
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
        if name.is_guess and any(other.name == name.text for other in self._by_id.values()):
            raise ConfigurationError(
                f'job "{job}" does not run, because it looks like another: give it an id'
            )
        if name.is_guess:
            log.warning(
                'Give job "%s" an id. Processes cannot compare its objects, so %s',
                job,
                "every process that adds it will run it"
                if is_date_trigger(job.trigger)
                else "all jobs that differ only in them count as one",
            )
        known = KnownJob(name.text, job.next_run_time)
        # A one-off job is not remembered, because in a shared job store another process may remove it.
        if is_date_trigger(job.trigger):
            job_store = self._scheduler._lookup_jobstore(job._jobstore_alias)
            known.outlives_process = not (isinstance(job_store, MemoryJobStore) or name.is_guess)
        else:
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
        """Note a job's present times and arguments. Move an interval back to the common times if needed."""
        if job is None or job.executor != self._alias or is_date_trigger(job.trigger):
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
        if known.timetable:
            timetable.take_over_from(known.timetable)
        known.timetable = timetable
        known.grace = timedelta(seconds=job.misfire_grace_time) if job.misfire_grace_time else None
        if known.times != times:
            known.since = now
            known.times = times
            known.is_stored = False
        if not isinstance(trigger, IntervalTrigger):
            return
        if trigger.start_date > job.trigger.start_date and not has_default_start(job.trigger, now):
            log.warning(
                'Job "%s" runs %s, and ignores the time of day in its start_date, which has microseconds and '
                "so differs between processes. Give it a fixed start_date in whole seconds",
                *(job.name, timetable.text),
            )
        if changes := changes_to_align(job, trigger, timetable, fired, now):
            job.modify(**changes)
