"""Decide the next step of a process that wants to start a run.

Say that web1 and web2 are both started for 02:00, and both read that the run is new. Each gets a `Write` that
takes it, and only web1's succeeds. Both read again. web1 finds its own nonce, and gets `Proceed`. web2 gets a
`Write` that registers it as waiting, and after that `StandBy`. Once the run has a verdict, web2 gets `Leave`.

`next_step` is the entry. `_unheld_step` has the three cases: the run has ended, is new, or is open.
"""

from dataclasses import dataclass, replace
from typing import Any

import msgspec

from jobguard.runs.holds import Hold
from jobguard.runs.host_runs.records import OnceHolder, OnceJob, OnceRun
from jobguard.runs.host_runs.situation import Candidate, Situation, do_others_wait, is_waiting
from jobguard.runs.host_runs.taking import (
    checkpoint_reset,
    end_first_run_as_lost,
    restart_first_run,
    stand_by,
    take_first_run,
    with_my_run,
    with_my_times,
    with_survivor,
)
from jobguard.runs.host_runs.writes import change_job, put_verdict
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.restore import RESTORED
from jobguard.runs.transaction_parts import Transaction

_OTHER_CHECKPOINT = (
    "the run's checkpoint belongs to another command or other arguments: repeat the original call, or start "
    "from scratch with --start-over (in Python: start_over)"
)


@dataclass(frozen=True, slots=True)
class Proceed:
    """This process has the run, and may start its work."""

    token: int


@dataclass(frozen=True, slots=True)
class Write:
    """Apply this transaction, then read the job again."""

    transaction: Transaction[bool]


@dataclass(frozen=True, slots=True)
class StandBy:
    """Wait, and read the job again when it has changed. `behind` is the process in the way, if known."""

    behind: OnceHolder | None


@dataclass(frozen=True, slots=True)
class Leave:
    """There is nothing to do. `why` says it in a sentence.

    `is_running` says that another host is running the run.
    """

    why: str
    done: Done | None = None
    is_running: bool = False


@dataclass(frozen=True, slots=True)
class Refuse:
    """The job cannot be started like this."""

    why: str


@dataclass(frozen=True, slots=True)
class WaitForHold:
    """A deploy holds all jobs. Look again in a moment."""

    hold: Hold


HostStep = Proceed | Write | StandBy | WaitForHold | Leave | Refuse


def next_step(keys: Keys, situation: Situation, me: Candidate) -> HostStep:
    """Decide this process's next step. A `Write` may fail, because other hosts write at the same time."""
    step = _unheld_step(keys, situation, me)
    if not isinstance(step, Write):
        return step
    if hold := situation.hold.active(me.holder.since):
        return _during_hold(keys, situation, me) or WaitForHold(hold)
    return Write(
        replace(step.transaction, compare=(*step.transaction.compare, situation.hold.unchanged(keys)))
    )


def _during_hold(keys: Keys, situation: Situation, me: Candidate) -> Write | None:
    """Skip a new run if its job is paused or is due again, so that only the latest run waits in a hold."""
    if me.again or situation.done or situation.has_open(me.nominal):
        return None
    times = me.job.times
    if situation.control and situation.control.skips(me.nominal):
        return _skip(keys, situation, me, reason=situation.control.skip_reason, ground=Ground.PAUSED)
    if times and (following := next(times.after(me.nominal), None)) and following <= me.holder.since:
        reason = f"{situation.hold.skip_reason}, until its next run was due"
        return _skip(keys, situation, me, reason=reason, ground=Ground.HELD)
    return None


def _unheld_step(keys: Keys, situation: Situation, me: Candidate) -> HostStep:
    """Decide as if no deploy held the jobs. The run has ended, is new, or is open."""
    if situation.holder and situation.holder.record.nonce == me.nonce:
        return Proceed(int(situation.holder.create_revision))
    is_open = situation.has_open(me.nominal)
    if situation.done and not is_open and (step := _after_verdict(keys, situation, situation.done, me)):
        return step
    if _would_resume_other_work(situation, me):
        return Refuse(_OTHER_CHECKPOINT)
    stored = situation.job.record if situation.job else None
    if stored is None or not is_open:
        return _arrive(keys, situation, stored, me)
    if situation.holder is None and (step := _while_no_process_runs(keys, situation, stored, me)):
        return step
    return _wait_or_leave(keys, situation, stored, me)


def _after_verdict(keys: Keys, situation: Situation, done: Done, me: Candidate) -> HostStep | None:
    """Decide about a run that has ended. None if an operator starts it again."""
    if situation.is_planned and done.trigger != "host":
        # This verdict is about the beat's task, and not about our command.
        return _name_is_taken(me)
    if me.again and not me.seen:
        return None
    return _retry(keys, situation, done, me) or Leave(_verdict_text(done), done)


def _would_resume_other_work(situation: Situation, me: Candidate) -> bool:
    """Whether an operator's repeat would continue at the checkpoint of another command or call."""
    is_resumable = situation.checkpoint and situation.checkpoint.record.resumable and not situation.holder
    wants_to_resume = me.again and not (me.start_over or me.former)
    return bool(is_resumable and wants_to_resume and situation.other_work(me))


def _while_no_process_runs(
    keys: Keys, situation: Situation, stored: OnceJob, me: Candidate
) -> HostStep | None:
    """Take this process's open run, or end an abandoned run before it. None if others have priority."""
    head = stored.runs[0]
    if head.nominal != me.nominal:
        return (
            None
            if _is_awaited(situation, head, me)
            else Write(end_first_run_as_lost(keys, situation, stored, me))
        )
    # A run from a backup may have ended since. Only a process from before the restore knows it has not.
    if situation.is_from_backup(head) and head.cluster != me.began_in and not me.again:
        return Leave(RESTORED)
    had_last_try = me.former != "" and head.holder == me.former
    if had_last_try and do_others_wait(situation, me):
        return None
    # An operator may start a run from scratch that its host has left open.
    if me.again and me.start_over and not me.former:
        return Write(restart_first_run(keys, situation, stored, me))
    return Write(take_first_run(keys, situation, stored, me))


