"""Decide when the subtasks of a run become a problem of its job, and what ends that problem.

Monday's digest returns normally, but three of its `send_mail` subtasks fail. The job now has a problem, which
is stored as a `Failing` record. Any of these ends it:

- The three subtasks succeed after all.
- A repeat of Monday's run does their work.
- `send_mail` succeeds in Tuesday's run, and that run has no problem itself.
- An operator closes the problem.

Subtasks whose task was not reported count under the task "", which matches any.

Invariant: only a success of a matching task cures a failure. So a run that sends nothing cures nothing.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from jobguard.runs import periods
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.subtasks import AllSkipped, Cause, Failing, SubtaskError, Tally, Undone
from jobguard.runs.subtasks.counting import (
    SLOW,
    TASKS_MAX,
    Counts,
    by_task,
    is_loss,
    is_queued,
    latest,
    reasons,
    silent,
    still_running_on,
    text,
)
from jobguard.runs.summary.setbacks import (
    Recent,
    Setback,
    What,
    after_failure,
    after_success,
    made_up,
    with_setback,
)

RETIRED_FOR = timedelta(days=1)
"""How long a bad run stays a problem if it ended after its job was removed or disabled."""
STAYS = timedelta(seconds=20)
"""A failure stays a problem for this long, so that its alarm is sent even if the next run succeeds."""
# The leading beat gets this long to give up a dead worker's other subtasks.
_TO_GIVE_UP = 3 * STAYS
_RUNS_MAX = 20
_NEVER = datetime.max.replace(tzinfo=UTC)


def describe_failures(nominal: datetime, tally: Tally, now: datetime) -> Undone:
    """Describe the failed and lost subtasks of a run, as noticed `now`."""
    stays_until = now + STAYS
    timeout = timedelta(seconds=tally.timeout_s)
    if has_lost := is_loss(tally):
        # Keep the problem open for longer, because a dead worker's other subtasks may turn out to be lost,
        # too. That must not be a second incident.
        stays_until = max(stays_until, max(now, tally.redelivered_by or now) + timeout)
        if tally.waiting and tally.redelivered_by:
            stays_until += _TO_GIVE_UP
    main = next(iter(reasons(tally)), SubtaskError(task="", error="", count=0, task_ids=[]))
    cause = main.cause
    queues = (series.queue for series in tally.senders.values() if series.cause == cause == Cause.NO_WORKER)
    run = _described(nominal, tally, lambda counts: counts.undone, main.error, now)
    return replace(
        run,
        stays_until=stays_until,
        is_loss=has_lost,
        cause=cause,
        failed_in=main.failed_in,
        dead_queue=next(queues, ""),
        running_on=still_running_on(tally) if has_lost else (),
        is_queued=has_lost and is_queued(tally),
    )


def with_kind_of_problem(was: Failing | None, run: Undone) -> Undone:
    """Let expired subtasks count as lost or as failed, whichever the job's present problem is.

    Say that a queue has no worker. Monday's subtasks expire unseen, and are lost. A worker comes back and
    discards Tuesday's, so those have failed. That is one problem, and must not raise a second alarm.
    """
    if was is None or run.cause != Cause.EXPIRED:
        return run
    return replace(run, is_loss=foremost(runs_of(was)).is_loss)


def describe_unreported(nominal: datetime, tally: Tally, now: datetime) -> Undone:
    """Describe the subtasks of a run of which it is unknown whether they were done."""
    whys = (series.why for series in tally.senders.values() if silent(series, series.unreported))
    run = _described(
        nominal, tally, lambda counts: counts.unreported, next(whys, "a worker's log says why"), now
    )
    return run if run.tasks else replace(run, tasks={"": 1})


def _described(
    nominal: datetime, tally: Tally, at_fault: Callable[[Counts], int], error: str, now: datetime
) -> Undone:
    counts = by_task(tally)
    senders = tally.senders.values()
    tasks = [(task, at_fault(of_task)) for task, of_task in counts.items() if at_fault(of_task)]
    skipped = {series.task for series in senders if series.behind_once}.union(tally.once)
    killed = (series for series in senders if series.cause == Cause.VANISHED and series.task_ids)
    not_gone = (
        series
        for series in senders
        if series.cause in SLOW or (series.cause == Cause.NO_WORKER and now < (series.expires or _NEVER))
    )
    return Undone(
        nominal=nominal,
        at=now,
        stays_until=now,
        error=error,
        sent=tally.sent + len(tally.unsent),
        failed=tally.failed + len(tally.unsent),
        dropped=tally.dropped,
        lost=tally.lost,
        unreported=tally.unreported,
        cut=tally.cut,
        tasks=dict(tasks[:TASKS_MAX]),
        done_twice=sum(of_task.succeeded for task, of_task in counts.items() if task not in skipped),
        out_of_reach={task: of_task.out_of_reach for task, of_task in counts.items() if of_task.out_of_reach},
        interrupted=sum(silent(series, series.lost) for series in killed),
        may_still_run=tally.waiting + sum(silent(series, series.lost) for series in not_gone),
    )


def runs_of(failing: Failing) -> list[Undone]:
    """Return the runs of a record. One without `runs` describes only the latest, and not its tasks."""
    sent = failing.sent
    count = failing.failed
    only = Undone(
        nominal=failing.nominal,
        at=failing.at,
        stays_until=failing.at,
        error=failing.error,
        sent=sent,
        failed=count,
        tasks={"": count},
    )
    return failing.runs or [only]


def counts_of(run: Undone, *, is_slow: bool = False) -> str:
    """Return a run's counts as a phrase. If it `is_slow`, its lost subtasks count as outstanding."""
    counts: dict[str, Any] = {"failed": run.failed, "lost": run.lost, "unreported": run.unreported}
    succeeded = run.sent - sum(counts.values())
    if is_slow:
        del counts["lost"]
    return text(Tally(sent=run.sent, succeeded=succeeded, dropped=run.dropped, cut=run.cut, **counts))


