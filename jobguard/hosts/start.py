"""Take, run and finish one planned run of a job that hosts start themselves.

    Start.take() ──▶ Ended: there is nothing to do here
         ▲       └─▶ Turn ──▶ Body, or a command ──▶ Turn.finish()
         └────────────── if the run is left to another try ──┘

`client.once`, `jobguard run --once` and the executor for APScheduler all work this way. `runs/host_runs.py`
decides each step.

Invariant: a `Start` serves one planned time. Nothing that it has learnt is carried over to the next one.
"""

import hashlib
import logging
import os
import secrets
import socket
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from threading import Event
from types import FrameType

import msgspec

from jobguard.body.checkpoints import StoredProgress
from jobguard.body.current import RUN, HandedOver, Run, within
from jobguard.body.stacks import stack_on_request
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
from jobguard.inputs.masking import error_text, kept_text, masked, masked_command
from jobguard.inputs.tracebacks import described
from jobguard.jobs.host_times import CLOCK_OFF_MAX
from jobguard.jobs.policy import NOTHING, About
from jobguard.locking.blocks import Wait, in_own_thread
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys, Occurrence, cluster_name, run_key
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import HOSTS
from jobguard.session import Session, State, borrow, give_back, renew_when_lost
from jobguard.system.exits import is_from_signal_handler, note_signals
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


def is_skip(found: "Turn | Ended") -> bool:
    """Whether a pause, a hold or an overlap has skipped the run. cron would mail a warning from each host."""
    done = found.done if isinstance(found, Ended) and not found.undone else None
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

    `times` is the schedule as people read it, and `task` is the command or function. `work` is explained in
    `OnceRun`, the fields from `queues` to `seen` in `Candidate`, and `attended` and `offset_s` in `OnceJob`.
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
        # `joined` is the run that another host has made of this start. This process `stood_by` if it waited
        # while another one had the run. `began` is when the first try that it has seen began, and
        # `other_work` is what another process runs under this name.
        self.joined: datetime | None = None
        self.stood_by = False
        self.began: datetime | None = None
        self.other_work = ""
        # `former` is the nonce of this process's previous try. It has `survived` if it lost that try, and the
        # store does not know that yet.
        self.former = self._began_in = ""
        self.survived = False
        self._was_cut_off = Event()
        self._late_by = datetime.now(UTC) - self.planned

    @abstractmethod
    def _run_to_join(self, now: host_runs.Situation, me: host_runs.Candidate) -> datetime | None:
        """Compare the stored times with ours. Returns this start's run, if it has another planned time."""

    @abstractmethod
    def _ended(self, left: host_runs.Leave) -> Ended:
        """Judge a start that runs nothing: has another start done its work, or is it doing that?"""

    def _asks_again(self, waited_s: float) -> bool:
        """Whether to keep asking a store that does not answer."""
        has_begun = self.former != "" or self.stood_by
        return has_begun and waited_s < _STORE_WAIT_S and not self.wait.cancelled

    def read(self, planned: datetime) -> host_runs.Situation:
        return read_situation(self.client, self.name, planned)

    def take(self) -> "Turn | Ended":
        """Wait until this process has the run, or has nothing to do. After a failed try, call it again."""
        began = time.monotonic()
        while True:
            try:
                self._check_clock()
                return self._take_on_a_lease()
            except (Unavailable, OutcomeUnknown):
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

    def _take_on_a_lease(self) -> "Turn | Ended":
        seen = self.seen
        found = None
        while found is None:
            session = borrow(self.client, self.ttl)
            try:
                found = self._wait_for_turn(self._candidate(session.lease_id, seen), session)
            # This host was suspended, or cut off from the store.
            except (LeaseExpired, LeaseNotFound) as error:
                log.warning("%s: %s; waiting again", self.name, error)
                seen = True
                self.survived = False
            finally:
                if not isinstance(found, Turn):
                    session.discard()
        self.survived = False
        return found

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

    def _wait_for_turn(self, me: host_runs.Candidate, session: Session) -> "Turn | Ended":
        answered = False
        told_of = ""
        session.on_suspect(self._was_cut_off.set)
        while not self.wait.cancelled:
            session.check()
            try:
                now = self.read(me.nominal)
                answered = True
                if (other := self._run_to_join(now, me)) and not self.joined:
                    self.joined = other
                    me = self._candidate(me.lease, me.seen)
                    continue
                if self._was_cut_off.is_set() and now.lapsed not in ("", self.former, me.nonce):
                    # The store may have hung for all. Give a running function time to claim its run again.
                    if now.has_open(me.nominal):
                        host_runs.stand_by(self.keys, me).send(self.client)
                    self._was_cut_off.clear()
                    time.sleep(0 if self.started_by == "command" else self.ttl / 2)
                    continue
                holder = msgspec.structs.replace(me.holder, since=self.client.store_time())
                me = replace(me, seen=me.seen or now.has_open(me.nominal), holder=holder)
                step = host_runs.next_step(self.keys, now, me)
                if isinstance(step, host_runs.Proceed):
                    self.former = me.nonce
                    me = replace(me, token=step.token, holder=now.holder_of(me.nominal) or holder)
                    return Turn(self, me, session, step.token, found=now)
                self.stood_by |= now.holder_of(me.nominal) is not None
                self.began = self.began or now.began(me.nominal)
                self.other_work = now.other_work(me)
                match step:
                    case host_runs.Leave():
                        return self._ended(step)
                    case host_runs.Refuse(why):
                        raise ConfigurationError(why)
                    case host_runs.Write(transaction):
                        # The next read shows whether this write succeeded.
                        transaction.send(self.client)
                    case host_runs.StandBy():
                        self._wait_for_change(now.revision, session)
                    case host_runs.WaitForHold(hold):
                        if told_of != hold.id:
                            log.warning("%s: waiting, because %s holds all jobs", self.name, hold.who)
                        told_of = hold.id
                        time.sleep(_HELD_S)
            except (Unavailable, OutcomeUnknown) as error:
                if not answered:
                    raise
                log.info("%s: waiting for the store: %s", self.name, error)
                time.sleep(_PAUSE_S)
        return Ended("the wait was cancelled")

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
        outer = RUN.get(run)
        with within(RUN, run if isinstance(outer, _OwnRun) else outer):
            yield

    def lose(self) -> None:
        """Leave the run to another try, after its work was stopped because the lease was lost.

        The next `take` records that this host survived, so the run is not suspected of killing its hosts.
        """
        self._start.survived = True
        self.progress.commits.close()
        self.session.close()

    def _hand_over(self) -> None:
        """Offer the run to the other processes. If that fails, they still continue it, as a lost one."""
        start = self._start
        with suppress(JobguardError):
            at = start.client.store_time()
            while step := host_runs.hand_over(start.keys, start.read(self.planned), self._me, at):
                step.send(start.client)

    def _keep_claim(self, ended: Event) -> None:
        """Claim the run again until its body has `ended`. After a hang, the store ends leases at once."""
        start = self._start
        me = self._me
        with ExitStack() as sessions:
            while not ended.wait(_PAUSE_S):
                with suppress(JobguardError):
                    now = start.read(self.planned)
                    if now.lapsed == me.nonce:
                        sessions.close()
                        lease = sessions.enter_context(Session(start.client, start.ttl)).lease_id
                        host_runs.reclaim(start.keys, now, me, lease).send(start.client)
                    elif not now.holder or now.holder.record.nonce != me.nonce:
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
                now, at = start.read(self.planned), start.client.store_time()
                end = host_runs.end(
                    start.keys,
                    now,
                    self._me,
                    at,
                    error=error,
                    ground=ground,
                    output=output,
                    failed_in=self._failed_in,
                    stays=stays,
                    final=final,
                )
                # The run is no longer ours. That is no loss if an earlier send of this failure has left it to
                # other hosts.
                if end is None and not (sent and error):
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


