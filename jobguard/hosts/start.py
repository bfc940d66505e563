"""Take and finish one planned run of a job that hosts start themselves.

Say that web1 and web2 both call `Start.take` at 02:00. web1 gets a `Turn`, does the work, and calls
`Turn.finish`. Meanwhile web2's call blocks. It returns `Ended` once the run has a verdict, or a `Turn` of its
own if web1 dies.

    Start.take() ──▶ Ended: there is nothing to do here
         ▲       └─▶ Turn ──▶ Body, or a command ──▶ Turn.finish()
         └────────────── if the run is left to another try ──┘

`client.once`, `jobguard run --once` and the executor for APScheduler all work this way. This module sends the
requests and waits, and `runs/host_runs/steps.py` decides each step.

Invariant: a `Start` serves one planned time. Nothing that it has learnt is carried over to the next one.
"""

import logging
import os
import secrets
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from threading import Event

import msgspec

from jobguard.body.checkpoints import StoredProgress
from jobguard.body.current import RUN, Run
from jobguard.errors import (
    Compacted,
    ConfigurationError,
    JobguardError,
    LeaseExpired,
    LeaseNotFound,
    LockLost,
    OutcomeUnknown,
    Unavailable,
)
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.database_status import database_status
from jobguard.etcd.space import is_full
from jobguard.etcd.txn import compare_created
from jobguard.etcd.wire import Compare
from jobguard.history.budget import trim_after_run
from jobguard.inputs.masking import kept_text, masked, masked_command
from jobguard.jobs.host_times import CLOCK_OFF_MAX
from jobguard.jobs.policy import NOTHING, About
from jobguard.locking.blocks import Wait
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys, Occurrence, cluster_name, run_key
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import HOSTS
from jobguard.session import Session, State, borrow, give_back, renew_when_lost
from jobguard.watch import Watch

log = logging.getLogger("jobguard.once")

# After watching for this long, read the store again, as lock_queue does.
_WATCH_MAX_S = 30.0
# This is the pause after the store has not answered.
_PAUSE_S = 0.5
# This is the time between two looks at a hold.
_HELD_S = 1.0
# Once a try has begun on any host, wait this long for the store. No host can take over without it.
_STORE_WAIT_S = 300.0


@dataclass(frozen=True, slots=True)
class Ended:
    """There is nothing to do: the run has ended, or another process has it. `why` says it in a sentence.

    `warning` is set if no other process is known to do the work. `undone` means that this call must not be
    reported as a success.
    """

    why: str
    done: Done | None = None
    warning: str = ""
    undone: bool = False


def is_skip(outcome: Turn | Ended) -> bool:
    """Whether a pause, a hold or an overlap has skipped the run. cron would mail a warning from each host."""
    done = outcome.done if isinstance(outcome, Ended) and not outcome.undone else None
    return done is not None and done.verdict is Verdict.SKIPPED


def read_situation(client: EtcdClient, job: str, planned: datetime) -> host_runs.Situation:
    """Read what the store says about a run. After a restore of PostgreSQL, also ask when that happened."""
    situation = host_runs.read(Keys(client.namespace), job, planned).send(client)
    if situation.may_have_run(planned) and client.endpoints.kind.may_lose_writes:
        return replace(situation, restored_at=datetime.fromtimestamp(database_status(client).began, UTC))
    return situation


