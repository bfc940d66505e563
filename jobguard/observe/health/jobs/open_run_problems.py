"""Find the problem of a job whose run has not ended: it is abandoned, hangs, is late or keeps crashing.

The digest was sent at 02:00, and no worker has started it. With no worker for its queue, that is a problem
after 90 seconds. If the workers are only busy, it is one after an hour. A job's own settings replace these
times.
"""

from collections.abc import Sequence
from datetime import datetime
from math import inf

from msgspec.structs import replace

from jobguard.jobs.policy import About
from jobguard.observe.facts.runs import Run
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.jobs.hanging import KNOWN_MIN, hangs_from
from jobguard.observe.health.jobs.job_health import FindRoute, JobFacts, JobHealth
from jobguard.observe.health.jobs.lateness import Late
from jobguard.observe.health.jobs.retrying import held_up_until
from jobguard.observe.problems import Kind
from jobguard.observe.wording import duration, sentence, the_run
from jobguard.runs.host_runs import HOSTS_GRACE, OnceJob, OnceRun
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.job_summary import JobSummary, usual

CRASHES = 3
"""A run with this many lost attempts is reported, even if each of them makes progress."""
NO_WORKER_S = 90.0
BUSY_WORKERS_S = 3600.0
"""How long a run may wait if its job does not say: with no worker for its queue, and with busy ones."""


def problem_of_open_runs(
    job: JobHealth, facts: JobFacts, overdue: Sequence[Late], find: FindRoute, now: datetime
) -> JobHealth | None:
    summary = facts.summary
    # A run of hosts gets its verdict only from the next start, which may be a month away.
    left = [_left_run(job, run, facts, now) for run in facts.runs if _is_left(run, facts, now)]
    for problem in left:
        if problem.kind is Kind.ABANDONED:
            return problem
    running = (opened for opened in facts.runs if opened.is_at_work)
    for run in sorted(running, key=lambda opened: opened.started_at or now):
        if now > hangs_from(facts.definition, summary, run, held_up_until(run, facts.accounts, now)):
            return _hanging(job, summary, run, now)
    if overdue:
        late_problem = with_late_run(job, overdue[0], overdue[0].kind, find)
        # If the previous run was late, too, the problem began with that run.
        continues = late_problem.run_id and summary.last and summary.last.verdict is Verdict.LATE
        return replace(late_problem, since=summary.bad_since) if continues else late_problem
    for run in facts.runs:
        if run.lost - _at_hosts(run, facts).shutdowns >= CRASHES:
            progress = f" Progress so far: {run.progress.text}." if run.progress else ""
            why = f"{run.lost} attempts of its run were lost.{progress}"
            return job.having(Kind.CRASHING, why, run.occurrence)
    return left[0] if left else None


def _left_run(job: JobHealth, run: Run, facts: JobFacts, now: datetime) -> JobHealth:
    """Return the problem of a run that its hosts have left. After a deploy, a newer run may replace it."""
    lost = job.having(Kind.ABANDONED, run.why, run.occurrence, error=run.why, detail=Kind.ABANDONED.value)
    undone_since = facts.summary.bad_since or run.nominal_time
    if _at_hosts(run, facts).shut_down_at and newer_run_follows(job, facts, undone_since, now):
        return replace(lost.having(Kind.REPLACED, lost.why), state=lost.state)
    return lost


def _at_hosts(run: Run, facts: JobFacts) -> OnceRun:
    """Return the hosts' record of an open run. It is empty for a run that a beat has planned."""
    records = facts.definition.runs if isinstance(facts.definition, OnceJob) else ()
    own = (record for record in records if record.nominal == run.nominal_time)
    return next(own, OnceRun(nominal=run.nominal_time))


def _is_left(run: Run, facts: JobFacts, now: datetime) -> bool:
    """Whether a run is abandoned, and no process of a deploy is about to continue it."""
    if not run.abandoned or facts.control.pauses(now):
        return False
    has_just_stopped = False
    if run.progress and run.progress.resumable:
        # No process continues a run before its job's pause has ended.
        moments = run.progress.at, _at_hosts(run, facts).shut_down_at, facts.control.until
        has_just_stopped = now - max(filter(None, moments)) <= HOSTS_GRACE
    return not (facts.attended and (has_just_stopped or facts.hold.active(now)))