class Body:
    """A `with` block around the Python code of a try: it is the current run, and its end is recorded.

    Operators can read its stack from the frame `first` on. If the caller `retries`, a failure that leaves
    another try is logged instead of raised. If it only `resumes`, that holds only after a checkpoint has
    found the claim lost. HandedOver or one of the `interruptions` leaves the run without a verdict.
    """

    def __init__(
        self,
        turn: Turn,
        first: FrameType | None = None,
        *,
        retries: bool = False,
        resumes: bool = False,
        interruptions: tuple[type[BaseException], ...] = (),
    ) -> None:
        self._turn = turn
        self._start = turn._start
        self._first = first
        self._retries = retries
        self._resumes = resumes
        self._interruptions = interruptions
        self._context = ExitStack()
        self._ended = Event()

    def __enter__(self) -> Turn:
        self._context.enter_context(self._turn.as_current())
        note_signals()
        renew_when_lost(self._turn.session, True)
        self._context.callback(renew_when_lost, self._turn.session, False)
        self._turn.session.on_lost(partial(self._turn._keep_claim, self._ended))
        if self._first:
            nonce = self._turn._me.holder.nonce
            self._context.enter_context(stack_on_request(self._start.client, nonce, self._first))
        return self._turn

    def __exit__(self, _kind: object, failure: BaseException | None, *_: object) -> bool:
        self._context.close()
        try:
            return self._record(failure)
        finally:
            self._ended.set()

    def _record(self, failure: BaseException | None) -> bool:
        if failure is None or is_clean_exit(failure):
            return self._turn.finish()
        if isinstance(failure, (HandedOver, *self._interruptions)):
            if self._start.attended and isinstance(failure, HandedOver):
                self._turn._hand_over()
            self._turn.lose()
            return False
        goes_on = self._retries or (self._resumes and self._turn.progress.is_interrupted)
        stays = goes_on and isinstance(failure, Exception)
        final = isinstance(failure, KeyboardInterrupt)
        _, self._turn._failed_in = described(failure, self._start.task)
        try:
            if self._turn.finish(error=error_text(failure), stays=stays, final=final) and stays:
                log.error("%s failed; trying again", self._start.name, exc_info=failure)
                return True
        except JobguardError as error:
            log.warning("%s: its outcome was not recorded: %s", self._start.name, error)
        return False

    async def __aenter__(self) -> Turn:
        return self.__enter__()

    async def __aexit__(self, kind: object, failure: BaseException | None, *_: object) -> bool:
        # Close it here, because the other thread has its own context variables.
        self._context.close()
        return await in_own_thread(partial(self.__exit__, kind, failure))


def is_clean_exit(failure: BaseException) -> bool:
    """Whether a body has called `sys.exit(0)` itself. If a signal handler has, the work was cut short."""
    is_zero = isinstance(failure, SystemExit) and failure.code in (None, 0)
    return is_zero and not is_from_signal_handler(failure)


def work_digest(module: str, arguments: list[object]) -> str:
    """Return a digest that tells calls of one function apart. It is short, so it gives no argument away."""
    script = getattr(sys.modules.get(module), "__file__", "") if module == "__main__" else ""
    return hashlib.sha256(ascii([os.path.basename(script), arguments]).encode()).hexdigest()[:6]
