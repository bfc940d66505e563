"""Decide what an open run needs now: nothing, a publication, another attempt, or its verdict.

The leading beat calls `decide` for each open run, again and again, and carries out the step that it returns.
For the 02:00 digest, the first step is `Publish`. While a worker runs it, the step is `DoNothing`. If that
worker dies, the step is `Rerun` or `End`, as the job's policy says.

An attempt is lost in these cases, and `_lost` decides what follows:

    its body is stopped or interrupted           `abandon` in celery/task/guard.py
    its pool process dies                        `free_claim` in celery/worker/claims/dead_claims.py
    no process of its worker runs it             `_free_abandoned` in celery/worker/claims/claim_audit.py
    a later worker on its host finds it dead     celery/worker/dead_neighbours.py
    its worker's lease expires                   `phase` in state.py

In the last case, the worker may only be cut off. So if no rerun follows, the step is `PresumeLost`, and `End`
comes some minutes later, or as soon as another run of the job needs to start.

A rerun or retry is also lost if, for a day, no worker starts it or has its message (`_unstarted_for_long`).

If no worker claims a run, whereabouts.py decides where its message is. It is sent again only if it is lost.
A copy of a message that merely waits would do harm, although it never runs: the application's signals see it,
and Celery counts it against the task's rate limit.

A worker without jobguard claims nothing. So during a roll-out, a second copy could start a run twice, which
Celery's own beat does not do. That may happen even just after the last worker was upgraded, because the store
does not know what the old workers ran.

Invariant: a decision reads no clock and no store, and guesses nothing about the broker.
"""

import dataclasses
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.runs.holds import NO_HOLD, HoldState, is_parked
from jobguard.runs.records.run import (
    RERUN_WAIT_MAX,
    Attempt,
    Checkpoint,
    Ground,
    Open,
    PresumedLost,
    Verdict,
    Waiting,
)
from jobguard.runs.records.schedule import Control
from jobguard.runs.records.subtasks import Series, Tally, WorkflowEnd
from jobguard.runs.restore import RESTORED
from jobguard.runs.state import Phase, RunState
from jobguard.runs.subtasks import counting, patience
from jobguard.runs.whereabouts import Workers

# The message of a retry may arrive this late.
RETRY_GRACE = timedelta(seconds=30)
# A claim that is made at the last moment gets this long to reach the store.
DEADLINE_GRACE = timedelta(seconds=2)
# A run that is presumed lost stays open for this long, in case its worker returns with the outcome.
OUTCOME_WAIT = timedelta(minutes=5)
LEASE_EXPIRED = "its lease expired, so its worker died or was cut off, in which case it may still be running"
NO_WORKER = "no worker started it before its start_deadline"
NOT_PUBLISHED = "it could not be published"
SEND_FAILED = "; sending failed with "
_REPLACED = "it was replaced by a workflow"
_ALL_REPORTED = timedelta(seconds=2)
"""Within this time, workers also report a run's links, and what a task sent before its retry."""
_LOOK_AGAIN = timedelta(seconds=5)
# These are the pauses before the first rerun, the second, and so on.
_RERUN_S = (0, 10, 60, 300, 600)
# A resumable run that makes no progress gets this many reruns, if `on_lost` names no number.
RERUNS = 3
# No run gets more reruns than this, however much progress it makes.
RESUMES_MAX = 100


@dataclass(frozen=True, slots=True)
class ResendPace:
    """How long to wait before a message that no worker has claimed is sent again.

    A free worker claims a run within `ask_after`, so the beat asks the workers only then. `again_s` has the
    pauses after the first sending, the second, and so on. If a worker may be holding the message, the beat
    waits for `perhaps_held`.
    """

    ask_after: timedelta = timedelta(seconds=2)
    again_s: tuple[float, ...] = (30, 60, 120, 300, 600)
    perhaps_held: timedelta = timedelta(minutes=10)