def foremost(runs: Sequence[Undone]) -> Undone:
    """Return the run that stands for all. Failures come first, so that the kind of problem does not flip."""
    return max(runs, key=lambda run: (not run.is_loss, run.nominal))


def with_worse_run(
    was: Failing | None, run: Undone, *, is_first: bool, succeeded_at: datetime | None
) -> Failing:
    """Return the record after more of a run's subtasks have gone wrong. `is_first` if the run was fine."""
    if was is None:
        new = Failing(nominal=run.nominal, sent=0, failed=0, error="", since=run.at, at=run.at)
        return _with_runs(replace(new, succeeded_at=succeeded_at), [run])
    others = [other for other in runs_of(was) if other.nominal != run.nominal]
    is_another = is_first and len(others) == len(runs_of(was))
    runs = _fewer(sorted([*others, run], key=lambda other: other.nominal))
    return _with_runs(replace(was, in_a_row=was.in_a_row + is_another), runs)


def with_present_counts(was: Failing | None, nominal: datetime, run: Undone | None) -> Failing | None:
    """Return the record with a run's present counts, or without that run if it is no problem any more."""
    if was is None or all(known.nominal != nominal for known in runs_of(was)):
        return was
    runs = []
    for stored in runs_of(was):
        if stored.nominal != nominal:
            runs.append(stored)
        elif run:
            runs.append(replace(run, at=stored.at, stays_until=stored.stays_until))
    return _with_runs(was, runs) if runs else None


def cured(was: Failing | None, nominal: datetime, tally: Tally) -> Failing | None:
    """Return the record after a run's account was settled without too many failures."""
    if was is None or tally.last_ended is None:
        return was
    runs = []
    has_succeeded = False
    for bad_run in runs_of(was):
        is_repeat = periods.is_repeat_of(nominal, bad_run.nominal)
        left = left_undone(bad_run, tally, is_repeat=is_repeat)
        has_succeeded |= left != bad_run.tasks and tally.last_ended > was.at
        # The run itself is no cure, and neither is a backfill of an earlier day.
        is_later = nominal > bad_run.nominal
        can_cure = is_later and (is_repeat or tally.last_ended >= bad_run.stays_until)
        if not can_cure:
            runs.append(bad_run)
        elif left:
            runs.append(replace(bad_run, tasks=left))
    if runs == runs_of(was) and not has_succeeded:
        return was
    return _with_runs(replace(was, in_a_row=0 if has_succeeded else was.in_a_row), runs) if runs else None


def with_later_success(was: Failing | None, verdict: Done | None) -> Failing | None:
    """Note the success of a run whose subtasks have ended well, in a problem that outlasts it."""
    if was is None or verdict is None or verdict.verdict is not Verdict.RAN:
        return was
    return replace(was, later_success_at=latest(was.later_success_at, verdict.finished))


