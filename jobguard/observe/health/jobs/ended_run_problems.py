"""Find the problem of a job whose last runs have ended badly, were skipped, or have left subtasks undone.

If the digest's last run has failed, that is its problem until a later run succeeds. If the run itself has
succeeded, but three of its mails have failed, the subtasks are the problem. A skipped run is none by itself.
But a job whose runs keep being skipped, with none of them running, is *blocked*.
"""

from collections.abc import Iterator, Sequence, Set
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.inputs.excerpts import first_line
from jobguard.observe.facts.runs import Run
from jobguard.observe.facts.subtasks import repeat_warning
from jobguard.observe.health.jobs.job_health import BadEnd, FindRoute, JobFacts, JobHealth
from jobguard.observe.health.jobs.open_run_problems import is_due_soon, newer_run_follows
from jobguard.observe.problems import KINDS, Kind
from jobguard.observe.wording import (
    clock,
    last_attempt,
    quoted_error,
    why_dropped,
    why_ended,
    why_presumed_lost,
)
from jobguard.runs.keys import Occurrence
from jobguard.runs.periods import Work, work_of
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.subtasks import Cause, Failing
from jobguard.runs.subtasks.problems import counts_of, foremost, runs_of
from jobguard.runs.summary.job_summary import Blocked
from jobguard.runs.summary.setbacks import What

SKIPS = 3
SKIPS_FOR = timedelta(minutes=1)
"""A job is blocked if SKIPS runs in a row were skipped, over a time of at least SKIPS_FOR."""

_DROPPED_LATELY = timedelta(minutes=10)
_PRINTED_MAX = 300
_BY_GROUND = {
    Ground.NOT_PUBLISHED: Kind.NEVER_SENT,
    Ground.RESTORED: Kind.RESTORED,
    Ground.AFTER: Kind.GAVE_UP,
}


def problems_of_ended_runs(
    job: JobHealth, facts: JobFacts, find: FindRoute, now: datetime
) -> Iterator[JobHealth]:
    last = facts.summary.last
    if last and work_of(last) is Work.OWED:
        problem = _with_subtasks(_ended_badly(job, last, facts.summary.bad_since, find), facts)
        problem = _with_late_outcome(problem, last, facts)
        is_replaced = _is_replaced(problem, last, facts, now)
        yield (
            replace(problem.having(Kind.REPLACED, problem.why), state=problem.state)
            if is_replaced
            else problem
        )
        # If the run has failed by its subtasks, they are no second problem.
        if problem.subtasks:
            return
    elif due := _left_by_hosts(facts):
        why = (
            f"No host started the run due at {clock(due, job.zone)}, and a beat took the job over only later."
        )
        yield job.having(Kind.NO_HOST, why, since=due, nominal_time=due)
    elif (skips := facts.summary.blocked) and _is_blocked(job, skips, facts.runs):
        why = f"The last {skips.count} runs were skipped. {why_ended(skips.last, job.zone)}"
        yield job.having(Kind.BLOCKED, why, skips.last.occurrence, since=skips.since)
    if facts.failing:
        yield _subtasks_undone(job, facts.failing, facts.connected)
    elif last and last.killed and last.verdict is Verdict.RAN:
        why = why_ended(last, job.zone)
        yield job.having(Kind.AFTER_KILL, why, last.occurrence, since=last.finished, last_succeeded=False)


def dropped_by_stall(job: JobHealth, facts: JobFacts, find: FindRoute, now: datetime) -> JobHealth | None:
    """Return the problem of a job whose stalled worker starts a run now and then, and drops the others.

    A hanging result backend frees each process at its timeout. Such a success is no recovery.
    """
    succeeded_for = facts.summary.succeeded_for
    lately = [drop for drop in job.setbacks if drop.what == What.DROPPED and now - drop.at < _DROPPED_LATELY]
    if not (facts.definition and succeeded_for and any(drop.due < succeeded_for for drop in lately)):
        return None
    route = find(facts.definition.task, "")
    if route.problem != "stalled":
        return None
    why = f"{route.text.removesuffix('.')}, so runs are dropped."
    return job.having(Kind.LATE, why, Occurrence(job.job, lately[-1].last_due), since=None, route=route)


def _left_by_hosts(facts: JobFacts) -> datetime | None:
    """Return a run that the hosts left out. It has no verdict, and is a problem until a beat plans a run."""
    last = facts.summary.last
    has_run_of_beat = bool(facts.runs) or (last is not None and last.trigger != "host")
    return None if has_run_of_beat else facts.left_by_hosts


def _is_replaced(job: JobHealth, last: Done, facts: JobFacts, now: datetime) -> bool:
    """Whether the job's last runs were only dropped, and a newer one can start before the job is overdue."""
    # The beat that is back catches up, and reports the outage as a whole. After a change of the times, the
    # next run takes the place of that catch-up.
    if job.kind is Kind.MISSED and not facts.attended:
        is_moved = last.read_reason()[0] is Ground.OTHER and is_due_soon(facts, last.nominal)
        return bool(facts.runs or is_moved) and not job.by_hosts
    is_dropped = job.kind in (Kind.LATE, Kind.EXPIRED, Kind.MISSED) or last.ground == Ground.SHUT_DOWN
    return is_dropped and job.since is not None and newer_run_follows(job, facts, job.since, now)


