"""Decide whether a job has stopped doing its work. This is the rule beneath all others.

Other rules say why a job has a problem, and usually sooner. But each of them can be wrong. Say that every run
of an import is skipped, each time for a harmless reason. No single run is a problem, and yet nothing is
imported.

So this rule does not ask why. A job has stopped if it was due three times since its last success, and the
third run has had far more time than its runs take.

Invariant: only a pause, a hold, or what a person has set for this job delays the rule. No verdict does, and
no episode, other alarm or setting of the whole app.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice, takewhile

from jobguard.jobs.times import times_of
from jobguard.observe.health.jobs.hanging import far_longer, far_longer_than_most_days
from jobguard.observe.health.jobs.job_health import JobFacts
from jobguard.runs.records.run import NOT_STARTED, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule
from jobguard.runs.summary.setbacks import TOO_LONG

DUE_TIMES = 3
ALARM_AFTER = TOO_LONG - timedelta(minutes=5)
"""A stopped job raises an alarm this long after its first owed run. That leaves five minutes to send it."""

_TIMES_MAX = 10_000


@dataclass(frozen=True, slots=True)
class Stopped:
    """A job has owed work `since` a planned time. If it `is_locked_out`, its subtasks were all skipped."""

    since: datetime
    must_alarm: bool
    is_locked_out: bool = False


def stopped(facts: JobFacts, now: datetime) -> Stopped | None:
    definition = facts.definition
    summary = facts.summary
    if definition is None or definition.disabled or facts.job == CLEAN_UP:
        return None
    if facts.control.pauses(now) or facts.hold.excuses(now):
        return None
    # A summary without `hours` does not say when a run was not needed, only that its last skip was harmless.
    if summary.hours is None and summary.skipped and not summary.blocked:
        return None
    locked_since = _locked_out_since(facts, definition, now)
    worked_at = _worked_at(facts, definition, locked_since)
    if _not_before(definition.fingerprint, worked_at.replace(second=0, microsecond=0)) > now:
        return None
    due = _due(facts, definition, worked_at, now)
    if len(due) < max(DUE_TIMES, definition.about.alert_after):
        return None
    is_overdue = now - due[0] >= ALARM_AFTER
    allowed = far_longer_than_most_days(summary) if is_overdue else far_longer(summary)
    retried = timedelta(seconds=max(summary.retried, default=0.0))
    if now <= max(due[-1] + allowed + retried, due[0] + _chosen(facts, definition)) + definition.delay:
        return None
    return Stopped(due[0], is_overdue and not _is_catching_up(facts, allowed, now), bool(locked_since))


@lru_cache(maxsize=4096)
def _not_before(fingerprint: str, minute: datetime) -> datetime:
    """Return a time until which a job cannot have stopped. It is cached, because many jobs share it."""
    try:
        return max(islice(times_of(fingerprint).after(minute), DUE_TIMES), default=minute)
    except ValueError:
        return minute


def _locked_out_since(facts: JobFacts, definition: StoredSchedule, now: datetime) -> datetime | None:
    """Return since when the job's successes have been empty, because a `lock` has skipped all their subtasks.

    That is normal for a while, because an earlier run's subtask may still be doing the work.
    """
    skipped = facts.all_skipped
    latest = facts.summary.succeeded_for
    times = definition.times
    if skipped is None or latest is None or now - skipped.first < ALARM_AFTER:
        return None
    # The latest run's subtasks may not have been counted yet, and some runs send none.
    following = next(times.after(skipped.last), skipped.last) if times else skipped.last
    is_current = latest <= following or now - skipped.last < ALARM_AFTER
    return skipped.first - timedelta.resolution if is_current else None


def _worked_at(facts: JobFacts, definition: StoredSchedule, locked_since: datetime | None) -> datetime:
    """Return since when the job owes work. Checkpoints count, as do runs while jobguard was off."""
    summary = facts.summary
    failing = facts.failing
    succeeded_at = failing.succeeded_at if failing and failing.in_a_row >= DUE_TIMES else summary.succeeded_at
    succeeded_at = locked_since or succeeded_at
    last = summary.last
    unclaimed_at = (
        last.finished if last and (last.is_broadcast or last.verdict is Verdict.UNRECORDED) else None
    )
    checkpoints = (run.progress.at for run in facts.runs if run.progress)
    known = succeeded_at, unclaimed_at, summary.unneeded_at, facts.control.until, facts.sent_by_other
    return max((definition.since, *filter(None, known), *checkpoints))


def _due(facts: JobFacts, definition: StoredSchedule, after: datetime, now: datetime) -> list[datetime]:
    """Return the first planned times that have passed outside of a hold, as many as the rule needs."""
    wanted = min(max(DUE_TIMES, definition.about.alert_after), _TIMES_MAX)
    summary = facts.summary
    if (times := definition.times) is None:
        # Only the beat knows the times, so count the runs that it has planned.
        latest = summary.blocked.last if summary.blocked else summary.last
        runs = summary.bad + (summary.blocked.count if summary.blocked else 0) + len(facts.runs)
        first = summary.bad_since or (summary.blocked.since if summary.blocked else None)
        return [max(first or latest.nominal, after)] * min(runs, wanted) if latest else []
    passed = list(islice(takewhile(lambda due: due <= now, times.after(after)), wanted))
    if held := [due for due in passed if facts.hold.covers(due)]:
        later = takewhile(lambda due: due <= now, times.after(facts.hold.end))
        passed = list(islice((*passed[: passed.index(held[0])], *islice(later, wanted)), wanted))
    return passed


def _chosen(facts: JobFacts, definition: StoredSchedule) -> timedelta:
    """Return how long a person has allowed a run of this job to wait and to work."""
    about = definition.about
    limits = (run.own_time_limit_seconds or 0.0 for run in facts.runs)
    waiting_s = about.alert_if_waiting or definition.policy.get("start_deadline") or 0.0
    return timedelta(seconds=waiting_s + (about.alert_if_running or max(limits, default=0.0)))


def _is_catching_up(facts: JobFacts, allowed: timedelta, now: datetime) -> bool:
    """Whether a run has only just started after an outage, in which no run could. It may end the problem."""
    last = facts.summary.last
    first_tries = (run for run in facts.runs if run.is_at_work and run.attempts <= 1 and not run.retries)
    is_young = any(run.started_at and now - run.started_at <= allowed for run in first_tries)
    return is_young and last is not None and last.verdict in NOT_STARTED
