"""Decide whether a job is healthy, from the facts that check.py has read.

A job may have several problems, and shows one. Say that the import's last run has failed, as it does now and
then, and that its present run hangs. The failure would raise no alarm, so it must not hide the hang.
`_problems` lists all problems of a job, and the one with the highest `_Weight` is shown.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from enum import IntEnum

from msgspec.structs import replace

from jobguard.jobs.policy import NOTHING, About
from jobguard.observe.health.jobs.ended_run_problems import dropped_by_stall, problems_of_ended_runs
from jobguard.observe.health.jobs.episode import Episode, episode_of
from jobguard.observe.health.jobs.job_health import FindRoute, JobFacts, JobHealth
from jobguard.observe.health.jobs.lateness import Late
from jobguard.observe.health.jobs.lesser_problems import lesser_problem
from jobguard.observe.health.jobs.open_run_problems import is_overdue, problem_of_open_runs
from jobguard.observe.health.jobs.retrying import retrying
from jobguard.observe.health.jobs.stopped import Stopped, stopped
from jobguard.observe.problems import ADVICE, Kind, Trait, has_trait
from jobguard.observe.wording import clock
from jobguard.runs.periods import is_repeat
from jobguard.runs.records.run import BY_HAND, Done, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, Control, StoredSchedule
from jobguard.runs.subtasks.counting import latest
from jobguard.runs.subtasks.problems import runs_of
from jobguard.runs.summary.job_summary import usual
from jobguard.runs.summary.setbacks import Setback, What, made_up


class _Weight(IntEnum):
    """The rank of a problem by its consequences, the mildest first."""

    ADVICE = 0
    # This is advice, too, but it is about the present run.
    RUN_WAITS = 1
    FAILS_STATUS = 2
    # It raises an alarm only if the job has had no success for hours (`must_alarm`).
    ALARM_IF_STOPPED = 3
    ALARM = 4


def judge(facts: JobFacts, find: FindRoute, now: datetime) -> JobHealth:
    """Return how a job stands, with its weightiest problem. `find` says who can start a run."""
    about = facts.definition.about if facts.definition else NOTHING
    overdue = [late for late in facts.late if is_overdue(late, about, find, facts)]
    job = _without_problem(facts, about, overdue, now)
    problems = (
        replace(problem, episode=_episode_of_subtasks(facts, now))
        if has_trait(problem.kind, Trait.CLOSABLE)
        else problem
        for problem in filter(None, _problems(job, facts, overdue, find, now))
    )
    health = max(problems, key=_weight, default=job)
    if stop := stopped(facts, now):
        health = replace(
            max(health, _having_stopped(job, health, stop), key=_weight), must_alarm=stop.must_alarm
        )
    return _idle_clean_up(health) if job.job == CLEAN_UP else health


def with_problem(job: JobHealth, problem: JobHealth) -> JobHealth:
    """Return the weightier of a job's problem so far, and one that depends on other jobs."""
    return max(job, problem, key=_weight) if job.troubled else problem


def _problems(
    job: JobHealth, facts: JobFacts, overdue: Sequence[Late], find: FindRoute, now: datetime
) -> Iterator[JobHealth | None]:
    """Yield a job's problems. Of two with the same weight, the first is shown."""
    retries = retrying(job, facts)
    yield dropped_by_stall(job, facts, find, now)
    yield problem_of_open_runs(job, facts, overdue, find, now)
    # Subtasks may retry for weeks, and must not hide later runs' problems. So their retries come last.
    yield retries if retries and retries.kind is not Kind.SUBTASKS_KEEP_RETRYING else None
    # A disabled job gets no further run that could end these problems, so they are not reported.
    if not job.disabled:
        yield from problems_of_ended_runs(job, facts, find, now)
        yield lesser_problem(job, facts, find, now)
    yield retries


def _weight(job: JobHealth) -> _Weight:
    """Rank a problem by what it leads to, so that none hides a louder one."""
    if job.kind is None or job.kind.row.level is ADVICE:
        return _Weight.RUN_WAITS if job.kind in (Kind.WAITING, Kind.AWAITS) else _Weight.ADVICE
    if job.kind is Kind.STOPPED:
        return _Weight.ALARM_IF_STOPPED if job.must_alarm else _Weight.FAILS_STATUS
    if not job.kind.row.event:
        return _Weight.FAILS_STATUS
    if job.has_routine_failure:
        return _Weight.ALARM_IF_STOPPED
    return _Weight.ALARM


def _having_stopped(job: JobHealth, worst: JobHealth, stop: Stopped) -> JobHealth:
    cause = (
        "All its subtasks were skipped, because another call holds their lock." if stop.is_locked_out else ""
    )
    why = (
        f"The job has had no success since it was due at {clock(stop.since, job.zone)}. {cause or worst.why}"
    )
    return job.having(Kind.STOPPED, why.strip(), since=stop.since, must_alarm=stop.must_alarm)