def _wait_or_leave(keys: Keys, situation: Situation, stored: OnceJob, me: Candidate) -> HostStep:
    """Decide about an open run that this process cannot take now."""
    holder = situation.holder.record if situation.holder else None
    is_first = stored.runs[0].nominal == me.nominal
    if holder and is_first and not me.stands_by:
        return Leave(f"{holder.where} runs it since {holder.since:%H:%M:%S} UTC", is_running=True)
    if is_waiting(situation, me):
        return StandBy(holder)
    wait = stand_by(keys, me)
    if me.survived and is_first:
        return Write(change_job(keys, situation, with_survivor(situation, stored, me), *wait.success))
    return Write(wait)


def _retry(keys: Keys, situation: Situation, done: Done, me: Candidate) -> Write | None:
    """Open a failed run again for a process that came after its end, if a try is left."""
    stored = situation.job.record if situation.job else None
    if me.seen or not done.retryable or done.n >= me.tries or situation.holder:
        return None
    if stored is None or stored.runs or stored.latest_run != me.nominal:
        return None
    if situation.control and situation.control.skips(me.holder.since):
        return None
    last: dict[str, Any] = {"error": done.error, "ground": done.read_reason()[0]}
    run = OnceRun(nominal=me.nominal, failed=done.n - done.lost, lost=done.lost, work=me.work, **last)
    return Write(
        take_first_run(
            keys, situation, msgspec.structs.replace(with_my_times(situation, me), runs=(run,)), me
        )
    )


def _arrive(keys: Keys, situation: Situation, stored: OnceJob | None, me: Candidate) -> HostStep:
    """Decide about a run that no host has begun, or that has ended so long ago that its verdict is gone."""
    if situation.is_planned:
        return _name_is_taken(me)
    if me.seen:
        return Leave("it has ended")
    if not me.again and (step := _if_too_late_or_paused(keys, situation, stored, me)):
        return step
    if stored and stored.runs:
        return _behind_open_runs(keys, situation, stored, me)
    # A holder without an open run comes from a restored backup, and stays until its lease ends.
    if situation.holder:
        return StandBy(situation.holder.record)
    return Write(
        take_first_run(
            keys, situation, with_my_run(situation, me), me, *checkpoint_reset(keys, situation, me)
        )
    )


def _if_too_late_or_paused(
    keys: Keys, situation: Situation, stored: OnceJob | None, me: Candidate
) -> HostStep | None:
    """Turn a new run away that only an operator may start. None if nothing speaks against it."""
    if stored and me.nominal <= stored.refuses_until:
        return Leave(f"a later run has begun, {stamp(stored.latest_run)}")
    if situation.control and situation.control.skips(me.nominal):
        return _skip(keys, situation, me, reason=situation.control.skip_reason, ground=Ground.PAUSED)
    # A punctual start leaves no time for another host's run and then a restore, so only a late one stops.
    if stored and situation.may_have_run(me.nominal) and me.late_by > stored.patience:
        return _skip(keys, situation, me, Verdict.MISSED, reason=RESTORED, ground=Ground.RESTORED)
    return None


def _behind_open_runs(keys: Keys, situation: Situation, stored: OnceJob, me: Candidate) -> HostStep:
    """Decide about a new run while earlier ones are open: end an abandoned one, queue up, or skip."""
    head = stored.runs[0]
    if not situation.holder and not _is_awaited(situation, head, me):
        return Write(end_first_run_as_lost(keys, situation, stored, me))
    # Skip nothing for a run that has yet to be taken up, or whose claim may only come from a backup.
    if me.queues or not (situation.holder or situation.waiting) or situation.is_from_backup(stored.runs[-1]):
        return Write(
            change_job(keys, situation, with_my_run(situation, me), *checkpoint_reset(keys, situation, me))
        )
    where = f"running on {situation.holder.record.where}" if situation.holder else "waiting for another host"
    reason = f"{stamp(head.nominal)} is {where}"
    if me.again:
        return Leave(reason)
    why = {"reason": reason, "ground": Ground.IN_THE_WAY, "detail": where, "blocked_by": head.nominal}
    return _skip(keys, situation, me, Verdict.SKIPPED, **why)


def _name_is_taken(me: Candidate) -> Refuse:
    return Refuse(f"a Celery beat plans a job called {me.job.job!r}: choose another name")


def _is_awaited(situation: Situation, run: OnceRun, me: Candidate) -> bool:
    """Whether a process waits for the run, or this process will take it up at its next look."""
    is_wanted = me.job.attended and situation.is_wanted(run.nominal, me.work, me.holder.since)
    return is_wanted or any(nominal == stamp(run.nominal) for nominal, _ in situation.waiting)


def _verdict_text(done: Done) -> str:
    where = f" on {done.host} pid {done.pid}" if done.host else ""
    return ": ".join(
        filter(None, (f"{done.verdict}{where}, {done.finished:%H:%M:%S} UTC", done.reason, done.error))
    )


def _skip(
    keys: Keys, situation: Situation, me: Candidate, verdict: Verdict = Verdict.SKIPPED, **why: Any
) -> Write:
    done = put_verdict(keys, me.job, me.nominal, verdict, me.nonce, me.holder.since, **why)
    return Write(change_job(keys, situation, with_my_times(situation, me), done))
