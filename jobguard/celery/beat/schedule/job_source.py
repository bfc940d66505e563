"""Where a beat's jobs come from: `beat_schedule`, or a project's scheduler (`kept_scheduler.kept_jobs`)."""

import copy
import math
from collections.abc import Container, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Protocol

from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.role import Condition
from jobguard.celery.beat.schedule import former_beat
from jobguard.celery.beat.schedule.definitions import Planned
from jobguard.celery.beat.schedule.entries import Reading, check, read_entries, without_effect
from jobguard.celery.beat.send.publisher import Publisher
from jobguard.celery.beat.send.sending import RunToSend, SendResult
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.schedule import CODE
from jobguard.settings import Settings
from jobguard.system.clock import boottime

logger = get_logger("jobguard.beat")

_RETIRE_AGAIN_S = 10.0


class JobSource(Protocol):
    """Gives the loop its jobs, and sends their messages. A method with a body may be left as it is.

    `name` is stored as the `source` of its jobs. `loaded_at` is by `boottime`, and of two schedules with the
    same version, the later one is installed. `reading` is the latest one, and any thread may read it.
    """

    name: str
    loaded_at: float
    reading: Reading

    def load(self) -> None:
        """Load the jobs as beat starts. Raises ConfigurationError if none can be planned."""

    def refresh(self) -> None:
        """Bring `reading` up to date, at the start of a tick. A new `loaded_at` counts as a deploy."""

    def send(self, publisher: Publisher, message: RunToSend) -> SendResult:
        """Send the message of a run, whose job may also come from the store."""

    def added_to(self, beat: Condition) -> Condition:
        """Return the condition of a beat with what is wrong with this source."""
        return beat

    def can_read(self) -> bool:
        """Test whether the jobs can be read now. A probe calls this, so it may wait."""
        return True

    def begin_term(self) -> int:
        """Return the `term` of the readings that begin from now on. Only they may change stored jobs."""
        return 0

    def count_runs(
        self, store: LeaderStore, planned: Mapping[str, Planned], open_runs: Container[Occurrence]
    ) -> None:
        """Note the runs that were sent and are not among the `open_runs` any more."""
        return

    def note_planned(self) -> None:
        """Note that this beat or another one plans the jobs. Any thread may call this."""
        return

    def end_term(self) -> None:
        return


class BeatSchedule(JobSource):
    """The entries of `beat_schedule` and Celery's own, which `scheduler.schedule` holds."""

    def __init__(self, scheduler: Any, settings: Settings, schedule_filename: str | None) -> None:
        self.name = CODE
        self.loaded_at = boottime()
        self.reading = Reading()
        self._scheduler = scheduler
        self._settings = settings
        self._schedule_filename = schedule_filename
        self._last_sent: Mapping[str, datetime] = {}
        self._note: former_beat.TakeoverNote | None = None
        self._has_taken_over = False
        self._retire_at = 0.0

    def load(self) -> None:
        scheduler = self._scheduler
        app = self._scheduler.app
        check(app.conf.beat_schedule)
        for text in without_effect(app):
            logger.info("jobguard: %s", text)
        self._last_sent = former_beat.last_sent(app, self._schedule_filename)
        if self._last_sent and self._schedule_filename:
            self._note = former_beat.TakeoverNote(self._schedule_filename, self._last_sent)
            self._has_taken_over = self._note.exists()
        scheduler.merge_inplace(app.conf.beat_schedule)
        scheduler.install_default_entries(scheduler.schedule)
        self._read()

    def refresh(self) -> None:
        # Do not use Celery's `schedules_equal`, which would compare each entry with itself, field by field.
        if self._scheduler.schedule != self._scheduler.old_schedulers:
            self._read()

    def _read(self) -> None:
        scheduler = self._scheduler
        scheduler.old_schedulers = copy.copy(scheduler.schedule)
        reading = read_entries(scheduler.app, scheduler.old_schedulers, self._settings, self._last_sent)
        self.reading = _taken_over(reading) if self._has_taken_over else reading
        self.loaded_at = boottime()

    def count_runs(
        self, store: LeaderStore, planned: Mapping[str, Planned], open_runs: Container[Occurrence]
    ) -> None:
        """Note the takeover once the store has the jobs, and with them the runs that the switch has lost."""
        if planned:
            self.note_planned()
        if self._note is None or self._has_taken_over:
            return
        if all(name in planned for name in self._last_sent if name in self.reading.jobs):
            self._note.write()
            self._has_taken_over = True

    def note_planned(self) -> None:
        # If jobguard never gets this far, the team goes back to Celery's beat, whose file is still right.
        if self._schedule_filename and boottime() >= self._retire_at:
            is_done = former_beat.retire_file(self._schedule_filename)
            self._retire_at = math.inf if is_done else boottime() + _RETIRE_AGAIN_S

    def end_term(self) -> None:
        # The next term may be in a new store.
        if self._has_taken_over:
            self.reading = _taken_over(self.reading)

    def send(self, publisher: Publisher, message: RunToSend) -> SendResult:
        scheduler = self._scheduler
        name = message.job.name
        entry = None if message.job.stored else scheduler.old_schedulers[name]
        result = publisher.send_entry(message, entry)
        if result.has_left and entry is not None and scheduler.schedule.get(name) is entry:
            # Celery replaces an entry that was sent. That is no change of the schedule.
            scheduler.old_schedulers[name] = scheduler.reserve(entry)
        return result


def _taken_over(reading: Reading) -> Reading:
    jobs = {name: replace(job, is_taken_over=True) for name, job in reading.jobs.items()}
    return replace(reading, jobs=jobs)
