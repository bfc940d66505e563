"""Read and check Celery's beat entries, and turn each into a `ScheduledJob`.

Invariant: an entry that cannot be planned stops no other. It is in the reading with the reason, because a job
that was quietly left out would be noticed only by its missing results.
"""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import msgspec
from celery import Celery, beat
from celery.app.defaults import DEFAULTS
from celery.beat import ScheduleEntry
from celery.schedules import BaseSchedule

from jobguard.celery import send_locks
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.celery.beat.schedule.schedule_times import (
    celery_schedule,
    former_fingerprint,
    ignored_policies,
    times_said,
)
from jobguard.errors import ConfigurationError
from jobguard.inputs.masking import error_text
from jobguard.jobs.message_times import Timing, timing_of
from jobguard.jobs.order import PERIOD_MIN
from jobguard.jobs.policy import Policy, check_all, policy_of, stale_names, suggest
from jobguard.jobs.times import DAY, Cron, Every, times_of, within
from jobguard.runs.records.schedule import MESSAGE_BYTES_MAX, StoredSchedule, digest_of
from jobguard.settings import Settings


@dataclass(frozen=True, slots=True)
class Reading:
    """The jobs of a source, and why each of its other entries cannot be planned, both by name.

    In the readings of a project's own scheduler, an unchanged job is the same object as before.

    `disabled` has the disabled entries, as far as the scheduler shows them. `stale_policies` are the names in
    jobguard_jobs that no entry has. The reading began in the `term` of leadership with this number: see
    `JobSource.begin_term`.
    """

    jobs: dict[str, ScheduledJob] = field(default_factory=dict)
    unsent: dict[str, str] = field(default_factory=dict)
    disabled: frozenset[str] = frozenset()
    stale_policies: frozenset[str] = frozenset()
    term: int = 0

    def ignored_policies(self) -> dict[str, str]:
        """Return the jobs with policies that cannot apply to their schedules, each with their names."""
        return {
            name: ", ".join(job.ignored_policies) for name, job in self.jobs.items() if job.ignored_policies
        }


def read_entries(
    app: Celery, schedule: Mapping[str, Any], settings: Settings, last_sent: Mapping[str, datetime]
) -> Reading:
    """Return the jobs of these beat entries. Raises ConfigurationError for a mistake in jobguard_jobs."""
    # Check all policies first. A worker does not start with a wrong one either.
    check_all(settings.jobs)
    reading = Reading(stale_policies=stale_names(settings.jobs, schedule))
    for name, entry in schedule.items():
        try:
            policy = policy_of(settings.jobs, name)
            reading.jobs[name] = job_of(
                app, name, entry, policy, last_sent.get(name), settings.jobs.get(name, ())
            )
        except Exception as error:  # noqa: BLE001 - a project's own schedule class may raise anything
            reading.unsent[name] = why_unplanned(error)
    return reading


def why_unplanned(error: Exception) -> str:
    return str(error) if isinstance(error, ConfigurationError) else f"it cannot be read ({error_text(error)})"


def job_of(
    app: Celery,
    name: str,
    entry: Any,
    policy: Policy,
    last_sent: datetime | None = None,
    own_policies: Container[str] = (),
) -> ScheduledJob:
    """Return the job of one beat entry. Raises ConfigurationError if it cannot be planned.

    `own_policies` names those that are set for this job, and not for all.
    """
    times = within(times_said(name, entry.schedule, policy), None, policy.until)
    if policy.after and isinstance(times, Every) and times.period < PERIOD_MIN:
        raise ConfigurationError(f"beat entry {name!r} has after, so its interval must be a minute or more")
    deadline = app.conf.beat_cron_starting_deadline if isinstance(times, Cron) else None
    return ScheduledJob(
        name=name,
        task=entry.task,
        times=times,
        policy=policy,
        reruns=_reruns(app, entry.task, policy),
        plain=_plain_message(name, entry),
        digest=digest_of(entry.args, entry.kwargs),
        timing=_timing(app, entry),
        options=entry.options or {},
        former_fingerprint="" if policy.zone else former_fingerprint(entry.schedule, times),
        catch_up_within=DAY if deadline is None else timedelta(seconds=deadline),
        last_sent=last_sent,
        ignored_policies=ignored_policies(entry.schedule, times, policy, own_policies),
        locks_when_sent=bool(send_locks.library_of(app.tasks.get(entry.task))),
    )


def configured(app: Celery) -> Reading:
    """Return what a jobguard beat would read from this app. Raises ConfigurationError as it would."""
    check(app.conf.beat_schedule)
    stock = beat.Scheduler(app, lazy=True)
    stock.merge_inplace(app.conf.beat_schedule)
    stock.install_default_entries(stock.schedule)
    return read_entries(app, stock.schedule, Settings.from_app(app), {})


def _plain_message(name: str, entry: Any) -> PlainMessage | None:
    try:
        # The arguments may be a generator, which would be empty after one message.
        entry.args = tuple(entry.args or ())
        message = PlainMessage(list(entry.args), dict(entry.kwargs or {}), dict(entry.options or {}))
    except (TypeError, ValueError) as error:
        raise ConfigurationError(
            f"beat entry {name!r} cannot be sent: args is a list or tuple, as in (5,), and kwargs and "
            f"options are dicts ({error})"
        ) from None
    try:
        spelled = msgspec.json.encode([message.args, message.kwargs, message.options])
        decoded = PlainMessage(*msgspec.json.decode(spelled))
    except TypeError, ValueError, msgspec.MsgspecError:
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
    # `retry_on_worker_lost` is new in Celery 5.7.
    for option in ("acks_late", "retry_on_worker_lost"):
        if app.conf.get(f"task_{option}") if known is None else getattr(known, option, False):
            return 3
    return 0


def stored_entry(record: StoredSchedule) -> dict[str, Any]:
    """Return a stored definition as a beat entry's fields.

    Raises ValueError if only the app's code knows the planned times, as for a solar schedule.
    """
    return {
        "name": record.job,
        "task": record.task,
        "schedule": celery_schedule(times_of(record.fingerprint)),
        "args": record.args,
        "kwargs": record.kwargs,
        "options": record.options,
    }


# --- settings and keys that jobguard ignores or rejects ---

# A test compares these lists with Celery's source, so that it notices new settings.
IGNORED = {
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


def without_effect(app: Celery) -> Iterator[str]:
    """Yield a sentence about each setting that jobguard's beat ignores, with the reason."""
    for name, reason in IGNORED.items():
        value = app.conf.get(name)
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