PACE = ResendPace()


@dataclass(frozen=True, slots=True)
class DoNothing:
    """Do nothing for the run before `until`. If that is None, do nothing until the run changes."""

    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class AskWorkers:
    """Ask the workers whether they have the message of the run, and then decide again."""


@dataclass(frozen=True, slots=True)
class NoteUnguarded:
    """Record that a worker without jobguard may have taken the message, so that no beat sends it again."""


@dataclass(frozen=True, slots=True)
class GiveWay:
    """Let other runs of the job start, because the message of this retry or rerun is gone for now.

    The run stays open. The broker may deliver the message again, as after a visibility timeout.
    """


@dataclass(frozen=True, slots=True)
class Publish:
    """Publish the open attempt of a run. With `first`, it is certain that no beat has published it before."""

    first: bool


@dataclass(frozen=True, slots=True)
class Rerun:
    """Open a new attempt in place of a lost one, and publish it no earlier than `not_before`."""

    not_before: datetime
    reason: str


@dataclass(frozen=True, slots=True)
class End:
    """End the run with a verdict. Most fields are stored in `Done`.

    `at` is when the run's work ended, if that was earlier. `doubt` has the counts of its subtasks if some may
    not have run. It is not stored, because they may still report.
    """

    verdict: Verdict
    reason: str
    error: str = ""
    at: datetime | None = None
    workers: str = ""
    ground: Ground = Ground.OTHER
    detail: str | None = None
    doubt: str = ""


@dataclass(frozen=True, slots=True)
class PresumeLost:
    """Report the run as lost now, but put off its `end` until its outcome can no longer be expected."""

    end: End
    until: datetime


RecoveryStep = DoNothing | AskWorkers | NoteUnguarded | GiveWay | Publish | Rerun | PresumeLost | End


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFacts:
    """What the leading beat knows about an open run, besides the run's own records.

    - `from_backup`: the run's record comes from a backup, so the run may have taken place since.
    - `busy`: the run must wait for another run of its job.
    - `maybe_sent`: a beat may have sent the open attempt's message.
    - `workers` says where that message is.
    - `received_at` is when a worker last said that it has that message.
    - `a_worker_stops`: a worker is shutting down, and will not start the messages that it holds.
    - `joined_at` is when the latest worker has connected, by its own clock.
    - `may_still_run`: the body's lease has expired, but its worker may have let it continue.
    - `after_outage`: the store has just come back, so workers are about to report.
    - `behind_lapsed`: the run would be skipped for another run, which may be dead.
    - `is_in_the_way`: another open run of the job cannot start before this one has ended.
    - `fail_chosen`: the user has set `on_lost` to "fail", which also applies to a resumable run.
    - `pause` is the job's pause, if the run waits in a backlog.
    """

    now: datetime
    from_backup: bool
    busy: bool
    maybe_sent: bool
    workers: Workers
    received_at: datetime | None = None
    a_worker_stops: bool = False
    joined_at: datetime | None = None
    may_still_run: bool = False
    after_outage: bool = False
    behind_lapsed: bool = False
    is_in_the_way: bool = False
    fail_chosen: bool = False
    checkpoint: Checkpoint | None = None
    tally: Tally | None = None
    pace: ResendPace = PACE
    hold: HoldState = NO_HOLD
    pause: Control | None = None
    # The job has another task by now, and no worker knows this run's.
    is_task_gone: bool = False
    # The job has another queue by now, and no worker reads the one in which the message waits.
    is_queue_left: bool = False


