"""Decide which events to report about the jobs: new problems, and recoveries.

Whether a job is unhealthy is decided in `health.job_health`, as for the first page.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from hashlib import sha256

from jobguard.observe.health.concern import ENDED
from jobguard.observe.health.job_health import JobHealth
from jobguard.observe.health.recovery import has_recovered, is_old_news, planned_time
from jobguard.runs.records.run import Verdict
from jobguard.runs.webhook_events import RECOVERED, JobEvent

EVENTS = {
    "hanging": "hanging",
    "not planned": "late",
    "not published": "late",
    "not started": "late",
    Verdict.LATE: "late",
    Verdict.FAILED: "failed",
    Verdict.LOST: "lost",
    Verdict.UNRECORDED: "lost",
    Verdict.MISSED: "missed",
    Verdict.EXPIRED: "missed",
    Verdict.UNCLAIMED: "missed",
}
"""The event for each state of an unhealthy job. A job that is only slower than last month has none."""

AGAIN = timedelta(hours=1)
"""If a later run has the same problem, the event comes again, but not sooner than this after the last one.

So a job that fails every night is reported each night, and one that fails every second is reported each hour.
"""


def is_alarming(job: JobHealth) -> bool:
    """Whether a job has a problem that is worth an alarm. `alert_after` counts only runs that have ended."""
    return job.state in EVENTS and (
        job.state not in ENDED or job.about.alert_after <= max(job.failed_in_a_row, 1)
    )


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
    gone = dict(told)
    for job in jobs:
        last = gone.pop(job.job, None)
        if job.state not in EVENTS:
            if last and has_recovered(job, unended, run_id=last.run_id, since=last.since, at=last.at):
                yield _event(RECOVERED, job, last, now, "A run has succeeded.")
            continue
        if last and _is_old_news(job, last):
            continue
        event = EVENTS[job.state]
        if (event == "late" and not late_jobs) or not is_alarming(job):
            continue
        again = last and last.run_id != job.run_id and now - last.at >= AGAIN and job.job not in acknowledged
        if not last or last.event != event or again:
            yield _event(event, job, last, now, job.why)
    for name, last in gone.items():
        yield _event(RECOVERED, JobHealth(job=name, state="removed"), last, now, "The job was removed.")


def _is_old_news(job: JobHealth, last: JobEvent) -> bool:
    """Whether a verdict shows again only because the run of the `last` event is no longer late or hanging.

    That run may be older than the verdict's, as when it is caught up.
    """
    was_hidden = job.state == job.last_verdict and job.last_run == last.hidden_run
    return was_hidden or is_old_news(job, run_id=last.run_id, since=last.since)


def _hidden_run(job: JobHealth, last: JobEvent | None) -> datetime | None:
    """Return the job's last ended run, if a late or hanging one hides a verdict that was reported already."""
    if job.state in ENDED or last is None:
        return None
    reported = planned_time(last.run_id, last.since) if last.state in ENDED else last.hidden_run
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
