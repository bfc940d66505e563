"""Say which jobs are paused, silenced or gone. No run of theirs would draw attention to them.

A pause is an operator's order, so it is only advice. But no migration needs all jobs paused for a day, and
that is how a deploy script leaves them if it dies before its resume. So such a pause becomes urgent, unless
it has an end.

This module decides from the facts that it is given, and reads nothing.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import Kind
from jobguard.observe.wording import as_argument, as_lines, named, utc_minute
from jobguard.runs.records.schedule import CLEAN_UP, GONE_FOR, Gone

FORGOTTEN_AFTER = timedelta(days=1)

_ORDERS_NAMED = 5
_REASON_MAX = 200


def absent_jobs(
    jobs: Sequence[JobHealth], gone: Mapping[str, Gone], now: datetime, *, is_empty: bool
) -> Iterator[Concern]:
    """Yield at most one concern each for the jobs that are gone, paused and silenced.

    `gone` has the withdrawn jobs that are not back. `is_empty` says that the beats' own schedule has no job.
    """
    # A record of a job that is not recurring is about a one-off that was cancelled.
    gone = {job: record for job, record in gone.items() if record.recurring}
    if is_empty and gone:
        yield _gone(Kind.ALL_GONE, gone)
    elif recent := {job: record for job, record in gone.items() if now - record.at < GONE_FOR}:
        yield _gone(Kind.GONE, recent)
    expected = [health for health in _own(jobs) if not health.disabled]
    if paused := [health for health in expected if health.paused]:
        yield _paused(paused, len(expected), now)
    if silent := [health for health in jobs if health.silenced_until]:
        yield silenced(silent)


def nothing_runs(jobs: Sequence[JobHealth]) -> str:
    """Say that all jobs are paused or disabled; empty if one of them is neither, or if there are none."""
    own = _own(jobs)
    if not own or not all(job.paused or job.disabled for job in own):
        return ""
    how = " or ".join(sorted({"disabled" if job.disabled else "paused" for job in own}, reverse=True))
    return f"All {len(own):,} jobs are {how}." if own[1:] else f"The only job is {how}."


def _own(jobs: Sequence[JobHealth]) -> list[JobHealth]:
    """Leave out Celery's clean-up job, which `status` itself advises to pause."""
    return [job for job in jobs if job.job != CLEAN_UP]


def _gone(kind: Kind, gone: Mapping[str, Gone]) -> Concern:
    last = max(gone.values(), key=lambda record: record.at)
    concern = system_concern(kind, since=last.at, jobs=sorted(gone), host=last.by, **_names([*gone]))
    if kind is not Kind.GONE:
        return concern
    return replace(_with_subject(concern), is_routine=all(record.was_row for record in gone.values()))


def _paused(jobs: Sequence[JobHealth], of: int, now: datetime) -> Concern:
    def order(job: JobHealth) -> str:
        until = f"until {utc_minute(job.paused_until)}" if job.paused_until else "without an end"
        since = f" on {job.paused_since.astimezone(UTC):%Y-%m-%d}" if job.paused_since else ""
        return f"Paused by {job.paused_by}{since}, {until}{_because(job.paused_why)}"

    facts = _names([job.job for job in jobs])
    if jobs[1:]:
        facts["jobs_are"] = f"All {of:,} jobs are" if len(jobs) == of else f"{len(jobs):,} of {of:,} jobs are"
    is_forgotten = len(jobs) == of and all(
        job.paused_since and now - job.paused_since >= FORGOTTEN_AFTER and not job.paused_until
        for job in jobs
    )
    concern = system_concern(
        Kind.PAUSED,
        # This is part of the cause, so acknowledging the earlier advice does not mute the alarm.
        is_forgotten,
        urgent=is_forgotten,
        since=min((job.paused_since for job in jobs if job.paused_since), default=None),
        jobs=sorted(job.job for job in jobs),
        text=_orders(jobs, order),
        **facts,
    )
    if len(pauses := {(job.paused_by, job.paused_why, job.paused_until) for job in jobs}) == 1:
        by, why, until = pauses.pop()
        concern = replace(concern, paused_by=by, paused_why=why, paused_until=until)
    return _with_subject(concern)


def silenced(jobs: Sequence[JobHealth]) -> Concern:
    def order(job: JobHealth) -> str:
        assert job.silenced_until
        until = utc_minute(job.silenced_until)
        return f"Silenced by {job.silenced_by} until {until}{_because(job.silenced_why)}"

    names = sorted(job.job for job in jobs)
    return _with_subject(
        system_concern(Kind.SILENCED, jobs=names, text=_orders(jobs, order), **_names(names))
    )


def _orders(jobs: Iterable[JobHealth], order: Callable[[JobHealth], str]) -> str:
    """Say in a sentence each what operators have ordered, and for which jobs."""
    together: dict[str, list[str]] = {}
    for job in jobs:
        together.setdefault(order(job), []).append(job.job)
    # The headline names a single job.
    if sum(map(len, together.values())) == 1:
        return f"{next(iter(together))}."
    first = [f"{text}: {named(names)}." for text, names in together.items()][:_ORDERS_NAMED]
    others = [name for names in [*together.values()][_ORDERS_NAMED:] for name in names]
    return as_lines(first) + (f"\nAlso: {named(others)}." if others else "")


def _names(jobs: Sequence[str]) -> dict[str, Any]:
    if jobs[1:]:
        return {"jobs_are": f"{len(jobs):,} jobs are", "them": named(jobs), "name": "JOB"}
    (job,) = jobs
    return {"jobs_are": f"{job} is", "them": job, "name": as_argument(job)}


def _with_subject(concern: Concern) -> Concern:
    """Count the jobs in the subject, because "The schedule: paused" would say too much."""
    jobs = concern.jobs
    return replace(concern, subject=f"{len(jobs):,} jobs" if jobs[1:] else "1 job")


def _because(reason: str) -> str:
    return f" ({reason[:_REASON_MAX]}{'…' * (len(reason) > _REASON_MAX)})" if reason else ""