def decide(state: RunState, facts: RunFacts) -> RecoveryStep:
    """Decide what the leading beat does next with one open run.

    A run ends as *lost* if its attempt was lost and its `reruns` are used up, or if its rerun or retry has
    not started for a day, and no worker has had the message in that time.
    """
    assert state.open, "only an open run needs something"
    record = state.open.record
    if _may_be_at_work(state, record, facts):
        return DoNothing()
    if facts.from_backup:
        return End(Verdict.MISSED, RESTORED, ground=Ground.RESTORED)
    # A task that asks for a retry is not lost. The run is then open at that retry, which has no `attempt`.
    # But the worker writes this after the delivery (`after_delivery` in celery/task/guard.py), and Celery has
    # sent the retry before. If the process dies in between, the attempt counts as lost.
    if state.phase is Phase.LAPSED and state.attempt:
        checkpoint = None if facts.fail_chosen else facts.checkpoint
        step = _lost(record, state.attempt.record, checkpoint, facts.now)
        if isinstance(step, End):
            return _end_or_await_outcome(step, state.attempt.record, state.presumed_lost, facts)
        return step
    if record.waiting:
        return _after_waiting(record, record.waiting, facts.tally or Tally(), facts.now)
    return _out_of_time(record, facts) or _kept_back(record, facts) or _for_message(state, record, facts)


def _may_be_at_work(state: RunState, record: Open, facts: RunFacts) -> bool:
    """Whether the run's body is running, or a worker may be about to say how it has ended."""
    # The worker of such a run has had its time, so the next run does not wait for it again.
    if state.presumed_lost and facts.is_in_the_way:
        return False
    lacks_outcome = bool(record.waiting or (state.attempt and not state.attempt.record.outcome))
    return state.phase is Phase.RUNNING or facts.may_still_run or (facts.after_outage and lacks_outcome)


def _out_of_time(record: Open, facts: RunFacts) -> RecoveryStep | None:
    """Return the step if it is too late or too early to start the open attempt."""
    now = facts.now
    if record.deadline and not record.claimed and now > record.deadline + DEADLINE_GRACE:
        return _past_deadline(record, record.deadline, facts)
    if now < record.due:
        return DoNothing(record.due)
    # Count the wait from when a worker last had the message. A worker may have a backlog of days, and may
    # also restart or fail to answer once.
    waits_since = max(record.due, facts.received_at or record.due)
    if record.claimed and now > waits_since + _longest_wait(record):
        return _unstarted_for_long(record, facts.workers)
    return None


def _kept_back(record: Open, facts: RunFacts) -> RecoveryStep | None:
    """Return the step if a pause, a hold or another run of the job keeps this run from starting."""
    may_have_left = facts.maybe_sent or record.claimed or record.unguarded
    if facts.pause and not may_have_left:
        return End(Verdict.SKIPPED, facts.pause.skip_reason, ground=Ground.PAUSED)
    if is_parked(record) and facts.hold.active(facts.now):
        return DoNothing()
    if facts.busy and record.takes_turns:
        return _while_job_is_busy(record, facts.workers) if facts.maybe_sent else DoNothing()
    return None


def _for_message(state: RunState, record: Open, facts: RunFacts) -> RecoveryStep:
    """Decide whether a run that may start now needs its first message, or another one."""
    has_no_message = record.r == 0 and not facts.maybe_sent and not record.unguarded
    if has_no_message:
        return DoNothing() if facts.behind_lapsed else Publish(first=True)
    needs_new_message = facts.workers is Workers.GUARDED and not (record.unguarded or record.own_call)
    if facts.is_task_gone and needs_new_message:
        why = f"the job's task was renamed, and no worker knows {record.task!r} any more"
        return End(Verdict.LOST if record.claimed else Verdict.LATE, why)
    if record.r and record.expires:
        # Workers have postponed the expiry of a retry for as long as a hold kept it back.
        record = replace(record, expires=record.expires + facts.hold.time_held(record.nominal, facts.now))
    return _resend(state, record, facts)


