"""Decide whether a job has recovered from the problem of its last alarm.

A job also looks healthy while its late run has only just started, after an operator has stopped its hanging
run, while its late run waits for another one, and while it is paused. None of that is a recovery.

Invariant: recovered means that a run has succeeded.
"""

from collections.abc import Container
from datetime import datetime

from jobguard.observe.facts.runs import occurrence_of
from jobguard.observe.health.job_health import JobHealth
from jobguard.runs.keys import REPEATS


def has_recovered(
    job: JobHealth, unended: Container[str], *, run_id: str, since: datetime | None, at: datetime
) -> bool:
    """Whether the job has no problem now, the alarm's run has ended, and a run has succeeded since the alarm.

    `unended` has the ids of the runs that have not ended. `run_id` and `since` are what the job's health had
    when the alarm was raised, and `at` is that time.
    """
    if (job.troubled and job.state != "slower") or not job.last_succeeded:
        return False
    if run_id in unended:
        return False
    assert job.last_run
    # Planned times need no clocks that agree. But a run that was due between the alarm's run and the alarm
    # may have succeeded long before, if the alarm is about a backfill.
    planned = planned_time(run_id, since) or at
    if planned <= job.last_run < planned + REPEATS or job.last_run >= max(planned, at):
        return True
    return job.succeeded_at is not None and job.succeeded_at > at


def is_old_news(job: JobHealth, *, run_id: str, since: datetime | None) -> bool:
    """Whether the job shows an earlier verdict again, as when the alarm's run has started or was skipped."""
    planned = planned_time(run_id, since)
    return bool(job.state == job.last_verdict and planned and job.last_run and job.last_run < planned)


def planned_time(run_id: str, since: datetime | None) -> datetime | None:
    """Return the planned time of an alarm's run. A run without an id is late since that time."""
    return occurrence_of(run_id).nominal if run_id else since
