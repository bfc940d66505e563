"""Where a beat's jobs come from: `beat_schedule`, or a project's scheduler (`kept_scheduler.kept_jobs`)."""

import copy
from collections.abc import Mapping
from typing import Any, Protocol

from celery.utils.log import get_logger

from jobguard.celery.beat.dispatcher import SendResult, has_left
from jobguard.celery.beat.entries import check, jobs, without_effect
from jobguard.celery.beat.job import Job
from jobguard.celery.beat.publisher import Publisher
from jobguard.celery.beat.term import Term
from jobguard.errors import ConfigurationError
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import CODE
from jobguard.settings import Settings
from jobguard.system.clock import boottime

logger = get_logger("jobguard.beat")


class JobSource(Protocol):
    """Gives the loop its jobs, and sends their messages. A method with a body may be left as it is."""

    name: str  # stored as the `source` of its jobs
    loaded_at: float  # by `boottime`; of two schedules with the same version, the later one is installed

    def load(self) -> None:
        """Load the jobs as beat starts. Raises ConfigurationError if one cannot be planned."""

    def jobs(self) -> Mapping[str, Job]:
        """Return the jobs by name. Any thread may call this."""

    def send(self, publisher: Publisher, record: Open, job: Job) -> SendResult:
        """Send the message of a run, whose job may also come from the store."""

    def reload(self) -> bool:
        """Return True if the jobs were replaced as by a deploy, so that a new term begins."""
        return False

    def unsent(self) -> tuple[Mapping[str, str], str]:
        """Return why each entry that is no job is not sent, and why the entries cannot be read, if so."""
        return {}, ""

    def begin_term(self, term: Term) -> None:
        return

    def follow(self, term: Term) -> None:
        """Bring changes of single jobs into the term. The leader calls this in each tick, before it plans."""
        return

    def end_term(self) -> None:
        return


class BeatSchedule(JobSource):
    """The entries of `beat_schedule` and Celery's own, which `scheduler.schedule` holds."""

    def __init__(self, scheduler: Any, settings: Settings, schedule_filename: str | None) -> None:
        self.name, self.loaded_at = CODE, boottime()
        self._scheduler, self._settings, self._schedule_filename = scheduler, settings, schedule_filename
        self._jobs: dict[str, Job] = {}
        self._entries: dict[str, Any] = {}  # the active entries, without a rejected change

    def load(self) -> None:
        scheduler, entries = self._scheduler, self._scheduler.app.conf.beat_schedule
        check(entries)
        for text in without_effect(scheduler.app, self._schedule_filename):
            logger.info("jobguard: %s", text)
        scheduler.merge_inplace(entries)
        scheduler.install_default_entries(scheduler.schedule)
        self._read_entries()

    def jobs(self) -> Mapping[str, Job]:
        return self._jobs

    def reload(self) -> bool:
        """Load entries that were changed while beat runs. If one cannot be planned, keep all the old ones."""
        # `schedules_equal` would compare entries with themselves, field by field.
        if self._scheduler.schedule == self._scheduler.old_schedulers:
            return False
        try:
            self._read_entries()
        except ConfigurationError as error:
            logger.error("jobguard: the schedule was changed, but the previous one stays active: %s", error)
            return False
        return True

    def _read_entries(self) -> None:
        scheduler = self._scheduler
        scheduler.old_schedulers = copy.copy(scheduler.schedule)
        self._jobs = jobs(scheduler.app, scheduler.schedule, self._settings)
        self._entries, self.loaded_at = copy.copy(scheduler.schedule), boottime()

    def send(self, publisher: Publisher, record: Open, job: Job) -> SendResult:
        scheduler, entry = self._scheduler, None if job.stored else self._entries[job.name]
        sent = publisher.send_entry(record, job, entry)
        if has_left(sent) and entry is not None and scheduler.schedule.get(job.name) is entry:
            # Celery replaces an entry that was sent. That is no change of the schedule.
            self._entries[job.name] = scheduler.old_schedulers[job.name] = scheduler.reserve(entry)
        return sent