def _after_waiting(record: Open, waiting: Waiting, tally: Tally, now: datetime) -> DoNothing | End:
    """Decide whether the work has ended that a run's task has left to its subtasks or to a workflow."""
    sent = counting.SubtaskReport(sent={name: Series(sent=count) for name, count in waiting.sent.items()})
    quiet_since = max(record.due, tally.reported_at or record.due)
    tally = replace(counting.added(tally, sent), reported_at=quiet_since)
    tally = counting.concluded(tally, has_task_ended=True, now=now)
    last_end = max(waiting.done.finished, tally.last_ended or waiting.done.finished)

    workflow = _workflow_end(record, waiting, tally)
    if workflow and workflow.error:
        return End(Verdict.FAILED, f"{_REPLACED}, in which {workflow.task} failed", workflow.error, last_end)
    if workflow and not waiting.subtasks:
        return End(Verdict.RAN, f"{_REPLACED}, which has ended", at=last_end)

    reports_by = _reports_expected_by(waiting, tally, quiet_since)
    if reports_by and now < reports_by:
        return DoNothing(reports_by)
    if tally.waiting:
        return _without_reports(waiting, tally)
    if now < quiet_since + _ALL_REPORTED:
        return DoNothing(quiet_since + _ALL_REPORTED)
    return _by_subtasks(tally, last_end, is_cut_short=waiting.workflow and not workflow)


def _workflow_end(record: Open, waiting: Waiting, tally: Tally) -> WorkflowEnd | None:
    """Return the end of the workflow that the run waits for. An earlier attempt's workflow does not count."""
    is_awaited = waiting.workflow and tally.workflow and tally.workflow.n == record.n
    return tally.workflow if is_awaited else None


def _reports_expected_by(waiting: Waiting, tally: Tally, quiet_since: datetime) -> datetime | None:
    """Return until when a run waits for its silent subtasks, or None if it waits for none."""
    # A run that holds up no other waits for longer than its subtasks' patience, in case they still report.
    awaits_given_up = not waiting.subtasks and (tally.lost or tally.unreported)
    if not (tally.waiting or awaits_given_up):
        return None
    patience_ends = (until + patience.GIVEN_UP_WITHIN for _, _, until in patience.deadlines(tally))
    return max((quiet_since + timedelta(seconds=waiting.timeout_s), *patience_ends))


def _without_reports(waiting: Waiting, tally: Tally) -> End:
    """Return the verdict of a run that has waited in vain for some of its subtasks."""
    silence = f"the run ended after {waiting.timeout_s:,.0f} s without a report"
    if not waiting.subtasks:
        return End(Verdict.LOST, f"{_REPLACED}, whose end is not known; {silence}")
    counts = counting.text(tally, is_overdue=True)
    return End(Verdict.LOST, f"{counts}; {silence}", ground=Ground.SUBTASKS, detail=counts)


def _by_subtasks(tally: Tally, last: datetime, *, is_cut_short: bool) -> End:
    """Return the verdict of a run that has no subtask to wait for, whose workflow may have ended early."""
    if counting.has_too_many_failed(tally) or (is_cut_short and tally.lost):
        counts = counting.text(tally)
        why = f"{counts}: {counting.reasons(tally)[0].error}"
        if counting.is_loss(tally):
            return End(Verdict.LOST, why, ground=Ground.SUBTASKS, detail=counts)
        return End(Verdict.FAILED, "", why, last, ground=Ground.SUBTASKS, detail=counts)
    if tally.unreported or tally.cut:
        return End(Verdict.RAN, "", at=last, doubt=counting.text(tally))
    return End(Verdict.RAN, f"{_REPLACED}, which a step has ended early" if is_cut_short else "", at=last)


def _while_job_is_busy(record: Open, workers: Workers) -> RecoveryStep:
    # The run waits for its turn, but its message is already out. It was sent without the store, or another
    # run has overtaken it since. A worker without jobguard may run it now, and be gone when its turn comes.
    if record.unguarded or workers not in (Workers.UNKNOWN, Workers.MIXED):
        return DoNothing()
    return NoteUnguarded() if workers is Workers.MIXED else AskWorkers()