@dataclass(kw_only=True, eq=False)
class Start(ABC):
    """One start of a job in this process, over all its tries. Subclasses say how it fits the job's times.

    Which run it is:

    - `name` is the job's name, and `planned` is the run's planned time.
    - `times` is the schedule as people read it. `fingerprint` is the same for programs, and `zone` is its
      zone.
    - `offset_s` is how far into its period this start came, if the job has only a period.
    - `task` is the command or function, and `work` is a digest of a Python call's script and arguments.

    How it behaves:

    - `ttl` is how many seconds after this process's death another one may take over.
    - `queues` says that it waits for the previous run, instead of skipping its own.
    - `stands_by` says that it waits while another process has its run, and takes over if needed.
    - `tries` is how often a failing run may be tried.
    - `again` starts the run despite a verdict, and `start_over` also ignores its checkpoint.
    - `seen` says that the run is known to be open, so that this start never opens it.
    - `attended` says that the job's processes also take runs between its planned times.
    - `time_limit_s` is the command's --timeout.
    """

    client: EtcdClient
    name: str
    planned: datetime
    times: str
    fingerprint: str
    zone: str
    ttl: float
    started_by: host_runs.StartedBy
    task: str
    work: str
    queues: bool
    stands_by: bool = True
    tries: int = 1
    again: bool = False
    start_over: bool = False
    seen: bool = False
    attended: bool = False
    offset_s: int = 0
    about: About = NOTHING
    time_limit_s: float | None = None

    def __post_init__(self) -> None:
        self.keys = Keys(self.client.namespace)
        self.wait = Wait()
        # This is the planned time that another host has given to the same start, if it differs from ours.
        self.joined: datetime | None = None
        # This process has waited while another one had the run.
        self.stood_by = False
        # This is when the first try began that this process has seen.
        self.began: datetime | None = None
        # This describes the command or call that another process runs under the same name.
        self.other_work = ""
        # This is the nonce of this process's latest try.
        self.former = self._began_in = ""
        # This process has lost that try and is still alive, which the store does not know yet.
        self.survived = False
        # This is the verdict that the run had when an operator's repeat opened it again.
        self._repeated: Done | None = None
        self._was_cut_off = Event()
        self._late_by = datetime.now(UTC) - self.planned

    @abstractmethod
    def _run_to_join(self, situation: host_runs.Situation, me: host_runs.Candidate) -> datetime | None:
        """Return the planned time that another host has given to this start, if it differs from ours."""

    @abstractmethod
    def _ended(self, left: host_runs.Leave) -> Ended:
        """Judge a start that runs nothing: has another start done its work, or is it doing that?"""

    def _asks_again(self, waited_s: float) -> bool:
        """Whether to keep asking a store that does not answer."""
        has_begun = self.former != "" or self.stood_by
        return has_begun and waited_s < _STORE_WAIT_S and not self.wait.cancelled

    def read(self, planned: datetime) -> host_runs.Situation:
        return read_situation(self.client, self.name, planned)

    def take(self) -> Turn | Ended:
        """Wait until this process has the run, or has nothing to do. After a failed try, call it again."""
        began = time.monotonic()
        while True:
            try:
                self._check_clock()
                return self._take_on_a_lease()
            except Unavailable, OutcomeUnknown:
                if not self._asks_again(time.monotonic() - began):
                    raise
                self._was_cut_off.set()
                time.sleep(_PAUSE_S)

    def _check_clock(self) -> None:
        self.client.ping()
        offset = self.client.clock_offset() or 0.0
        if abs(offset) > CLOCK_OFF_MAX.total_seconds():
            way = "behind" if offset > 0 else "ahead of"
            raise ConfigurationError(
                f"this host's clock is {abs(offset):.0f} s {way} the store's, so it cannot say which run is "
                "due: synchronise it (NTP)"
            )

    def _take_on_a_lease(self) -> Turn | Ended:
        """Wait for the turn on a lease. If that lease ends meanwhile, wait again on a new one."""
        seen = self.seen
        outcome = None
        while outcome is None:
            session = borrow(self.client, self.ttl)
            try:
                outcome = self._wait_for_turn(self._candidate(session.lease_id, seen), session)
            # This host was suspended, or cut off from the store.
            except (LeaseExpired, LeaseNotFound) as error:
                log.warning("%s: %s; waiting again", self.name, error)
                seen = True
                self.survived = False
            finally:
                if not isinstance(outcome, Turn):
                    session.discard()
        self.survived = False
        return outcome

    def _candidate(self, lease: int, seen: bool) -> host_runs.Candidate:
        host = socket.gethostname()
        nonce = secrets.token_hex(8)
        now = self.client.store_time()
        planned = self.joined or self.planned
        cluster = cluster_name(self.client.cluster_id())
        self._began_in = self._began_in or cluster
        return host_runs.Candidate(
            host_runs.OnceJob(
                job=self.name,
                text=self.times,
                fingerprint=self.fingerprint,
                zone=self.zone,
                latest=planned,
                by=host,
                task=masked_command(self.task),
                source=HOSTS,
                about=self.about,
                started_by=self.started_by,
                attended=self.attended,
                offset_s=self.offset_s,
                cluster=cluster,
                since=planned,
                policy={"overlap": "queue-one" if self.queues else "skip"},
            ),
            host_runs.OnceHolder(
                nominal=planned,
                host=host,
                pid=os.getpid(),
                nonce=nonce,
                since=now,
                time_limit_s=self.time_limit_s,
            ),
            lease,
            queues=self.queues,
            stands_by=self.stands_by,
            tries=self.tries,
            seen=seen,
            began_in=self._began_in,
            late_by=self._late_by,
            former=self.former,
            survived=self.survived,
            work=self.work,
            again=self.again,
            start_over=self.start_over,
        )

    def _wait_for_turn(self, me: host_runs.Candidate, session: Session) -> Turn | Ended:
        """Read the job and carry out the next step, until this process has the run or has nothing to do."""
        has_answered = False
        step: host_runs.HostStep | None = None
        logged_hold = ""
        session.on_suspect(self._was_cut_off.set)
        while not self.wait.cancelled:
            session.check()
            try:
                situation = self.read(me.nominal)
                has_answered = True
                if (other_run := self._run_to_join(situation, me)) and not self.joined:
                    self.joined = other_run
                    me = self._candidate(me.lease, me.seen)
                    continue
                if self._may_holder_return(situation, me):
                    self._let_holder_return(situation, me)
                    continue
                me = self._having_seen(situation, me)
                step = host_runs.next_step(self.keys, situation, me)
                if isinstance(step, host_runs.Proceed):
                    self.former = me.nonce
                    me = replace(me, token=step.token, holder=situation.holder_of(me.nominal) or me.holder)
                    return Turn(self, me, session, step.token, found=situation)
                self._note_other_hosts(situation, me)
                match step:
                    case host_runs.Leave():
                        return self._leave(step)
                    case host_runs.Refuse(why):
                        raise ConfigurationError(why)
                    case host_runs.Write(transaction):
                        # The next read shows whether this write succeeded.
                        transaction.send(self.client)
                    case host_runs.StandBy():
                        self._wait_for_change(situation.revision, session)
                    case host_runs.WaitForHold(hold):
                        if logged_hold != hold.id:
                            log.warning("%s: waiting, because %s holds all jobs", self.name, hold.who)
                        logged_hold = hold.id
                        time.sleep(_HELD_S)
            except (Unavailable, OutcomeUnknown) as error:
                if not has_answered:
                    raise
                log.info("%s: waiting for the store: %s", self.name, error)
                time.sleep(_PAUSE_S)
        # The last write may have taken the run, which would count as lost when our lease ends.
        if isinstance(step, host_runs.Write):
            self._hand_over(me)
        return Ended("the wait was cancelled")

    def _having_seen(self, situation: host_runs.Situation, me: host_runs.Candidate) -> host_runs.Candidate:
        """Remember whether the run is open, and return the candidate as it would claim the run now."""
        holder = msgspec.structs.replace(me.holder, since=self.client.store_time())
        is_open = situation.has_open(me.nominal)
        if self.again and is_open:
            self._repeated = situation.done
        return replace(me, seen=me.seen or is_open, holder=holder)

    def _leave(self, step: host_runs.Leave) -> Ended:
        done = step.done
        # A repeat that was stopped leaves the run with the verdict that it had before.
        was_repeat_stopped = done is not None and done.verdict is Verdict.RAN and done == self._repeated
        if was_repeat_stopped:
            why = f"the repeat of {self.name!r} was stopped by an operator"
            return Ended(why, warning=why, undone=True)
        return self._ended(step)

    def _hand_over(self, me: host_runs.Candidate) -> None:
        """Offer this process's run to the others. If that fails, they still continue it, as a lost one."""
        with suppress(JobguardError):
            at = self.client.store_time()
            while step := host_runs.hand_over(self.keys, self.read(me.nominal), me, at):
                step.send(self.client)

    def _may_holder_return(self, situation: host_runs.Situation, me: host_runs.Candidate) -> bool:
        """Whether another host's claim has lapsed, and this process was cut off from the store, too."""
        has_other_host_lapsed = situation.lapsed not in ("", self.former, me.nonce)
        return self._was_cut_off.is_set() and has_other_host_lapsed

    def _let_holder_return(self, situation: host_runs.Situation, me: host_runs.Candidate) -> None:
        """Give a running function time to claim its run again, because the store may have hung for all."""
        if situation.has_open(me.nominal):
            host_runs.stand_by(self.keys, me).send(self.client)
        self._was_cut_off.clear()
        time.sleep(0 if self.started_by == "command" else self.ttl / 2)

    def _note_other_hosts(self, situation: host_runs.Situation, me: host_runs.Candidate) -> None:
        """Remember what other hosts have done with the run, to say later why this one did not run it."""
        self.stood_by |= situation.holder_of(me.nominal) is not None
        self.began = self.began or situation.began(me.nominal)
        self.other_work = situation.other_work(me)

    def _wait_for_change(self, revision: int, session: Session) -> None:
        """Wait until something has changed about the job since `revision`. The caller reads it again."""
        until = time.monotonic() + _WATCH_MAX_S
        wait = self.wait
        prefix = self.keys.prefix("once-hosts", self.name)
        with suppress(Compacted), Watch(self.client, prefix, start_revision=revision + 1) as watch:
            wait.stop_with(watch.close)
            while time.monotonic() < until and not wait.cancelled and watch.poll(session.ttl / 3) is None:
                session.check()