def _without_problem(facts: JobFacts, about: About, overdue: Sequence[Late], now: datetime) -> JobHealth:
    summary = facts.summary
    running = [run for run in facts.runs if run.is_at_work]
    longest_running = min(running, key=lambda run: run.started_at or now, default=None)
    # A run whose subtasks have failed, or have not reported, is no success.
    undone = facts.failing or facts.unreported
    job = JobHealth(
        job=facts.job,
        state="well" if summary.succeeded_at else "new",
        by_hosts=facts.by_hosts,
        started_by=facts.started_by,
        needs_a_call=facts.by_hosts and not facts.attended,
        about=about,
        running=len(running),
        running_since=longest_running.started_at if longest_running else None,
        behind=len(overdue),
        late_seconds=overdue[0].seconds if overdue else 0,
        skipped=summary.skipped,
        failed_in_a_row=summary.bad,
        ended=summary.ended,
        succeeded_at=undone.succeeded_at if undone else summary.succeeded_at,
        last_success_at=_last_success(facts),
        closed_at=facts.closed.at if facts.closed else None,
        last_seconds=summary.took[-1] if summary.took else None,
        usual_seconds=usual(summary.took),
        usual_total_seconds=usual(facts.total_durations or summary.took),
        due_next=facts.due_next,
        zone=facts.usual_zone,
        episode=_episode(facts, now),
        # Celery's clean-up job shows no setbacks, for the reason that `_idle_clean_up` gives.
        setbacks=[] if facts.job == CLEAN_UP else _setbacks(facts),
        started_by_hand=_started_by_hand(facts),
        is_spotless=_is_spotless(facts),
    )
    if summary.last:
        job = _with_last_run(job, summary.last)
    if facts.control.pauses(now):
        job = _paused(job, facts.control)
    if facts.definition:
        job = _as_defined(job, facts.definition)
    return job


def _last_success(facts: JobFacts) -> datetime | None:
    """Return the end of the latest successful run whose subtasks are no problem."""
    summary = facts.summary
    problems = [problem for problem in (facts.failing, facts.unreported) if problem]
    if not problems:
        return summary.succeeded_at
    undone = {run.nominal for problem in problems for run in runs_of(problem)}
    outstanding = {account.origin.occurrence.nominal for account in facts.accounts}
    last = summary.last
    if last and last.verdict is Verdict.RAN and last.nominal not in undone | outstanding:
        return last.finished
    return latest(problems[0].succeeded_at, *(problem.later_success_at for problem in problems))


def _started_by_hand(facts: JobFacts) -> list[datetime]:
    """Return the planned times of operators' open runs, and of repeats whose subtasks are outstanding."""
    senders = (account.origin.occurrence for account in facts.accounts)
    repeats = {run.nominal for run in senders if is_repeat(run.nominal)}
    return sorted(repeats.union(run.nominal_time for run in facts.runs if run.trigger in BY_HAND))


def _with_last_run(job: JobHealth, last: Done) -> JobHealth:
    return replace(
        job,
        state="well" if last.is_broadcast else job.state,
        last_run=last.nominal,
        last_seconds=max((last.finished - last.started).total_seconds(), 0.0)
        if last.started
        else job.last_seconds,
        last_verdict=str(last.verdict),
        last_succeeded=last.verdict is Verdict.RAN or last.is_broadcast,
        failed_in_a_row=0 if last.is_fine else job.failed_in_a_row,
    )


def _paused(job: JobHealth, pause: Control) -> JobHealth:
    return replace(
        job,
        state="paused",
        paused=True,
        paused_by=pause.by,
        paused_why=pause.why,
        paused_until=pause.until,
        paused_since=pause.since,
        due_next=None,
    )


def _as_defined(job: JobHealth, definition: StoredSchedule) -> JobHealth:
    return replace(
        job,
        state="disabled" if definition.disabled else job.state,
        disabled=definition.disabled,
        delay_seconds=definition.delay.total_seconds(),
        zone=definition.zone if definition.has_zone else job.zone,
    )


def _episode(facts: JobFacts, now: datetime) -> Episode | None:
    """Return the episode of the job's own runs, unless they are fine and its subtasks fail more often."""
    own = episode_of(facts.summary.recent, facts.due_next, now)
    last = facts.summary.last
    if own and (own.fails_often or (last and not last.is_fine)):
        return own
    return _episode_of_subtasks(facts, now) or own


def _episode_of_subtasks(facts: JobFacts, now: datetime) -> Episode | None:
    return episode_of(facts.of_subtasks, facts.due_next, now, of_subtasks=True)


def _is_spotless(facts: JobFacts) -> bool:
    summary = facts.summary
    # Hosts sum up only now and then, an old summary has no setbacks, and an unrecorded run leaves none.
    if facts.by_hosts or summary.hours is None or Verdict.UNRECORDED in summary.ended:
        return False
    return not (summary.recent or facts.of_subtasks or facts.accounts or facts.failing or facts.unreported)


def _setbacks(facts: JobFacts) -> list[Setback]:
    own = facts.summary.recent.setbacks if facts.summary.recent else []
    for run in sorted(facts.finished_late):
        if any(setback.what in (What.LOST, What.STOPPED) and setback.has(run) for setback in own):
            own = made_up(own, run)
    if facts.of_subtasks is None:
        return own
    unclosed = (
        setback for setback in facts.of_subtasks.setbacks if not facts.closed or setback.at > facts.closed.at
    )
    return sorted((*own, *unclosed), key=lambda setback: setback.at)


def _idle_clean_up(job: JobHealth) -> JobHealth:
    """Make advice of a clean-up job that no worker starts.

    Celery adds this job by itself, and often to a queue that no worker reads. Few backends need it.
    """
    if job.kind not in (Kind.WAITING, Kind.NOT_STARTED, Kind.LATE, Kind.EXPIRED, Kind.REPLACED):
        return job
    idle = job.having(Kind.CLEAN_UP_IDLE, job.why, behind=0, late_seconds=0, route=None, error="", detail="")
    return replace(idle, kind=None, state="paused", why="") if job.paused else idle
