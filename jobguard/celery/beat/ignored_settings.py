"""Name the settings of Celery's own beat that have no effect with jobguard, and reject unreadable entries.

A test compares these lists with Celery's source, so that it notices new settings.
"""

from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Any

from celery import Celery
from celery.app.defaults import DEFAULTS
from celery.beat import ScheduleEntry
from celery.schedules import BaseSchedule

from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import suggest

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
    for name, reason in IGNORED.items():
        value = (
            schedule_filename
            if name == "beat_schedule_filename" and schedule_filename
            else app.conf.get(name)
        )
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