def _lost(record: Open, attempt: Attempt, checkpoint: Checkpoint | None, now: datetime) -> RecoveryStep:
    lost = f"{attempt_text(record)} on {attempt.holder} was lost"
    why = attempt.error or LEASE_EXPIRED
    stalled = record.lost
    allowed = record.reruns
    if checkpoint and checkpoint.resumable and record.lost < RESUMES_MAX:
        stalled = record.lost - checkpoint.lost
        allowed = record.reruns or RERUNS
    if stalled >= allowed:
        again = f" after {record.lost} rerun{'s' * (record.lost > 1)}" if record.lost else ""
        return End(Verdict.LOST, f"{lost}{again}: {why}", detail=why)
    return Rerun(now + _pause(_RERUN_S, stalled), f"{lost}: {why}")


def _end_or_await_outcome(
    end: End, attempt: Attempt, presumed: PresumedLost | None, facts: RunFacts
) -> RecoveryStep:
    """Decide when a run whose last attempt was lost gets that verdict."""
    # Only a spared body outlives its lease. An attempt has an outcome if its worker has seen it die.
    is_worth_waiting = attempt.spared_s > 0 and not attempt.outcome and not facts.is_in_the_way
    if presumed is None:
        return PresumeLost(end, facts.now + OUTCOME_WAIT) if is_worth_waiting else end
    if is_worth_waiting and facts.now < presumed.until:
        return DoNothing(presumed.until)
    return dataclasses.replace(end, at=presumed.done.finished)


def is_last(record: Open, checkpoint: Checkpoint | None) -> bool:
    """Whether no rerun would follow if the open attempt were lost now, whatever policy the beat has."""
    return record.lost >= record.reruns and not (checkpoint and checkpoint.resumable)


def _past_deadline(record: Open, deadline: datetime, facts: RunFacts) -> RecoveryStep:
    step = _late(record, facts.workers)
    is_late = isinstance(step, End) and step.verdict is Verdict.LATE
    if is_late and not record.send_error and facts.hold.covers(deadline):
        reason = f"{facts.hold.skip_reason}, and its start_deadline has passed"
        return End(Verdict.SKIPPED, reason, ground=Ground.HELD)
    return step


def _late(record: Open, workers: Workers) -> RecoveryStep:
    if record.published == 0 and not record.unguarded:
        if record.takes_turns and not record.send_error:
            return End(Verdict.LATE, "its turn did not come before its start_deadline")
        why = with_send_error(f"{NOT_PUBLISHED} before its start_deadline", record)
        return End(Verdict.LATE, why, ground=Ground.NOT_PUBLISHED, detail=record.send_error)
    return _unstarted(record, workers, Verdict.LATE, NO_WORKER)


def _longest_wait(record: Open) -> timedelta:
    # If a worker without jobguard has taken the run, no verdict will ever come. Until the run ends, it can
    # keep other runs of its job from starting. So it waits only as long as a first attempt would.
    if record.unguarded and record.deadline:
        return min(record.deadline - record.nominal + RETRY_GRACE, RERUN_WAIT_MAX)
    return RERUN_WAIT_MAX


def _unstarted_for_long(record: Open, workers: Workers) -> RecoveryStep:
    if workers in (Workers.UNKNOWN, Workers.UNASKED):
        return AskWorkers()
    return _unstarted(record, workers, Verdict.LOST, f"no worker started {attempt_text(record)} within a day")


def _unstarted(record: Open, workers: Workers, verdict: Verdict, reason: str) -> RecoveryStep:
    if record.unguarded or workers in (Workers.MIXED, Workers.VANISHED, Workers.UNSERVED):
        reason = "no guarded worker claimed it; an unguarded one may have run it"
        ground = Ground.OTHER if record.published else Ground.UNCONFIRMED
        return End(Verdict.UNCLAIMED, with_send_error(reason, record), ground=ground)
    if workers is Workers.UNKNOWN:
        return AskWorkers()
    if workers is Workers.NONE:
        reason += ", unless a worker without jobguard did and was too busy to answer"
    if verdict is Verdict.LATE:
        return End(verdict, with_send_error(reason, record), ground=Ground.NO_WORKER, detail="")
    return End(verdict, with_send_error(reason, record))