class _OwnRun(Run):
    """A run that a host has started, as opposed to that of a Celery task."""


class Turn:
    """This process's turn to run the job. Call `finish` when the work is done or has failed."""

    def __init__(
        self,
        owner: Start,
        me: host_runs.Candidate,
        session: Session,
        token: int,
        warning: str = "",
        found: host_runs.Situation | None = None,
    ) -> None:
        self._start = owner
        self._me = me
        self._failed_in = ""
        # `check` has raised, so a body that returns may have left work undone.
        self._was_warned = False
        self.session = session
        self.fencing_token = token
        """A number larger than that of every earlier run of this job, for jobguard.fencing."""
        self.cluster_id = owner.client.cluster_id()
        self.planned = me.nominal
        """When the run was due, in UTC: the same on all hosts."""
        self.warning = warning
        """What is odd about this start, if anything."""
        last = found and found.checkpoint
        self.progress = StoredProgress(
            client=owner.client,
            keys=owner.keys,
            run=Occurrence(owner.name, me.nominal),
            claim=host_runs.holder_key(owner.keys, owner.name),
            token=token,
            check=self.check,
            lost=found.job.record.runs[0].lost if found and found.job else 0,
            found=last.record if last else None,
            revision=last.mod_revision if last else 0,
        )

    @property
    def guard(self) -> Compare:
        """A compare for your own transactions in the store, true while this process has the run."""
        return compare_created(self.progress.claim, self.fencing_token)

    def is_valid(self) -> bool:
        """Whether this process has the run, by this host's clock. Does not ask the store."""
        return self.session.state is not State.LOST

    def check(self) -> None:
        """Raise LockLost if the run may be lost to another host. Does not ask the store."""
        if not self.is_valid():
            self._was_warned = True
            raise LockLost(f"the run of {self._start.name!r} is lost: its lease ended")

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Make this run the one that `jobguard.current()` returns, except in a scheduled Celery task.

        Such a task may fence with its own run before and after, and a larger token would lock it out.
        """
        run = _OwnRun(
            job=self._start.name,
            nominal_time=self.planned,
            key=run_key(self._start.client.namespace, Occurrence(self._start.name, self.planned)),
            attempt=self._me.holder.n,
            fencing_token=self.fencing_token,
            cluster_id=self.cluster_id,
            check_held=self.check,
            progress=self.progress,
        )
        outer = RUN.get() or run
        with RUN.set_to(run if isinstance(outer, _OwnRun) else outer):
            yield

    def lose(self) -> None:
        """Leave the run to another try, after its work was stopped because the lease was lost.

        The next `take` records that this host survived, so the run is not suspected of killing its hosts.
        """
        self._start.survived = True
        self.progress.commits.close()
        self.session.close()

    def _keep_claim(self, ended: Event) -> None:
        """Claim the run again whenever its claim lapses, until its body has `ended`.

        A Python function cannot be stopped when its lease is lost. If the store has only hung, this keeps a
        standby from running it a second time.
        """
        start = self._start
        me = self._me
        # A session soon stops renewing once its callbacks were called, but the body is still running.
        renew_when_lost(self.session, True)
        with ExitStack() as sessions:
            while not ended.wait(_PAUSE_S):
                with suppress(JobguardError):
                    situation = start.read(self.planned)
                    if situation.lapsed == me.nonce:
                        sessions.close()
                        lease = sessions.enter_context(Session(start.client, start.ttl)).lease_id
                        host_runs.reclaim(start.keys, situation, me, lease).send(start.client)
                    elif not situation.holder or situation.holder.record.nonce != me.nonce:
                        return
                    ended.wait(start.ttl / 10)

    def finish(
        self,
        *,
        error: str = "",
        ground: Ground = Ground.OTHER,
        output: str = "",
        stays: bool = False,
        final: bool = False,
    ) -> bool:
        """Record the run's outcome. Returns whether it is left to another try, because it failed.

        `stays` says that this process would `take` it again, and `final` that no host may. Raises LockLost if
        another host has taken over.

        In a forked child this does nothing, because the run is its parent's.
        """
        if self._me.holder.pid != os.getpid():
            return False
        self.progress.commits.close()
        if error and not final and self.progress.is_interrupted:
            # Probably `checkpoint` has raised LockLost, and the rest of the work is still to do.
            self.lose()
            return True
        try:
            again = self._write_end(kept_text(error), ground, masked(output), stays=stays, final=final)
            trim_after_run(self._start.client, self._start.name)
        except BaseException:
            self.session.discard()
            raise
        give_back(self.session)
        return again

    def _write_end(self, error: str, ground: Ground, output: str, *, stays: bool, final: bool) -> bool:
        start = self._start
        until = time.monotonic() + _STORE_WAIT_S
        sent = False
        while True:
            try:
                situation = start.read(self.planned)
                at = start.client.store_time()
                end = host_runs.end(
                    start.keys,
                    situation,
                    self._me,
                    at,
                    error=error,
                    ground=ground,
                    output=output,
                    failed_in=self._failed_in,
                    stays=stays,
                    final=final,
                )
                # None means that the run is no longer ours. That is fine if we have sent this failure before,
                # because that write may have passed the run on to other hosts.
                if end is None and not (sent and error):
                    if not (error or self._was_warned or self.progress.was_refused):
                        host_runs.note_late_finish(start.keys, self._me, at).send(start.client)
                    raise LockLost(
                        f"the run of {start.name!r} was lost before it finished; another host may have run it"
                    )
                if end is None or end.transaction is None or end.transaction.send(start.client):
                    return end is None or end.again
            except JobguardError as failure:
                may_pass = isinstance(failure, Unavailable | OutcomeUnknown) or is_full(failure)
                if not may_pass or time.monotonic() > until:
                    raise
                log.info("%s: its outcome is not recorded yet: %s", start.name, failure)
                time.sleep(_PAUSE_S)
            sent = True
