"""Decide which of many hosts runs a job that the hosts start themselves, such as a line in each crontab.

Such a job has keys of its own, since a beat would publish or delete what stands under schedules/ and open/:

    once/<job>                                  the job's times, and its runs that have no verdict yet
    once-hosts/<job>/holder                     the process that has the first of these runs, on its lease
    once-hosts/<job>/waiting/<nominal>/<nonce>  a process that would take that run over, on its lease

A verdict is stored under done/, as for every run. No beat recovers these runs, so the next host ends a
dead host's run. A process reads these keys, and `next_step` says what it does. Each write compares what
was read. So after a lost answer the process reads again, and finds its own nonce if the write had succeeded.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, Literal

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_mod,
    compare_none,
    delete_op,
    get_op,
    get_prefix_op,
    prefix_end,
    put_op,
)
from jobguard.etcd.wire import Compare, RequestOp, TxnResponse
from jobguard.inputs.masking import masked_command
from jobguard.jobs.times import FromMidnight, due, times_of, upcoming
from jobguard.runs.holds import NO_HOLD, Hold, HoldState
from jobguard.runs.keys import HOLD, Keys, Occurrence, cluster_name, stamp
from jobguard.runs.periods import Work, work_of
from jobguard.runs.records.encoding import Record, encode, first_readable, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Checkpoint, Done, Ground, Verdict, released_by
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule
from jobguard.runs.recovery import RESUMES_MAX
from jobguard.runs.restore import RESTORED
from jobguard.runs.transaction_parts import Ops, Seen, Transaction, first, kvs, only_if, see
from jobguard.system.struct_types import build_decoders, structs_in

LOST_MAX = 3
"""How many hosts in a row may die while they have a run. There is a limit because the run may kill them."""

STOPPED_MAX = 10
"""A run may be lost this often by hosts that survive. It may be what stops their lease renewals."""

_CLOCKS_APART = timedelta(minutes=2)
"""How far two hosts' clocks may be apart: each may be a minute off the store's."""

HOSTS_GRACE = timedelta(minutes=2)
"""How late hosts may start or continue a run: their clocks may be a minute off, and cron takes its time."""

_MISSED_SINGLY = 10
"""Of many missed runs, this many of the latest get a verdict each. The earlier ones share one."""

_NO_HOST = "no host started it, or none could reach the store"
_OTHER_CHECKPOINT = (
    "the run's checkpoint belongs to another command or other arguments: repeat the original call, or start "
    "from scratch with --start-over (in Python: start_over)"
)

StartedBy = Literal["command", "function", "apscheduler"]


class OnceRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A run that has no verdict yet. `holder` is the nonce of the process that had it last.

    If the holder `gave_up`, it reported its own failure, so that try was not lost. `survived` is how many of
    the hosts that lost the run have come back. `error` and `ground` describe the last failure. For a Python
    call, `work` is a digest of the script and the arguments, which the job's `task` does not show.

    `offered` is when an operator, or a process that stopped at a checkpoint, left the run to any process.
    `cluster` is the store in which it was last offered or taken. Hosts before 0.8.0 drop both.

    `shut_down_at` is when its last process began an orderly shutdown, and `shutdowns` is how many of its
    `lost` tries have ended in one. Hosts up to 0.8.0 drop both.
    """

    nominal: datetime
    holder: str = ""
    gave_up: bool = False
    failed: int = 0
    lost: int = 0
    survived: int = 0
    error: str = ""
    ground: str = ""
    work: str = ""
    offered: datetime | None = None
    cluster: str = ""
    shut_down_at: datetime | None = None
    shutdowns: int = 0

    @property
    def tries(self) -> int:
        return self.failed + self.lost

    @property
    def is_lost(self) -> bool:
        """Whether its last try was lost, if no process has it now."""
        return self.holder != "" and not (self.gave_up or self.offered)

    @property
    def lost_by_now(self) -> int:
        """How many hosts have lost this run, if no process has it now."""
        return self.lost + self.is_lost

    def is_given_up(self, checkpoint: Checkpoint | None) -> bool:
        """Whether the run has cost too many hosts since it last made progress, if no process has it now."""
        stalled = self.lost_by_now - (checkpoint.lost if checkpoint and checkpoint.resumable else 0)
        return stalled - self.survived > LOST_MAX or stalled > STOPPED_MAX or self.lost_by_now > RESUMES_MAX