def _hanging(job: JobHealth, summary: JobSummary, run: Run, now: datetime) -> JobHealth:
    assert run.started_at
    took = duration((now - run.started_at).total_seconds())
    if run.waits_for:
        why = f"The run is still waiting for its subtasks after {took}{_usually(summary)}."
        return job.having(Kind.SUBTASKS_HANGING, why, run.occurrence, since=run.started_at)
    why = f"{run.where} has been running it for {took}{_usually(summary)}."
    if run.progress:
        age = duration((now - run.progress.at).total_seconds())
        why += f" Its last checkpoint is {age} old: {run.progress.text}."
    return job.having(
        Kind.HANGING, why, run.occurrence, since=run.started_at, lock_id=run.lock_id or "", host=run.host
    )


def _usually(summary: JobSummary) -> str:
    text = ""
    if len(summary.took) >= KNOWN_MIN:
        text += f", and it usually takes {duration(usual(summary.took))}"
    if summary.skipped:
        runs = f"{summary.skipped} runs were" if summary.skipped > 1 else "one run was"
        text += f"; {runs} skipped meanwhile"
    return text


def is_overdue(late: Late, about: About, find: FindRoute, facts: JobFacts | None = None) -> bool:
    """Whether a late run is worth an alarm. A run that was sent may wait for as long as its job allows.

    A short deadline is no reason for an alarm if the job is soon due again, because a newer run then follows.
    """
    if late.kind is not Kind.NOT_STARTED:
        return True
    if about.alert_if_waiting:
        return late.waited_seconds > about.alert_if_waiting
    if late.allowed_seconds is not None:
        if (
            facts
            and late.waited_seconds > _without_workers_s(late, facts)
            and find(late.task, late.queue).problem
        ):
            return True
        has_successor = facts is not None and is_due_soon(facts, late.nominal_time)
        if late.waited_seconds <= late.allowed_seconds or not has_successor:
            return late.waited_seconds > late.allowed_seconds
    return late.waited_seconds > patience_s(find(late.task, late.queue))


def _without_workers_s(late: Late, facts: JobFacts) -> float:
    """Return how long a run with `expires` may lack a worker. The alarm must come before it has expired."""
    if late.allowed_seconds is None or (facts.definition and facts.definition.policy.get("start_deadline")):
        return inf
    # If workers start on demand, every run waits for them. So allow twice the last run's wait.
    last = facts.summary.last
    usual_s = (last.started - last.nominal).total_seconds() if last and last.started else 0.0
    half_s = 0.0 if is_due_soon(facts, late.nominal_time) else late.allowed_seconds / 2
    return max(NO_WORKER_S, half_s, 2 * usual_s)


def is_due_soon(facts: JobFacts, moment: datetime) -> bool:
    """Whether the job may be due again soon after `moment`. If only its beat knows its times, it may."""
    if facts.due_next is None:
        return facts.definition is not None and facts.definition.times is None
    return (facts.due_next - moment).total_seconds() <= BUSY_WORKERS_S


def newer_run_follows(job: JobHealth, facts: JobFacts, undone_since: datetime, now: datetime) -> bool:
    """Whether a newer run can do a job's undone work before the job is overdue."""
    if job.running:
        return True
    has_open_run = any(not run.abandoned for run in facts.runs)
    has_newer = has_open_run or job.paused or is_due_soon(facts, undone_since)
    allowed_s = job.about.alert_if_waiting or patience_s(job.route)
    return has_newer and (now - undone_since).total_seconds() <= allowed_s


def patience_s(route: Route | None) -> float:
    return BUSY_WORKERS_S if route is None or route.is_served else NO_WORKER_S


def with_late_run(job: JobHealth, late: Late, kind: Kind, find: FindRoute) -> JobHealth:
    why = sentence(late.why)
    if late.planned_until:
        return job.having(kind, why, planned_until=late.planned_until, detail="a clock was ahead")
    # These problems have no run to link to yet.
    if kind in (Kind.NOT_PLANNED, Kind.NO_HOST):
        return job.having(kind, why, since=late.nominal_time, nominal_time=late.nominal_time)
    route = find(late.task, late.queue) if late.kind is Kind.NOT_STARTED else None
    cause = Occurrence(late.job, late.nominal_time)
    if route and route.problem:
        why = f"{route.text.removesuffix('.')}, so {the_run(late.nominal_time, job.zone)} waits."
    elif route:
        why = f"{why} {route.text}"
    # A repeat has the planned time of the run that it repeats, and was not late before it was requested.
    since = late.requested_at or late.nominal_time
    return job.having(kind, why, cause, since=since, route=route, detail=late.error)
