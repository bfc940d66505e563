"""Decide from when on a running run counts as hanging.

No fixed time suits all jobs, so each is compared with its own past. If the import's longest recent run took
two minutes, a run hangs after six. A checkpoint starts that time again. The job's `alert_if_running` replaces
this rule, and a run does not hang before its task's own time limit.
"""

from datetime import UTC, datetime, timedelta

from jobguard.jobs.policy import WAIT_MIN_S
from jobguard.observe.facts.runs import Run
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.summary.job_summary import EACH_DAY_KEPT, JobSummary, usual

KNOWN_MIN = 3
"""This many durations show what is usual. With fewer, a run hangs after one period of its job.

If there are any, it also hangs after FAR_LONGER times the longest, but no sooner than `_UNSURE_HANG`.
"""
_UNSURE_HANG = timedelta(hours=1)
FAR_LONGER = 3
SHORTEST_HANG = timedelta(minutes=1)
"""A run hangs after FAR_LONGER times the longest recent duration, but no sooner than SHORTEST_HANG."""

_SHORTEST_ALLOWED = timedelta(seconds=WAIT_MIN_S)
# After its time limit, a run gets this long to receive its verdict.
_STOPPING = timedelta(seconds=10)
_NEVER = datetime.max.replace(tzinfo=UTC)


def may_hang(run: Run, now: datetime) -> bool:
    """Whether a run has worked long enough that the strictest job would call it hanging."""
    return run.is_at_work and now - (run.started_at or now) >= _SHORTEST_ALLOWED


def hangs_from(
    schedule: StoredSchedule | None, summary: JobSummary, run: Run, held_up_until: datetime | None
) -> datetime:
    """Return when a working run counts as hanging. Time before `held_up_until` is not unusual."""
    if run.started_at is None:
        return _NEVER
    if schedule and (allowed := schedule.about.alert_if_running):
        return run.started_at + timedelta(seconds=allowed)
    unusual = _unusual_from(schedule, summary, run, held_up_until or run.started_at)
    if not run.own_time_limit_seconds:
        return unusual
    # Some pools do not enforce the limit, so a job may usually take longer than that.
    return max(unusual, run.started_at + timedelta(seconds=run.own_time_limit_seconds) + _STOPPING)


def far_longer(summary: JobSummary) -> timedelta:
    """Return a time that is far longer than a job's runs take."""
    longest_s = max((*summary.took, *summary.longest.values()), default=0.0)
    return max(timedelta(seconds=FAR_LONGER * longest_s), SHORTEST_HANG)


def far_longer_than_most_days(summary: JobSummary) -> timedelta:
    """Return a time like `far_longer`, but ignore the slowest day. A run may have hung and then succeeded."""
    recent = (took for day, took in summary.longest.items() if max(summary.longest) - day <= EACH_DAY_KEPT)
    *other_days, _ = sorted((0.0, *recent))
    return max(timedelta(seconds=FAR_LONGER * max((usual(summary.took) or 0.0, *other_days))), SHORTEST_HANG)


def _unusual_from(
    schedule: StoredSchedule | None, summary: JobSummary, run: Run, started_at: datetime
) -> datetime:
    """Return when a run has taken far too long. Each checkpoint gives it as much time as its start did."""
    moved = max(started_at, run.progress.at) if run.progress else started_at
    if len(summary.took) >= KNOWN_MIN:
        return moved + far_longer(summary)
    by_durations = moved + max(far_longer(summary), _UNSURE_HANG) if summary.took else _NEVER
    return min(by_durations, _after_one_period(schedule, run, moved))


def _after_one_period(schedule: StoredSchedule | None, run: Run, moved: datetime) -> datetime:
    times = schedule.times if schedule else None
    following = next(times.after(run.nominal_time), None) if times else None
    if following is None:
        return _NEVER
    # The period counts from the start, because a repeat or a late run may begin when the next run is due.
    return max(following, moved + max(following - run.nominal_time, SHORTEST_HANG))
