"""Measure how long jobguard has held up the scheduler's thread, so that this time makes no job late.

A scheduler works in passes. In each pass it submits all jobs that are due, and then tells its listeners about
each of them. APScheduler's own executor needs almost no time for that, but jobguard starts a thread for each
job, and those threads compete with the scheduler for the CPU.

Say that 300 jobs are due at 02:00:00, with the default grace time of one second. The last of them is
submitted at 02:00:04. It still counts as punctual, because its pass began at 02:00:00. So does a job that was
due at 02:00:02, because it only had to wait for that pass.
"""

from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler import events

_LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)


class OwnDelay:
    """Follows the passes of one scheduler. Only the scheduler's thread may use it."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._began = _LONG_AGO
        self._previous_began = _LONG_AGO
        self._previous_ended = _LONG_AGO
        # A pass lasts until the listeners have heard of all its jobs.
        self._unannounced: set[str] = set()
        scheduler.add_listener(self._on_submitted, events.EVENT_JOB_SUBMITTED)

    def close(self) -> None:
        self._scheduler.remove_listener(self._on_submitted)

    def note_submission(self, job_id: str, fired: datetime) -> None:
        """Note that the scheduler submits a job. If it was due after the pass began, this is a new pass."""
        if not self._unannounced or fired > self._began:
            self._unannounced.clear()
            self._began = datetime.now(UTC)
        self._unannounced.add(job_id)

    def lateness(self, fired: datetime) -> timedelta:
        """Return how late a run of the present pass would be without jobguard."""
        behind_previous = self._previous_ended - max(fired, self._previous_began)
        return self._began - fired - max(behind_previous, timedelta())

    def _on_submitted(self, event: Any) -> None:
        if event.job_id in self._unannounced:
            self._unannounced.remove(event.job_id)
            self._previous_began = self._began
            self._previous_ended = datetime.now(UTC)