class PassedOver(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Planned times of an attended job that no process had started when a later run began.

    - `first` is when the first of them was due, including its jitter.
    - `before` is the planned time of that later run.
    - `in_doubt` says that a restore or a failover may have erased their records.
    """

    first: datetime
    before: datetime
    in_doubt: bool = False


class OnceJob(StoredSchedule, frozen=True, kw_only=True):
    """A job that hosts start themselves, stored under once/<job>. Its `by` is the host that wrote it last.

    `latest` is `latest_run` plus the margin that `_lead` explains. `runs` are in the order of their arrival.
    `started_by` is a `StartedBy`, or is empty if release 0.1.0 wrote the record.

    The processes of an `attended` job also take runs between its planned times. If a job has only a period,
    its latest run began `offset_s` into it. `cluster` is that run's store. Hosts before 0.8.0 drop these.

    The runs that were `passed_over` may still lack a verdict. Hosts up to 0.8.0 drop that field.
    """

    latest: datetime
    runs: tuple[OnceRun, ...] = ()
    started_by: str = ""
    attended: bool = False
    offset_s: int = 0
    cluster: str = ""
    passed_over: PassedOver | None = None

    @property
    def patience(self) -> timedelta:
        """How long after its planned time a start is late."""
        return timedelta(seconds=self.about.alert_if_waiting or self.offset_s + HOSTS_GRACE.total_seconds())

    @property
    def latest_run(self) -> datetime:
        """The latest run that has begun, or was skipped."""
        return self.latest - _lead(self.fingerprint)

    @property
    def next_due(self) -> datetime | None:
        """When the run after `latest_run` is due, if that is known."""
        return next(self.times.after(self.latest_run), None) if self.times else None

    @property
    def refuses_until(self) -> datetime:
        """No run due up to this time can start. Only a verdict keeps a later run from starting twice."""
        return self.latest_run - _CLOCKS_APART

    def owes_after(self, cursor: Cursor | None) -> datetime:
        """Return the time after which runs are left to the hosts. A beat may have had the job meanwhile."""
        return max(self.latest_run, cursor.nominal) if cursor else self.latest_run


def _lead(fingerprint: str) -> timedelta:
    """Return how far `latest` is ahead of the latest run, so that hosts of release 0.1.0 leave the job.

    They round a period such as 45m to one that cron fields can express, so they would run the same start
    under another planned time. But they leave a run alone that is `_CLOCKS_APART` older than `latest`.
    """
    # A later version may have written a fingerprint that this one cannot read.
    with suppress(ValueError):
        if isinstance(times := times_of(fingerprint), FromMidnight):
            return times.period + 2 * _CLOCKS_APART
    return timedelta()


class OnceHolder(Record, frozen=True, kw_only=True):
    """The process that has a run, stored under once-hosts/<job>/holder.

    Its create_revision is the fencing token.
    """

    nominal: datetime
    host: str
    pid: int
    nonce: str
    since: datetime
    n: int = 1
    time_limit_s: float | None = None

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A process that was started for a run, with the options that it was given.

    `job` and `holder` are the records that this process would write. If it `queues`, it waits for the
    previous run instead of skipping its own. If it `stands_by`, it waits while another process has its run,
    and takes over if needed. With `again`, it starts the run despite a verdict, and with `start_over` it also
    ignores the checkpoint. `work` is a digest of a Python call's script and arguments, and is empty
    for a command.

    The process has `seen` its run if it has found it without a verdict before. `former` is the nonce of its
    previous, failed try. It has `survived` if it had the run, stopped because it lost its lease, and came
    back. `token` is its fencing token while it has the run. `began_in` is the store's cluster at its first
    request. `late_by` is how long after the planned time it was started, not counting jitter.
    """

    job: OnceJob
    holder: OnceHolder
    lease: int
    queues: bool = False
    stands_by: bool = True
    tries: int = 1
    seen: bool = False
    former: str = ""
    survived: bool = False
    again: bool = False
    start_over: bool = False
    token: int = 0
    began_in: str = ""
    late_by: timedelta = timedelta()
    work: str = ""

    @property
    def nominal(self) -> datetime:
        return self.holder.nominal

    @property
    def nonce(self) -> str:
        return self.holder.nonce


@dataclass(frozen=True, slots=True)
class Situation:
    """What the store says about a job and one of its runs at `revision`.

    `waiting` has the run's stamp and the nonce of each waiting process. `is_planned` says that a beat plans a
    job of this name, and `cursor` says how far a beat has planned it. `resumable` has the planned times
    of the job's runs that can continue at a checkpoint. `restored_at` is when the store became this
    `cluster`, which only PostgreSQL can say.
    """

    revision: int
    job: Seen[OnceJob] | None = None
    holder: Seen[OnceHolder] | None = None
    waiting: frozenset[tuple[str, str]] = frozenset()
    done: Done | None = None
    is_planned: bool = False
    control: Control | None = None
    checkpoint: Seen[Checkpoint] | None = None
    cursor: Cursor | None = None
    hold: HoldState = NO_HOLD
    resumable: frozenset[datetime] = frozenset()
    cluster: str = ""
    restored_at: datetime | None = None

    @property
    def runs(self) -> tuple[OnceRun, ...]:
        return self.job.record.runs if self.job else ()

    @property
    def lapsed(self) -> str:
        """The nonce of the process whose lease has ended while it had the first run, if there is one."""
        return self.runs[0].holder if self.runs and self.runs[0].is_lost and not self.holder else ""

    def is_from_backup(self, record: OnceJob | OnceRun) -> bool:
        return record.cluster not in ("", self.cluster)

    def may_have_run(self, nominal: datetime) -> bool:
        """Whether a restore or a failover may have erased this run."""
        is_due_later = self.restored_at and nominal > self.restored_at + _CLOCKS_APART
        return bool(self.job and self.is_from_backup(self.job.record) and not is_due_later)

    def was_paused(self, nominal: datetime) -> bool:
        """Whether an operator's pause has covered this planned time."""
        return bool(self.control and self.control.skips(nominal) and not self.control.began_after(nominal))

    def is_overdue(self, nominal: datetime, at: datetime) -> bool:
        """Whether this is the job's next run, which is reported as late, and has certainly not begun."""
        if self.job is None or self.done or self.may_have_run(nominal):
            return False
        return nominal == self.job.record.next_due and at - nominal > self.job.record.patience

    def is_wanted(self, nominal: datetime, work: str, at: datetime) -> bool:
        """Whether a process with this `work` should take up an open run for which it was not started."""
        run = self.open_run(nominal)
        if run is None or run.work not in ("", work) or self.is_from_backup(run) or self.is_planned:
            return False
        is_paused = self.control and self.control.pauses(at)
        return bool(run.offered) or (nominal in self.resumable and not is_paused)

    def open_run(self, nominal: datetime) -> OnceRun | None:
        return next((run for run in self.runs if run.nominal == nominal), None)

    def has_open(self, nominal: datetime) -> bool:
        return self.open_run(nominal) is not None

    def holder_of(self, nominal: datetime) -> OnceHolder | None:
        return self.holder.record if self.holder and self.holder.record.nominal == nominal else None

    def began(self, nominal: datetime) -> datetime | None:
        """Return when the present or last try of the run that was read began, if the store says so."""
        if holder := self.holder_of(nominal):
            return holder.since
        return self.done.started if self.done else None

    def read_otherwise(self, me: Candidate) -> list[datetime]:
        """Return the runs that a host may have made of this start, if it reads the same line differently.

        That host has release 0.1.0, with its own rules for periods and days, or it counts in another zone.
        """
        known = self.job.record if self.job else None
        if known is None or known.fingerprint == me.job.fingerprint:
            return []
        same_fields = known.text.split()[:5] == me.job.text.split()[:5]
        rounded = _lead(me.job.fingerprint) and not _lead(known.fingerprint)
        if not (same_fields or rounded) or me.again or self.done or self.has_open(me.nominal):
            return []
        # A host of release 0.1.0 stores a `latest` that is a little ahead of its own run.
        near = upcoming(times_of(known.fingerprint), known.latest_run - _CLOCKS_APART, 2)
        return sorted({known.latest_run, *near} - {me.nominal}, reverse=True)

    def other_work(self, me: Candidate) -> str:
        """If another process has used this run for a different command or call, describe that work."""
        if self.job and self.job.record.latest_run == me.nominal and (run := self.open_run(me.nominal)):
            task = self.job.record.task
            host = self.job.record.by
            work = run.work
        elif self.done and (self.done.started or self.checkpoint):
            task = self.done.task
            host = self.done.host
            work = self.done.work
        else:
            return ""
        # Older code masks fewer secrets, so mask the stored command again.
        task = masked_command(task)
        where = " on this host" if host == me.holder.host else host and f" on {host}"
        other = f"another one{where}, {task!r}"
        if task and me.job.task and task != masked_command(me.job.task):
            return other
        if work and me.work and work != me.work:
            return f"{other} with other arguments or in another script"
        return ""


# --- what a process does next ---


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


def read(keys: Keys, job: str, nominal: datetime) -> Transaction[Situation]:
    def situation(answer: TxnResponse) -> Situation:
        saved = {keys.occurrence(kv.key).nominal: kv for kv in kvs(answer, 6)}
        return Situation(
            answer.revision,
            see(first(answer, 0), OnceJob),
            see(first(answer, 1), OnceHolder),
            frozenset((parts[3], parts[4]) for parts in (keys.parts(kv.key) for kv in kvs(answer, 2))),
            done.record if (done := see(first(answer, 3), Done)) else None,
            first(answer, 4) is not None,
            control.record if (control := see(first(answer, 5), Control)) else None,
            see(saved.get(nominal), Checkpoint),
            first_readable(kvs(answer, 7), Cursor),
            HoldState.of(keys, kvs(answer, 8)),
            frozenset(run for run in saved for last in readable([saved[run]], Checkpoint) if last.resumable),
            cluster_name(answer.cluster_id),
        )

    asked = [keys.once(job), holder_key(keys, job), keys.done(Occurrence(job, nominal)), keys.schedule(job)]
    runs, holder, done, planned = map(get_op, asked)
    waiting = get_prefix_op(keys.prefix("once-hosts", job, "waiting"))
    control = get_op(keys.control(job))
    checkpoint = get_prefix_op(keys.prefix("checkpoints", job))
    cursor = get_op(keys.cursor(job))
    hold = get_prefix_op(keys.prefix(HOLD))
    reads = runs, holder, waiting, done, planned, control, checkpoint, cursor, hold
    return Transaction((), reads, (), situation)


def next_step(keys: Keys, now: Situation, me: Candidate) -> HostStep:
    """Decide this process's next step. A `Write` may fail, because other hosts write at the same time."""
    step = _unheld_step(keys, now, me)
    if not isinstance(step, Write):
        return step
    if hold := now.hold.active(me.holder.since):
        return _during_hold(keys, now, me) or WaitForHold(hold)
    return Write(replace(step.transaction, compare=(*step.transaction.compare, now.hold.unchanged(keys))))


def _during_hold(keys: Keys, now: Situation, me: Candidate) -> Write | None:
    """Skip a new run if its job is paused or is due again. So only the latest run waits for a hold's end."""
    if me.again or now.done or now.has_open(me.nominal):
        return None
    times = me.job.times
    if now.control and now.control.skips(me.nominal):
        return _skip(keys, now, me, reason=now.control.skip_reason, ground=Ground.PAUSED)
    if times and (following := next(times.after(me.nominal), None)) and following <= me.holder.since:
        reason = f"{now.hold.skip_reason}, until its next run was due"
        return _skip(keys, now, me, reason=reason, ground=Ground.HELD)
    return None


def _unheld_step(keys: Keys, now: Situation, me: Candidate) -> HostStep:
    """Decide as if no deploy held the jobs. The run has ended, is new, or is open."""
    if now.holder and now.holder.record.nonce == me.nonce:
        return Proceed(int(now.holder.create_revision))
    is_open = now.has_open(me.nominal)
    if now.done and not is_open and (step := _after_verdict(keys, now, now.done, me)):
        return step
    if _would_resume_other_work(now, me):
        return Refuse(_OTHER_CHECKPOINT)
    known = now.job.record if now.job else None
    if known is None or not is_open:
        return _arrive(keys, now, known, me)
    if now.holder is None and (step := _while_no_process_runs(keys, now, known, me)):
        return step
    return _wait_or_leave(keys, now, known, me)


def _after_verdict(keys: Keys, now: Situation, done: Done, me: Candidate) -> HostStep | None:
    """Decide about a run that has ended. None if an operator starts it again."""
    if now.is_planned and done.trigger != "host":
        # This verdict is about the beat's task, and not about our command.
        return _name_is_taken(me)
    if me.again and not me.seen:
        return None
    return _retry(keys, now, done, me) or Leave(_verdict_text(done), done)


def _would_resume_other_work(now: Situation, me: Candidate) -> bool:
    """Whether an operator's repeat would continue at the checkpoint of another command or call."""
    is_resumable = now.checkpoint and now.checkpoint.record.resumable and not now.holder
    wants_to_resume = me.again and not (me.start_over or me.former)
    return bool(is_resumable and wants_to_resume and now.other_work(me))


def _while_no_process_runs(keys: Keys, now: Situation, known: OnceJob, me: Candidate) -> HostStep | None:
    """Take this process's open run, or end an abandoned run before it. None if others have priority."""
    head = known.runs[0]
    if head.nominal != me.nominal:
        return None if _awaited(now, head, me) else Write(_end_as_lost(keys, now, known, me))
    # A run from a backup may have ended since. Only a process from before the restore knows it has not.
    if now.is_from_backup(head) and head.cluster != me.began_in and not me.again:
        return Leave(RESTORED)
    had_last_try = me.former != "" and head.holder == me.former
    if had_last_try and _others_wait(now, me):
        return None
    # An operator may start a run from scratch that its host has left open.
    if me.again and me.start_over and not me.former:
        return Write(_restart(keys, now, known, me))
    return Write(_take(keys, now, known, me))


def _wait_or_leave(keys: Keys, now: Situation, known: OnceJob, me: Candidate) -> HostStep:
    """Decide about an open run that this process cannot take now."""
    holder = now.holder.record if now.holder else None
    is_first = known.runs[0].nominal == me.nominal
    if holder and is_first and not me.stands_by:
        return Leave(f"{holder.where} runs it since {holder.since:%H:%M:%S} UTC", is_running=True)
    if _waits(now, me):
        return StandBy(holder)
    wait = stand_by(keys, me)
    if me.survived and is_first:
        return Write(_change(keys, now, _with_survivor(now, known, me), *wait.success))
    return Write(wait)


def _retry(keys: Keys, now: Situation, done: Done, me: Candidate) -> Write | None:
    """Open a failed run again for a process that came after its end, if a try is left."""
    known = now.job.record if now.job else None
    if me.seen or not done.retryable or done.n >= me.tries or now.holder:
        return None
    if known is None or known.runs or known.latest_run != me.nominal:
        return None
    if now.control and now.control.skips(me.holder.since):
        return None
    last: dict[str, Any] = {"error": done.error, "ground": done.read_reason()[0]}
    run = OnceRun(nominal=me.nominal, failed=done.n - done.lost, lost=done.lost, work=me.work, **last)
    return Write(_take(keys, now, msgspec.structs.replace(_with_my_times(now, me), runs=(run,)), me))


def _arrive(keys: Keys, now: Situation, known: OnceJob | None, me: Candidate) -> HostStep:
    """Decide about a run that no host has begun, or that has ended so long ago that its verdict is gone."""
    if now.is_planned:
        return _name_is_taken(me)
    if me.seen:
        return Leave("it has ended")
    if not me.again and (step := _if_too_late_or_paused(keys, now, known, me)):
        return step
    if known and known.runs:
        return _behind_open_runs(keys, now, known, me)
    # A holder without an open run comes from a restored backup, and stays until its lease ends.
    if now.holder:
        return StandBy(now.holder.record)
    return Write(_take(keys, now, _admitted(now, me), me, *_from_scratch(keys, now, me)))


def _if_too_late_or_paused(
    keys: Keys, now: Situation, known: OnceJob | None, me: Candidate
) -> HostStep | None:
    """Turn a new run away that only an operator may start. None if nothing speaks against it."""
    if known and me.nominal <= known.refuses_until:
        return Leave(f"a later run has begun, {stamp(known.latest_run)}")
    if now.control and now.control.skips(me.nominal):
        return _skip(keys, now, me, reason=now.control.skip_reason, ground=Ground.PAUSED)
    # A punctual start leaves no time for another host's run and then a restore, so only a late one stops.
    if known and now.may_have_run(me.nominal) and me.late_by > known.patience:
        return _skip(keys, now, me, Verdict.MISSED, reason=RESTORED, ground=Ground.RESTORED)
    return None


def _behind_open_runs(keys: Keys, now: Situation, known: OnceJob, me: Candidate) -> HostStep:
    """Decide about a new run while earlier ones are open: end an abandoned one, queue up, or skip."""
    head = known.runs[0]
    if not now.holder and not _awaited(now, head, me):
        return Write(_end_as_lost(keys, now, known, me))
    # Skip nothing for a run that has yet to be taken up, or whose claim may only come from a backup.
    if me.queues or not (now.holder or now.waiting) or now.is_from_backup(known.runs[-1]):
        return Write(_change(keys, now, _admitted(now, me), *_from_scratch(keys, now, me)))
    where = f"running on {now.holder.record.where}" if now.holder else "waiting for another host"
    reason = f"{stamp(head.nominal)} is {where}"
    if me.again:
        return Leave(reason)
    why = {"reason": reason, "ground": Ground.IN_THE_WAY, "detail": where, "blocked_by": head.nominal}
    return _skip(keys, now, me, Verdict.SKIPPED, **why)


def _name_is_taken(me: Candidate) -> Refuse:
    return Refuse(f"a Celery beat plans a job called {me.job.job!r}: choose another name")


def _awaited(now: Situation, run: OnceRun, me: Candidate) -> bool:
    """Whether a process waits for the run, or this process will take it up at its next look."""
    is_wanted = me.job.attended and now.is_wanted(run.nominal, me.work, me.holder.since)
    return is_wanted or any(nominal == stamp(run.nominal) for nominal, _ in now.waiting)


def _waits(now: Situation, me: Candidate) -> bool:
    return (stamp(me.nominal), me.nonce) in now.waiting


def _others_wait(now: Situation, me: Candidate) -> bool:
    return any(nominal == stamp(me.nominal) and nonce != me.nonce for nominal, nonce in now.waiting)


def _verdict_text(done: Done) -> str:
    where = f" on {done.host} pid {done.pid}" if done.host else ""
    return ": ".join(
        filter(None, (f"{done.verdict}{where}, {done.finished:%H:%M:%S} UTC", done.reason, done.error))
    )


# --- writes ---


def _admitted(now: Situation, me: Candidate) -> OnceJob:
    runs = (*now.runs, OnceRun(nominal=me.nominal, work=me.work, cluster=me.job.cluster))
    return msgspec.structs.replace(_with_my_times(now, me), runs=runs)


def _from_scratch(keys: Keys, now: Situation, me: Candidate) -> Ops:
    """Delete the checkpoint of a run that is opened, unless it has ended badly and is to be resumed."""
    resumes = now.done is not None and now.done.verdict is not Verdict.RAN and not me.start_over
    return () if resumes else (delete_op(keys.checkpoint(Occurrence(me.job.job, me.nominal))),)


def _with_my_times(now: Situation, me: Candidate) -> OnceJob:
    """Return the job's record with this process's times and command, since its crontab may be newer."""
    known = now.job.record if now.job else None
    latest = max(known.latest_run if known else me.nominal, me.nominal) + _lead(me.job.fingerprint)
    if known is None:
        return msgspec.structs.replace(me.job, latest=latest)
    kept = known.offset_s if me.again or me.nominal <= known.latest_run else me.job.offset_s
    job = msgspec.structs.replace(me.job, since=known.since, latest=latest, runs=known.runs, offset_s=kept)
    if me.job.attended and known.text == job.text and me.nominal < known.latest_run:
        # The fingerprint of such a job names only its next time, which an earlier run must not set back.
        job = msgspec.structs.replace(job, fingerprint=known.fingerprint)
    return msgspec.structs.replace(job, passed_over=_passed_over_by(now, known, me))


def _passed_over_by(now: Situation, known: OnceJob, me: Candidate) -> PassedOver | None:
    """Return the times that may lack a verdict once this process's run has begun.

    They get no verdict yet, because a process whose clock is behind may still start them.
    """
    if not me.job.attended or known.text != me.job.text:
        return None
    earlier = known.passed_over
    due = known.next_due
    if due is None or me.nominal <= due:
        return earlier
    if earlier:
        return PassedOver(
            first=earlier.first, before=me.nominal, in_doubt=earlier.in_doubt or now.may_have_run(due)
        )
    return PassedOver(first=due, before=me.nominal, in_doubt=now.may_have_run(due))


def _with_survivor(now: Situation, job: OnceJob, me: Candidate) -> OnceJob:
    """Count this process as a survivor of the job's first open run, unless it was counted on waiting."""
    if not me.survived or _waits(now, me):
        return job
    run = msgspec.structs.replace(job.runs[0], survived=job.runs[0].survived + 1)
    return msgspec.structs.replace(job, runs=(run, *job.runs[1:]))


def _unchanged(keys: Keys, now: Situation, job: str) -> tuple[Compare, ...]:
    """Return comparisons that hold while the job's runs and their holder are as they were read."""
    runs = keys.once(job)
    holder = holder_key(keys, job)
    return (
        compare_mod(runs, now.job.mod_revision) if now.job else compare_absent(runs),
        compare_created(holder, now.holder.create_revision) if now.holder else compare_absent(holder),
    )


def _change(keys: Keys, now: Situation, job: OnceJob, *more: RequestOp) -> Transaction[bool]:
    writes = put_op(keys.once(job.job), encode(job)), *_passed_over(keys, now, job), *more
    return only_if(_unchanged(keys, now, job.job), *writes)


def _passed_over(keys: Keys, now: Situation, job: OnceJob) -> Iterator[RequestOp]:
    """Record the runs that no host has started, and that can no longer start once `job` is written."""
    known = now.job.record if now.job else None
    if known is None or not known.times or job.refuses_until <= (after := known.owes_after(now.cursor)):
        return
    reason = _NO_HOST
    if job.started_by == "apscheduler" and known.text == job.text:
        # The record of such a job has only its next time.
        reason += f". The job's next run was that of {stamp(job.latest_run)}"
    elif known.fingerprint != job.fingerprint:
        return
    # One verdict may stand for many runs, so split them where the pause began.
    paused = (now.control and now.control.since) or after
    for since, until in pairwise((after, min(max(after, paused), job.refuses_until), job.refuses_until)):
        for each in due(known.times, since, until).not_started(reason, until).missed:
            how = {"count": each.count, "until": None if each.until == each.nominal else each.until}
            yield from _missed(keys, now, job, each.nominal, job.latest_run, reason=reason, **how)


def _missed(keys: Keys, now: Situation, job: OnceJob, nominal: datetime, at: datetime, **how: Any) -> Ops:
    if now.may_have_run(nominal):
        how |= {"reason": RESTORED, "ground": Ground.RESTORED}
    return (
        () if now.was_paused(nominal) else (_put_verdict(keys, job, nominal, Verdict.MISSED, "", at, **how),)
    )


def _take(keys: Keys, now: Situation, job: OnceJob, me: Candidate, *more: RequestOp) -> Transaction[bool]:
    """Take the job's first open run, or end it as lost if too many hosts have died with it."""
    job = _with_survivor(now, job, me)
    run = job.runs[0]
    if _is_given_up(now, run, me):
        return _end_as_lost(keys, now, job, me)
    ours = msgspec.structs.replace(run, holder=me.nonce, gave_up=False, lost=run.lost_by_now)
    ours = msgspec.structs.replace(ours, work=run.work or me.work, offered=None, cluster=now.cluster)
    shutdowns = run.shutdowns + (run.is_lost and run.shut_down_at is not None)
    ours = msgspec.structs.replace(ours, shut_down_at=None, shutdowns=shutdowns)
    holder = msgspec.structs.replace(me.holder, n=ours.tries + 1)
    # Delete the checkpoints from before the oldest open run, because no beat trims them.
    every = keys.prefix("checkpoints", job.job)
    own = min(keys.checkpoint(Occurrence(job.job, each.nominal)) for each in job.runs)
    return _change(
        keys,
        now,
        msgspec.structs.replace(job, runs=(ours, *job.runs[1:])),
        put_op(holder_key(keys, job.job), encode(holder), me.lease),
        delete_op(_waiting(keys, me)),
        delete_op(every, own),
        *more,
    )


def _restart(keys: Keys, now: Situation, known: OnceJob, me: Candidate) -> Transaction[bool]:
    """Take the first run without its checkpoint, and with this process's command."""
    runs = (msgspec.structs.replace(known.runs[0], work=me.work), *known.runs[1:])
    job = msgspec.structs.replace(_with_my_times(now, me), runs=runs)
    return _take(keys, now, job, me, *_from_scratch(keys, now, me))


def _is_given_up(now: Situation, run: OnceRun, me: Candidate) -> bool:
    return run.is_given_up(now.checkpoint.record if now.checkpoint and run.nominal == me.nominal else None)


def _end_as_lost(keys: Keys, now: Situation, known: OnceJob, me: Candidate) -> Transaction[bool]:
    """End the job's first open run, which no process has.

    The transaction fails if a process waits for the run, unless too many hosts have lost it already.
    """
    run = known.runs[0]
    lost = run.lost_by_now
    verdict = Verdict.LOST
    ground: str = Ground.OTHER
    if is_given_up := _is_given_up(now, run, me):
        reason = f"{lost} hosts died or lost their lease while they had it"
    elif now.is_from_backup(run):
        reason = RESTORED
    elif run.offered:
        reason = "no process took it up"
    elif run.gave_up:
        verdict = Verdict.FAILED
        ground = run.ground
        reason = "no host was left to try again"
    elif run.shut_down_at:
        ground = Ground.SHUT_DOWN
        reason = "its process was shut down, and no other one stood by"
    elif run.holder:
        reason = "its host died or lost its lease, and no other one stood by"
    else:
        reason = "the hosts that waited for its turn have gone"
    how = {"reason": reason, "n": run.tries + 1, "lost": lost, "error": run.error, "work": run.work}
    how["ground"] = ground
    done = _put_verdict(keys, known, run.nominal, verdict, me.nonce, me.holder.since, **how)
    ended = _change(keys, now, msgspec.structs.replace(known, runs=known.runs[1:]), done)
    if is_given_up:
        return ended
    waiting = keys.prefix("once-hosts", known.job, "waiting", stamp(run.nominal))
    return replace(ended, compare=(*ended.compare, compare_none(waiting, prefix_end(waiting))))


def _skip(keys: Keys, now: Situation, me: Candidate, verdict: Verdict = Verdict.SKIPPED, **why: Any) -> Write:
    done = _put_verdict(keys, me.job, me.nominal, verdict, me.nonce, me.holder.since, **why)
    return Write(_change(keys, now, _with_my_times(now, me), done))


def _put_verdict(
    keys: Keys, job: OnceJob, nominal: datetime, verdict: Verdict, nonce: str, at: datetime, **how: Any
) -> RequestOp:
    how |= {"task": job.task, "trigger": "host"}
    done = Done.new(job=job.job, nominal=nominal, verdict=verdict, nonce=nonce, finished=at, **how)
    return put_op(keys.done(done.occurrence), encode(done))


def _ran_on(holder: OnceHolder) -> dict[str, Any]:
    return {"host": holder.host, "pid": holder.pid, "started": holder.since}


@dataclass(frozen=True, slots=True)
class HostEnding:
    """How a process ends its run. `again` says that the run is left to the next try.

    `transaction` is None if the ending has been written already.
    """

    transaction: Transaction[bool] | None
    again: bool


def end(
    keys: Keys,
    now: Situation,
    me: Candidate,
    at: datetime,
    *,
    error: str = "",
    ground: Ground = Ground.OTHER,
    output: str = "",
    failed_in: str = "",
    stays: bool,
    final: bool = False,
) -> HostEnding | None:
    """End this process's run, or leave it to the next try if it failed.

    `stays` says that this process would try again itself, and `final` that no process may.
    Return None if the run is not this process's.
    """
    if now.done and now.done.nonce == me.nonce:
        return HostEnding(None, again=False)
    known = now.job.record if now.job else None
    run = known.runs[0] if known and known.runs else OnceRun(nominal=me.nominal)
    if known is None or (run.nominal, run.holder) != (me.nominal, me.nonce):
        return None
    if run.gave_up:
        return HostEnding(None, again=True)
    # If the lease has ended and nobody has taken the run since, it is still this process's to end.
    left = delete_op(holder_key(keys, known.job))
    rest = known.runs[1:]
    if error and not final and run.tries + 1 < me.tries and (stays or _others_wait(now, me)):
        failed = msgspec.structs.replace(run, gave_up=True, failed=run.failed + 1, error=error, ground=ground)
        changed = msgspec.structs.replace(known, runs=(failed, *rest))
        return HostEnding(_change(keys, now, changed, left), again=True)
    verdict = Verdict.FAILED if error else Verdict.RAN
    how = {"n": run.tries + 1, "lost": run.lost, "token": me.token, "error": error, "output": output}
    how |= {"retryable": bool(error) and not final, "work": me.work, "ground": ground, "failed_in": failed_in}
    done = _put_verdict(keys, me.job, run.nominal, verdict, me.nonce, at, **how, **_ran_on(me.holder))
    spent = () if error else (delete_op(keys.checkpoint(Occurrence(known.job, run.nominal))),)
    changed = msgspec.structs.replace(known, runs=rest)
    return HostEnding(_change(keys, now, changed, left, done, *spent), again=False)


def release(keys: Keys, now: Situation, by: Audit, *, end: bool) -> Transaction[bool]:
    """Take the first run from its holder, and `end` it, or else leave it to a host that waits for it."""
    assert now.job, "somebody has its first run"
    assert now.holder, "somebody has its first run"
    known = now.job.record
    holder = now.holder
    run, *rest = known.runs
    writes = [delete_op(holder_key(keys, known.job))]
    if end:
        how = {"n": holder.record.n, "lost": run.lost, "token": int(holder.create_revision)}
        how |= _ran_on(holder.record) | {"work": run.work} | released_by(by)
        # If a repeat is stopped, its work is still undone. So keep the earlier verdict, such as failed.
        if run.failed or not (now.done and work_of(now.done) is Work.OWED):
            # It has no nonce, because no process may take this verdict for its own.
            writes.append(_put_verdict(keys, known, run.nominal, Verdict.RELEASED, "", by.at, **how))
    else:
        rest.insert(0, msgspec.structs.replace(run, gave_up=True, error=released_by(by)["reason"], ground=""))
    return _change(keys, now, msgspec.structs.replace(known, runs=tuple(rest)), *writes)


def end_waiting(keys: Keys, now: Situation, nominal: datetime, by: Audit) -> Transaction[bool]:
    """End a run that no process has, on behalf of an operator."""
    assert now.job, "the run is open"
    known = now.job.record
    rest = tuple(run for run in known.runs if run.nominal != nominal)
    verdict = _put_verdict(keys, known, nominal, Verdict.RELEASED, "", by.at, **released_by(by))
    return _change(keys, now, msgspec.structs.replace(known, runs=rest), verdict)


def stand_by(keys: Keys, me: Candidate) -> Transaction[bool]:
    key = _waiting(keys, me)
    return only_if([compare_absent(key)], put_op(key, encode(me.holder), me.lease))


def reclaim(keys: Keys, now: Situation, me: Candidate, lease: int) -> Transaction[bool]:
    """Claim a `lapsed` run again, because its body is still running."""
    claim = put_op(holder_key(keys, me.job.job), encode(me.holder), lease)
    return only_if(_unchanged(keys, now, me.job.job), claim)


def hand_over(keys: Keys, now: Situation, me: Candidate, at: datetime) -> Transaction[bool] | None:
    """Offer this process's run to the others, so that it does not count as lost. None if it has no run."""
    if not (now.job and now.runs and now.runs[0].holder == me.nonce):
        return None
    # Builds before 0.8.0 report an abandoned run only if its `holder` is not empty.
    offered = msgspec.structs.replace(now.runs[0], holder="handed over", offered=at, shut_down_at=None)
    runs = offered, *now.runs[1:]
    left = delete_op(holder_key(keys, me.job.job))
    return _change(keys, now, msgspec.structs.replace(now.job.record, runs=runs), left)


def note_shutdown(
    keys: Keys, now: Situation, nominal: datetime, nonce: str, at: datetime
) -> Transaction[bool] | None:
    """Record that the process which has a run, or waits for its turn, is shutting down. None if not needed.

    The process keeps its claim, because its work may still be running, and may still finish.
    """
    run = now.open_run(nominal)
    if now.job is None or run is None or run.holder not in ("", nonce) or run.offered or run.shut_down_at:
        return None
    noted = msgspec.structs.replace(run, shut_down_at=at)
    runs = tuple(noted if other is run else other for other in now.runs)
    return _change(keys, now, msgspec.structs.replace(now.job.record, runs=runs))


def offer_repeat(
    keys: Keys, now: Situation, nominal: datetime, repeat: Occurrence, at: datetime, *, start_over: bool
) -> Transaction[bool] | None:
    """Open the repeat of the run that was read. None if that run may still take place.

    An abandoned run ends as lost, and an overdue one as missed, so that no process starts it as well.
    """
    if now.job is None:
        return None
    known = now.job.record
    opened = OnceRun(nominal=repeat.nominal, offered=at, cluster=now.cluster)
    if now.is_overdue(nominal, at):
        job = msgspec.structs.replace(known, latest=nominal, runs=(*now.runs, opened))
        missed = _put_verdict(keys, job, nominal, Verdict.MISSED, "", at, reason=_NO_HOST)
        return _change(keys, now, job, missed)
    run = now.open_run(nominal)
    original = run or now.done
    if original is None or now.has_open(repeat.nominal) or (run and _may_continue(now, run, at)):
        return None
    writes = [_lost_to_repeat(keys, known, run, at)] if run else []
    if now.checkpoint and now.checkpoint.record.resumable and not start_over:
        copy = msgspec.structs.replace(now.checkpoint.record, lost=0)
        opened = msgspec.structs.replace(opened, work=original.work)
        writes.append(put_op(keys.checkpoint(repeat), encode(copy)))
    others = (other for other in now.runs if other is not run)
    return _change(keys, now, msgspec.structs.replace(known, runs=(*others, opened)), *writes)


def _may_continue(now: Situation, run: OnceRun, at: datetime) -> bool:
    """Whether a process is at the job, or the open run that was read has only just been left to others."""
    saved_at = now.checkpoint.record.at if now.checkpoint and run.nominal in now.resumable else None
    left_at = run.offered or saved_at
    return bool(now.holder or now.waiting or (left_at and at - left_at <= HOSTS_GRACE))


def _lost_to_repeat(keys: Keys, job: OnceJob, run: OnceRun, at: datetime) -> RequestOp:
    how = {"reason": "no process had it when it was repeated", "lost": run.lost_by_now, "work": run.work}
    how["ground"] = Ground.SHUT_DOWN if run.shut_down_at else Ground.OTHER
    return _put_verdict(keys, job, run.nominal, Verdict.LOST, "", at, **how)


def retime(
    keys: Keys, now: Situation, text: str, fingerprint: str, missed: datetime | None, at: datetime
) -> Transaction[bool]:
    """Store a job's new times. `missed` is the run that was read, if it was due while the old times held."""
    assert now.job, "the job is known"
    job = msgspec.structs.replace(now.job.record, text=text, fingerprint=fingerprint, passed_over=None)
    verdicts = _missed(keys, now, job, missed, at, reason=_NO_HOST) if missed and not now.done else ()
    return _change(keys, now, job, *verdicts)


def record_missed(
    keys: Keys, now: Situation, job: OnceJob, unstarted: Sequence[datetime], at: datetime, *, in_doubt: bool
) -> Transaction[bool]:
    """Store `job`, and end the `unstarted` runs as missed. If they are `in_doubt`, they may have run."""
    how: dict[str, Any] = (
        {"reason": RESTORED, "ground": Ground.RESTORED} if in_doubt else {"reason": _NO_HOST}
    )
    owed = [nominal for nominal in unstarted if not now.was_paused(nominal)]
    if now.cursor:
        # A beat has had the job up to this time.
        owed = [nominal for nominal in owed if nominal > now.cursor.nominal]
    verdicts: list[RequestOp] = []
    if earlier := owed[:-_MISSED_SINGLY]:
        span = {"count": len(earlier), "until": earlier[-1] if earlier[1:] else None}
        verdicts += _missed(keys, now, job, earlier[0], at, **how, **span)
    for nominal in owed[-_MISSED_SINGLY:]:
        verdicts += _missed(keys, now, job, nominal, at, **how)
    return only_if(_unchanged(keys, now, job.job), put_op(keys.once(job.job), encode(job)), *verdicts)


def record_first_missed(keys: Keys, now: Situation, me: Candidate) -> Transaction[bool] | None:
    """End a run as missed that was due before the store knew its job. None if that is not needed."""
    job = now.job.record if now.job else me.job
    was_known = now.job and job.since <= me.nominal
    if was_known or now.done or now.has_open(me.nominal) or now.is_planned:
        return None
    return record_missed(keys, now, job, [me.nominal], me.holder.since, in_doubt=False)


def holder_key(keys: Keys, job: str) -> bytes:
    return keys.key("once-hosts", job, "holder")


def _waiting(keys: Keys, me: Candidate) -> bytes:
    return keys.key("once-hosts", me.job.job, "waiting", stamp(me.nominal), me.nonce)


build_decoders(*structs_in(globals()))
