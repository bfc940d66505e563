"""Hold the facts from which a host decides: its own `Candidate`, and the `Situation` in the store.

For example, web2 is started for the backup of 02:00. Its candidate says that it may stand by, and has not
seen this run before. `read` finds that web1 holds the run. Neither value decides anything: steps.py does.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta

from jobguard.etcd.txn import get_op, get_prefix_op, only, ranges_read
from jobguard.etcd.wire import TxnResponse
from jobguard.inputs.masking import masked_command
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.host_runs.records import (
    CLOCKS_APART,
    OnceHolder,
    OnceJob,
    OnceRun,
    holder_key,
)
from jobguard.runs.keys import HOLD, Keys, Occurrence, cluster_name, stamp
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Checkpoint, Done
from jobguard.runs.records.schedule import Control, Cursor
from jobguard.runs.transaction_parts import Seen, Transaction, see


@dataclass(frozen=True, slots=True)
class Candidate:
    """A process that was started for a run. The functions of this package call it `me`.

    What it would write:

    - `job` and `holder` are its records, and `lease` is the lease of its keys.
    - `work` is a digest of a Python call's script and arguments. It is empty for a command.

    Its options:

    - `queues` says that it waits for the previous run, instead of skipping its own.
    - `stands_by` says that it waits while another process has its run, and takes over if needed.
    - `tries` is how often a failing run may be tried.
    - `again` says that it starts the run despite a verdict.
    - `start_over` says that it also ignores the run's checkpoint.

    What it has been through:

    - `seen` says that it has already read its run as open.
    - `former` is the nonce of its previous try, which failed or was lost.
    - `survived` says that it had the run, stopped because it lost its lease, and came back.
    - `token` is its fencing token while it has the run.
    - `began_in` is the store's cluster at its first request.
    - `late_by` is how long after the planned time it was started, not counting jitter.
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
    """What the store says about a job and one of its runs, at one `revision`.

    - `job` is the job's record, and `holder` is the process that has its first open run.
    - `waiting` has a pair for each waiting process: the stamp of its run, and its nonce.
    - `done` and `checkpoint` belong to the run that was read.
    - `is_planned` says that a beat plans a job of this name, and `cursor` says how far a beat has planned it.
    - `control` is the job's pause, and `hold` is the latest hold of a deploy.
    - `resumable` has the planned times of the job's runs that can continue at a checkpoint.
    - `cluster` is the store that answered.
    - `restored_at` is when the store became this cluster. Only PostgreSQL can say that.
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
        """Whether a record was written before a restore or a failover, so that later writes may be lost."""
        return record.cluster not in ("", self.cluster)

    def may_have_run(self, nominal: datetime) -> bool:
        """Whether a restore or a failover may have erased this run."""
        is_due_later = self.restored_at and nominal > self.restored_at + CLOCKS_APART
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

    def read_otherwise(self, me: Candidate) -> datetime | None:
        """Return the planned time that a host in another zone may have given to this same start."""
        stored = self.job.record if self.job else None
        if stored is None or stored.fingerprint == me.job.fingerprint:
            return None
        same_fields = stored.text.split()[:5] == me.job.text.split()[:5]
        if not same_fields or me.again or self.done or self.has_open(me.nominal):
            return None
        return None if stored.latest_run == me.nominal else stored.latest_run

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
        # The stored command may have been masked by other rules, so mask it again.
        task = masked_command(task)
        where = " on this host" if host == me.holder.host else host and f" on {host}"
        other = f"another one{where}, {task!r}"
        if task and me.job.task and task != masked_command(me.job.task):
            return other
        if work and me.work and work != me.work:
            return f"{other} with other arguments or in another script"
        return ""


def read(keys: Keys, job: str, nominal: datetime) -> Transaction[Situation]:
    """Return the transaction that reads a job and its run with this planned time."""

    def situation_in(answer: TxnResponse) -> Situation:
        record, holder, waiting, verdict, schedule, pause, checkpoints, cursor, hold = ranges_read(answer)
        saved = {keys.occurrence(kv.key).nominal: kv for kv in checkpoints}
        return Situation(
            answer.revision,
            see(only(record), OnceJob),
            see(only(holder), OnceHolder),
            frozenset((parts[3], parts[4]) for parts in (keys.parts(kv.key) for kv in waiting)),
            done.record if (done := see(only(verdict), Done)) else None,
            bool(schedule),
            control.record if (control := see(only(pause), Control)) else None,
            see(saved.get(nominal), Checkpoint),
            first_readable(cursor, Cursor),
            HoldState.of(keys, hold),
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
    return Transaction((), reads, (), situation_in)


def is_waiting(situation: Situation, me: Candidate) -> bool:
    return (stamp(me.nominal), me.nonce) in situation.waiting


def do_others_wait(situation: Situation, me: Candidate) -> bool:
    return any(nominal == stamp(me.nominal) and nonce != me.nonce for nominal, nonce in situation.waiting)


def waiting_key(keys: Keys, me: Candidate) -> bytes:
    return keys.key("once-hosts", me.job.job, "waiting", stamp(me.nominal), me.nonce)
