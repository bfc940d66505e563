"""Find a job's problem that is not urgent: a run waits, subtasks are silent, or runs often go wrong.

Say that a report took a minute last month, and takes three this week. `status` and the pages mention that,
but it wakes no one.
"""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard.observe.health.jobs.job_health import FindRoute, JobFacts, JobHealth
from jobguard.observe.health.jobs.open_run_problems import with_late_run
from jobguard.observe.problems import Kind
from jobguard.observe.wording import clock, duration, quoted_error
from jobguard.runs.keys import Occurrence
from jobguard.runs.subtasks.patience import GIVEN_UP_WITHIN
from jobguard.runs.subtasks.problems import counts_of, foremost, runs_of
from jobguard.runs.summary.hours import Hours
from jobguard.runs.summary.job_summary import Pace
from jobguard.runs.summary.setbacks import hour_of

FAR_SLOWER = 2
SLOWER_BY_S = 10.0
"""A job is slower if its runs grew by both this factor and these seconds. Short jobs vary by large factors.
"""
OVERLAPS = 6
OVERLAPS_SHARE = 0.25
OVERLAPS_HOURS = 3
"""Overlaps are a problem if a day has this many, as this share of its runs, spread over this many hours."""
SUBTASKS_SILENT_FOR = timedelta(minutes=1)
"""Subtasks that are due are mentioned if no subtask of their run has reported for this long."""

_NEVER = datetime.max.replace(tzinfo=UTC)


def lesser_problem(job: JobHealth, facts: JobFacts, find: FindRoute, now: datetime) -> JobHealth | None:
    quiet = _quiet_subtasks(job, facts, now)
    if facts.late and not (quiet and quiet.kind is Kind.SUBTASKS_NOT_REPORTED):
        return with_late_run(job, facts.late[0], Kind.WAITING, find)
    if quiet:
        return quiet
    if job.fails_often and not job.paused:
        return failing_often(job)
    if not job.paused and (why := _many_overlaps(facts.summary.hours or Hours(), now)):
        return job.having(Kind.OVERLAPPING, why)
    pace = facts.totals.pace if facts.totals and facts.total_durations else facts.summary.pace
    if pace and is_slower(pace) and not job.paused:
        lately = duration(pace.lately)
        before = duration(pace.before)
        why = f"A run takes {lately} this week. In the month before, it took {before}."
        return job.having(Kind.SLOWER, why)
    return None


def _many_overlaps(hours: Hours, now: datetime) -> str:
    if len(hours.overlapped) < OVERLAPS_HOURS:
        return ""
    day = [(worked, lost) for hour, worked, lost in hours.each() if hour_of(now) - hour < 24]
    lost = sum(hour[1] for hour in day)
    runs = sum(map(sum, day))
    if lost < max(OVERLAPS, OVERLAPS_SHARE * runs) or sum(bool(hour[1]) for hour in day) < OVERLAPS_HOURS:
        return ""
    return f"{lost:,} of {runs:,} runs in the last day were skipped, because an earlier run had not ended."


def failing_often(job: JobHealth) -> JobHealth:
    """Return the job with this problem alone. It lasts through the job's successes and other problems."""
    episode = job.episode
    assert episode
    runs = f"{episode.failed:,} of {episode.runs:,} runs since {clock(episode.since, job.zone)}"
    why = f"{runs} {'had subtasks that failed' if episode.of_subtasks else 'failed'}"
    why += f": {quoted_error(episode.error)}" if episode.error else "."
    of_run = ("run_id", "lock_id", "host", "error", "printed", "subtasks", "repeat_warning", "dead_queue")
    plain = replace(job, **dict.fromkeys(of_run, ""), last_attempt="", nominal_time=None, route=None)
    return plain.having(Kind.FAILS_OFTEN, why, since=episode.since, detail=episode.error)


def _quiet_subtasks(job: JobHealth, facts: JobFacts, now: datetime) -> JobHealth | None:
    """Return the job's problem if subtasks are due and silent, and are not known to be lost."""

    def having(kind: Kind, nominal: datetime, text: str, since: datetime, why: str = "") -> JobHealth:
        why = f"In the run due at {clock(nominal, job.zone)}, {text}{why and ': '}{why}."
        return job.having(kind, why, Occurrence(job.job, nominal), since=since, subtasks=text)

    if unreported := facts.unreported:
        run = foremost(runs_of(unreported))
        return having(Kind.SUBTASKS_NOT_REPORTED, run.nominal, counts_of(run), unreported.since, run.error)
    first = min(facts.accounts, key=lambda account: account.look_at or _NEVER, default=None)
    if first is None or first.look_at is None or first.quiet_since is None:
        return None
    known = first.origin.occurrence.nominal, first.text, first.quiet_since
    if now >= first.look_at + GIVEN_UP_WITHIN:
        why = "they are overdue, and no beat has been able to find out whether they are lost"
        return having(Kind.SUBTASKS_NOT_REPORTED, *known, why)
    return (
        having(Kind.SUBTASKS_OUTSTANDING, *known) if now >= first.quiet_since + SUBTASKS_SILENT_FOR else None
    )


def is_slower(pace: Pace) -> bool:
    """Whether runs take far longer than last month, and longer than they did then on almost every day."""
    longer_by = pace.lately - pace.before
    return longer_by >= SLOWER_BY_S and pace.lately >= FAR_SLOWER * pace.before and pace.lately > pace.at_most
