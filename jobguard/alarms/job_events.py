"""Decide which events the webhook gets: it has one incident for each job."""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from datetime import datetime
from hashlib import sha256

from jobguard.alarms.incidents import (
    Change,
    Present,
    Reported,
    changes,
    event_of,
    is_alarming,
    planned_time,
)
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.problems import KINDS
from jobguard.runs.records.alarm import Sighting
from jobguard.runs.webhook_events import RECOVERED, JobEvent


def news(
    jobs: Iterable[JobHealth],
    told: Mapping[str, JobEvent],
    now: datetime,
    *,
    late_jobs: bool = True,
    acknowledged: Collection[str] = (),
    unended: Container[str] = (),
) -> Iterator[JobEvent]:
    """Yield the events that are new since `told`, which has the last event of each unhealthy job.

    Without `late_jobs`, nothing is said about jobs that are late at the moment. The event of a job that
    is `acknowledged` is not repeated. `unended` has the ids of the runs that have not ended.
    """
    by_name = {each.job: each for each in jobs}
    reported = {
        name: Reported(
            last.at,
            last.event,
            last.run_id,
            {name: Sighting(at=last.at, run_id=last.run_id, since=last.since)},
        )
        for name, last in told.items()
    }
    present = {
        name: Present(event_of(job), job.run_id, is_muted=name in acknowledged)
        for name, job in by_name.items()
        if is_alarming(job) and (late_jobs or event_of(job) != "late")
        if name not in told or not _is_old(job, told[name])
    }
    for name, change in changes(reported, present, by_name, unended, now):
        job, last = by_name.get(name), told.get(name)
        if job is None:
            yield _event(RECOVERED, JobHealth(job=name, state="removed"), last, now, "The job was removed.")
        elif change is Change.RECOVERED:
            why = "The job was disabled. It has not recovered." if job.disabled else "A run has succeeded."
            yield _event(RECOVERED, job, last, now, why)
        elif change is not Change.CONTINUED:
            yield _event(event_of(job), job, last, now, job.why)


def _is_old(job: JobHealth, last: JobEvent) -> bool:
    """Whether a verdict shows again only because the run of the `last` event is no longer late or hanging.

    That run is newer than the verdict's. Or it is older, as when it is caught up, and has hidden the verdict.
    """
    planned = planned_time(last.run_id, last.since)
    is_earlier = bool(planned and job.last_run and job.last_run < planned)
    return job.state == job.last_verdict and (is_earlier or job.last_run == last.hidden_run)


def _hidden_run(job: JobHealth, last: JobEvent | None) -> datetime | None:
    """Return the job's last ended run, if a late or hanging one hides a verdict that was reported already."""
    if (job.kind and job.kind.is_verdict) or last is None:
        return None
    was_verdict = last.state in KINDS and KINDS[last.state].is_verdict
    reported = planned_time(last.run_id, last.since) if was_verdict else last.hidden_run
    return reported if reported == job.last_run else None


def _event(event: str, job: JobHealth, last: JobEvent | None, now: datetime, why: str) -> JobEvent:
    # If the store's answer is lost, the same event is found again, and must have the same id.
    facts = (job.job, event, job.run_id, str(job.since), last.id if last else "")
    return JobEvent(
        id=sha256("\n".join(facts).encode()).hexdigest()[:32],
        at=now,
        event=event,
        job=job.job,
        state=job.state,
        why=why,
        since=job.since,
        run_id=job.run_id,
        about=job.about,
        hidden_run=_hidden_run(job, last),
    )