def _is_blocked(job: JobHealth, skips: Blocked, runs: Sequence[Run]) -> bool:
    """Whether runs keep being skipped, although no run of the job itself is in their way."""
    is_at_work = job.running > 0 or any(run.retrying for run in runs)
    # A library's lock is also held by an earlier run whose message is still queued.
    is_locked = skips.last.read_reason()[0] is Ground.LOCKED
    holds_own_lock = is_locked and any(run.nominal_time < skips.last.nominal for run in runs)
    if job.paused or is_at_work or holds_own_lock:
        return False
    return skips.count >= SKIPS and skips.last.finished - skips.since >= SKIPS_FOR


def _kind_of(bad: Done) -> Kind:
    return _BY_GROUND.get(bad.read_reason()[0], KINDS[bad.verdict])


def _ended_badly(job: JobHealth, last: Done, since: datetime | None, find: FindRoute) -> JobHealth:
    ground, detail = last.read_reason()
    printed = last.output.strip().rpartition("\n")[2][:_PRINTED_MAX] if last.verdict is Verdict.FAILED else ""
    if ground is Ground.EXIT_CODE:
        # Unrelated commands end with the same exit code, so only their output can show a common cause.
        detail = printed and f"{detail}: {printed}"
    route = find(last.task, last.queue) if ground is Ground.NO_WORKER else None
    # What the workers do now says nothing about this run, unless they still could not start it.
    obstacle = route.text if route and route.problem else ""
    return job.having(
        _kind_of(last),
        why_dropped(last, obstacle, job.zone) if route else why_ended(last, job.zone),
        last.occurrence,
        since=since,
        host=last.host,
        error=last.error or last.reason,
        detail=last.error or last.reason if ground is Ground.SUBTASKS else detail,
        failed_in=last.failed_in,
        last_attempt=last_attempt(last).strip() if last.verdict is Verdict.FAILED else "",
        printed=printed,
        subtasks=detail if ground is Ground.SUBTASKS else "",
        route=route,
    )


def _with_late_outcome(job: JobHealth, last: Done, facts: JobFacts) -> JobHealth:
    """Add to the problem of a lost run that its work was done after all, or that its outcome may arrive."""
    if last.occurrence in facts.finished_late and job.kind is Kind.LOST and not job.subtasks:
        why = "The run was given up as lost, but its task has finished after all."
        return job.having(Kind.UNRECORDED, why, error=why, detail=Kind.UNRECORDED.value)
    if facts.have_subtasks_finished_late and job.kind is Kind.LOST:
        why = "The run was given up as lost, but its subtasks have succeeded after all."
        job = replace(job, subtasks="", repeat_warning="")
        return job.having(Kind.UNRECORDED, why, error=why, detail=why)
    presumed = facts.presumed_lost
    if presumed and presumed.done.nonce == last.nonce:
        return replace(job, why=why_presumed_lost(presumed, job.zone), outcome_expected_until=presumed.until)
    return job


def _with_subtasks(job: JobHealth, facts: JobFacts) -> JobHealth:
    """Add to the problem of a bad verdict what is known of that run's subtasks."""
    failing = facts.failing
    runs = runs_of(failing) if failing else ()
    own = next((run for run in runs if run.nominal == job.nominal_time), None)
    if failing is None or own is None:
        return replace(job, repeat_warning=repeat_warning(None)) if job.subtasks else job
    if not job.subtasks:
        return replace(job, repeat_warning=repeat_warning(own))
    # Subtasks that expired continue an earlier loss, so show the problem as a loss.
    continues_loss = own.is_loss and job.kind is Kind.FAILED
    if continues_loss or own.is_slow(facts.connected):
        return _subtasks_undone(job, failing, facts.connected)
    return replace(
        job, repeat_warning=repeat_warning(own), dead_queue=own.dead_queue, failed_in=own.failed_in
    )


def _subtasks_undone(job: JobHealth, failing: Failing, connected: Set[str]) -> JobHealth:
    run = foremost(runs_of(failing))
    is_slow = run.is_slow(connected)
    counts = counts_of(run, is_slow=is_slow)
    kind = Kind.SUBTASKS_LOST if run.is_loss else Kind.SUBTASKS_FAILED
    if is_slow:
        kind = (
            Kind.SUBTASKS_STILL_RUNNING if run.cause == Cause.STILL_RUNNING else Kind.SUBTASKS_STILL_WAITING
        )
    others = " It is not the only such run." if failing.runs[1:] else ""
    why = f"In the run due at {clock(run.nominal, job.zone)}, {counts}: {quoted_error(run.error)}"
    return job.having(
        kind,
        why + others,
        Occurrence(job.job, run.nominal),
        since=failing.since,
        subtasks=counts,
        repeat_warning=repeat_warning(run),
        dead_queue=run.dead_queue,
        error=run.error,
        detail=run.error,
        failed_in=run.failed_in,
        failed_in_a_row=failing.in_a_row,
        stays_until=max((run.stays_until for run in runs_of(failing) if run.is_loss), default=None),
        last_succeeded=False,
    )


def bad_end(job: str, last: Done | None, failing: Failing | None) -> BadEnd | None:
    """Return what went wrong last: the job's latest run, or the subtasks of a run."""
    if last and not last.is_fine and not (failing and failing.at > last.finished):
        return BadEnd(job, last.nominal, last.finished, why_ended(last), _kind_of(last))
    if failing:
        run = foremost(runs_of(failing))
        kind = Kind.SUBTASKS_LOST if run.is_loss else Kind.SUBTASKS_FAILED
        return BadEnd(
            job, failing.nominal, failing.at, f"{counts_of(run)}: {first_line(failing.error)}", kind
        )
    return None
