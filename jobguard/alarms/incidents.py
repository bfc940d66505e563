"""Decide whether a problem is new, is due for a reminder, or has recovered. Reads no clock.

People get one incident for each cause (`causes`), and the webhook one for each job (`webhook`). Both
follow this state machine:

    none ── NEW ──▶ reported ── RECOVERED ──▶ none
                      ▲   │
                      └───┘  CONTINUED or REPEATED; NEW if its event has changed

A job also looks healthy while its late run has only just started, after an operator has stopped its hanging
run, while its late run waits for another one, and while it is paused. None of that is a recovery.

Invariant: an incident about jobs ends only when each has succeeded, or has been disabled or removed.
"""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto

from jobguard.observe.facts.runs import occurrence_of
from jobguard.observe.health.job_health import JobHealth
from jobguard.runs.keys import REPEATS
from jobguard.runs.records.alarm import Sighting

AGAIN = timedelta(hours=1)
"""If later runs have the same problem, it is reported again, but not sooner than this after the last time.

So a job that fails every night is reported each night, and one that fails every second is reported each hour.
"""


class Change(Enum):
    NEW = auto()
    CONTINUED = auto()  # there is nothing to report
    REPEATED = auto()
    RECOVERED = auto()


@dataclass(frozen=True, slots=True)
class Reported:
    """The last report of an incident. It is over when its `jobs` have recovered, or else when it is gone."""

    at: datetime
    event: str
    runs: str
    jobs: Mapping[str, Sighting]
    is_hidden: bool = False  # by a worse problem, so it may not be gone


@dataclass(frozen=True, slots=True)
class Present:
    """A problem that is worth an alarm now. `runs` differs as soon as other runs have it."""

    event: str
    runs: str
    is_muted: bool = False


def changes(
    reported: Mapping[str, Reported],
    present: Mapping[str, Present],
    jobs: Mapping[str, JobHealth],
    unended: Container[str],
    now: datetime,
    remind: timedelta = timedelta.max,
) -> Iterator[tuple[str, Change]]:
    """Yield the key of each incident that has recovered, and then of each present one, with its change.

    `unended` has the ids of the open runs. A problem of the same runs is repeated only after `remind`.
    """
    lasting = {}
    for key, last in reported.items():
        recovered = (
            name not in jobs or has_recovered(jobs[name], seen, unended) for name, seen in last.jobs.items()
        )
        if all(recovered) if last.jobs else (key not in present and not last.is_hidden):
            yield key, Change.RECOVERED
        else:
            lasting[key] = last
    for key, each in present.items():
        if key not in lasting or lasting[key].event != each.event:
            yield key, Change.NEW
        elif each.is_muted or now - lasting[key].at < (remind if each.runs == lasting[key].runs else AGAIN):
            yield key, Change.CONTINUED
        else:
            yield key, Change.REPEATED


def event_of(job: JobHealth) -> str:
    """Return the event of a job's problem; empty if it has none that ever raises an alarm."""
    return job.kind.row.event if job.kind else ""


def is_alarming(job: JobHealth) -> bool:
    """Whether a job has a problem that is worth an alarm. `alert_after` counts only runs that have ended."""
    is_tolerated = job.kind and job.kind.is_verdict and max(job.failed_in_a_row, 1) < job.about.alert_after
    return bool(event_of(job)) and not is_tolerated


def has_recovered(job: JobHealth, seen: Sighting, unended: Container[str]) -> bool:
    """Whether the job has no problem now, and is disabled, or has succeeded since the alarm's run ended."""
    if job.disabled:
        return not event_of(job)
    if event_of(job) or not job.last_succeeded:
        return False
    if seen.run_id in unended:
        return False
    assert job.last_run
    # Planned times need no clocks that agree. But a run that was due between the alarm's run and the alarm
    # may have succeeded long before, if the alarm is about a backfill.
    planned = planned_time(seen.run_id, seen.since) or seen.at
    if planned <= job.last_run < planned + REPEATS or job.last_run >= max(planned, seen.at):
        return True
    return job.succeeded_at is not None and job.succeeded_at > seen.at


def planned_time(run_id: str, since: datetime | None) -> datetime | None:
    """Return the planned time of an alarm's run. A run without an id is late since that time."""
    return occurrence_of(run_id).nominal if run_id else since