def left_undone(run: Undone, later: Tally, *, is_repeat: bool) -> dict[str, int]:
    """Return the tasks of a run's problem for which a later run has no successes to show.

    A repeat must do as much as was left undone. Say that `charge` has the option `once`, and has sent a
    `send_receipt` that failed. A repeat skips that `charge`, so it never sends this receipt. Its successes of
    `send_receipt` are other customers' receipts, and do not count.
    """
    counts = by_task(later)
    unnamed = counts.get("", Counts()).succeeded

    def is_done(task: str, count: int) -> bool:
        if is_repeat and later.once and task in run.out_of_reach:
            return False
        succeeded = counts.get(task, Counts()).succeeded + unnamed if task else later.succeeded
        return succeeded >= (count if is_repeat else 1)

    return {task: count for task, count in run.tasks.items() if not is_done(task, count)}


def with_setback_of(
    recent: Recent | None, run: Occurrence, before: Tally, tally: Tally, now: datetime, *, fails_itself: bool
) -> Recent:
    """Return the job's recent record with the present count of a run's failed and lost subtasks.

    If the run `fails_itself`, its verdict is the setback.
    """
    recent = recent or Recent()
    error = next((reason.error for reason in reasons(tally)), "")
    if not before.is_problem:
        recent = after_failure(recent, run.job, f"{is_loss(tally)} {error}", error, now)
    if not tally.is_problem:
        return _without_problem(recent, run, was_problem=before.is_problem)

    count = tally.failed + tally.lost + len(tally.unsent)
    setback = Setback(what=What.SUBTASKS, due=run.nominal, at=now, subtasks=count, error=error)
    if own := _own_setback(recent, run):
        return _recounted(recent, own, setback)
    repeats_setback = periods.is_repeat(run.nominal) and any(known.has(run) for known in recent.setbacks)
    is_accounted_for = before.is_problem or fails_itself or repeats_setback
    return recent if is_accounted_for else with_setback(recent, setback)


def _without_problem(recent: Recent, run: Occurrence, *, was_problem: bool) -> Recent:
    """Drop the setback of a run whose subtasks are no problem now."""
    if was_problem and not periods.is_repeat(run.nominal):
        return replace(recent, setbacks=made_up(recent.setbacks, run))
    return _without(recent, _own_setback(recent, run))


def _recounted(recent: Recent, old: Setback, new: Setback) -> Recent:
    """Replace a run's setback. It keeps its time unless more subtasks have gone wrong."""
    if new.subtasks == old.subtasks:
        return recent
    if new.subtasks < old.subtasks:
        new = replace(new, at=old.at)
    return with_setback(_without(recent, old), new)


def _own_setback(recent: Recent, run: Occurrence) -> Setback | None:
    return next((known for known in recent.setbacks if known.due == run.nominal and known.is_one), None)


def _without(recent: Recent, setback: Setback | None) -> Recent:
    return replace(recent, setbacks=[known for known in recent.setbacks if known is not setback])


def with_success_of(
    recent: Recent | None, run: Occurrence, tally: Tally, failing: Failing | None, now: datetime
) -> Recent | None:
    """Return the job's recent record after a run's account was settled without too many failures."""
    is_left = failing and any(bad_run.nominal == run.original.nominal for bad_run in runs_of(failing))
    repeat = run if periods.is_repeat(run.nominal) else None
    return after_success(recent, now, repeat) if tally.succeeded > tally.skipped and not is_left else recent


def all_skipped(was: AllSkipped | None, nominal: datetime, tally: Tally) -> AllSkipped | None:
    """Return the job's record after a run's account was settled. Any subtask that has run ends it."""
    if tally.skipped < tally.sent:
        return None
    if not tally.skipped:
        return was
    return AllSkipped(first=was.first if was else nominal, last=max(was.last, nominal) if was else nominal)


def _fewer(runs: list[Undone]) -> list[Undone]:
    """If there are too many runs, drop the oldest one whose tasks another run also has."""
    if len(runs) <= _RUNS_MAX:
        return runs
    covered = (
        run
        for run in runs
        if any(run.tasks.keys() <= other.tasks.keys() for other in runs if other is not run)
    )
    gone = next(covered, runs[0])
    return [run for run in runs if run is not gone]


def _with_runs(failing: Failing, runs: list[Undone]) -> Failing:
    run = foremost(runs)
    at = latest(*(undone_run.at for undone_run in runs))
    return replace(
        failing,
        nominal=run.nominal,
        sent=run.sent,
        failed=run.failed + run.lost,
        error=run.error,
        at=at,
        runs=runs,
    )