def _resend(state: RunState, record: Open, facts: RunFacts) -> RecoveryStep:
    """Decide when to send a run's message again, after a beat has sent it or has died while sending it."""
    workers = facts.workers
    if record.unguarded:
        return DoNothing()
    if workers is Workers.MIXED:
        return NoteUnguarded()
    sent, resend_at = _sent_and_resend_times(record, facts.pace)
    if facts.a_worker_stops and record.published <= 1:
        resend_at = min(resend_at, sent + facts.pace.ask_after)
    # The earlier messages may have gone to a broken worker, which the new one replaces.
    if facts.joined_at and sent < facts.joined_at <= facts.now:
        resend_at = min(resend_at, sent + facts.pace.ask_after)
    # Ask soon after the first sending, and not only just before the next. By then, the worker that took the
    # message might be gone, and could not answer.
    if workers is Workers.UNKNOWN and facts.now >= min(resend_at, sent + facts.pace.ask_after):
        return AskWorkers()
    if facts.now < resend_at:
        return DoNothing(resend_at)
    if workers is Workers.UNASKED:
        return AskWorkers()
    return _after_search(state, record, facts, sent)


def _sent_and_resend_times(record: Open, pace: ResendPace) -> tuple[datetime, datetime]:
    """Return since when a worker could have started the run's last message, and when another may follow."""
    sent = max(record.published_at or record.not_before or record.nominal, record.eta or record.nominal)
    if record.retry_at and sent < record.retry_at:
        # Celery sent the retry's message when the task asked for the retry.
        resend_at = record.retry_at + RETRY_GRACE
        # Once its message has expired, the run would only keep the job's next run from starting.
        if record.expires:
            resend_at = min(resend_at, max(record.retry_at, record.expires) + DEADLINE_GRACE)
        return record.retry_at, resend_at
    if record.published == 0:
        return sent, sent
    return sent, sent + _pause(pace.again_s, record.published - 1)


def _after_search(state: RunState, record: Open, facts: RunFacts, sent: datetime) -> RecoveryStep:
    """Decide by where the message is, when it is time to send it again."""
    workers = facts.workers
    is_held_too_long = workers is Workers.PERHAPS and facts.now >= sent + facts.pace.perhaps_held
    # A retry that has chosen its own queue stays there.
    follows_job = facts.is_queue_left and record.queue == record.routed_to
    is_lost = workers is Workers.GUARDED or is_held_too_long or follows_job
    has_expired = record.expires is not None and facts.now >= record.expires
    if has_expired and (is_lost or workers is Workers.QUEUED):
        # A worker would drop this message and the next one, and an open run may block its job for a day.
        return End(Verdict.EXPIRED, with_send_error("its message expired before a worker started it", record))
    if is_lost and not record.own_call:
        return Publish(first=False)
    may_be_lost = workers in (Workers.VANISHED, Workers.UNSERVED)
    if (is_lost or may_be_lost or facts.is_queue_left) and state.begun:
        return GiveWay()
    if workers is Workers.VANISHED and not record.claimed:
        return NoteUnguarded()
    return DoNothing(facts.now + _LOOK_AGAIN)


def with_send_error(text: str, record: Open) -> str:
    return f"{text}{SEND_FAILED}{record.send_error}" if record.send_error else text


def attempt_text(record: Open) -> str:
    return f"attempt {record.n}" + (f" retry {record.r}" if record.r else "")


def _pause(seconds: tuple[float, ...], count: int) -> timedelta:
    return timedelta(seconds=seconds[min(count, len(seconds) - 1)])
