"""A process that runs task bodies: its connection to the store, and its reports to the worker's main process.

With the prefork pool this is a pool process. With other pools, bodies run in threads or greenlets of the
worker's main process.

Invariant: this process connects to the store, and starts a thread, only when the first delivery needs it. A
process forked from it uses none of its objects.
"""

import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial

from celery import signals
from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery import compat
from jobguard.celery.task import stopping
from jobguard.celery.task.pool.claim_journal import ClaimJournal
from jobguard.celery.task.pool.shared_files import (
    NOT_SPARED,
    Activity,
    ActivityReport,
    Rival,
    Sparing,
    WorkerDirectory,
    WorkerLease,
)
from jobguard.celery.task.stopping import CLAIM_TAKEN, LEASE_ENDED, RunAborted, StoppableBody, Watchdog
from jobguard.client import Client
from jobguard.errors import JobguardError, LeaseNotFound, LockLost, OutcomeUnknown, ServerError, Unavailable
from jobguard.etcd import wire
from jobguard.etcd.txn import put_op
from jobguard.jobs.policy import policy_in_worker
from jobguard.runs.keys import Keys
from jobguard.runs.records.failover import JournalEntry
from jobguard.runs.transaction_parts import Transaction
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from jobguard.system.exits import note_signals
from jobguard.system.forks import after_fork
from jobguard.system.posix import IS_POSIX
from jobguard.system.with_blocks import around_block

if IS_POSIX:
    import fcntl

logger = get_logger(__name__)

HOST = socket.gethostname()
_PAUSE_S = 0.02
# This is the time to find the node that leads, which answers at once.
_ASK_S = 0.2


class PoolProcess:
    """A process that runs task bodies: a child of the prefork pool, or else the worker's main process.

    A child is killed if a body does not stop in time. The main process must not be killed. If a body there
    has lost its claim, only the task's own calls of `check()` and the fencing token keep it from doing harm.
    """

    def __init__(self, settings: Settings, directory: WorkerDirectory) -> None:
        self.pid = os.getpid()
        self.settings = settings
        self.keys = Keys(settings.namespace)
        self.policy = cache(partial(policy_in_worker, settings.jobs))
        self.client = Client.from_settings(settings)
        self.completion_leases = CompletionLeases(self.client)
        self.directory = directory
        self._lease_file = directory.lease_file()
        self.journal = ClaimJournal(folder) if (folder := directory.journal()) else None
        # From this `boottime` on, a delivery may wait again for a lease that is long overdue.
        self.may_wait_at = 0.0
        # This is the lease on which the store has this process's incarnation.
        self._registered = 0
        self._reports: dict[str, ActivityReport] = {}
        self._guarded: set[str] = set()
        self.report_file = None
        if directory.main_pid != self.pid:
            stopping.lead_group()
            self.report_file = directory.new_report_file(self.pid)
            self._end_group_with_process()
        note_signals()
        signum = signal.Signals[settings.abort_signal]
        self.watchdog = Watchdog(directory, signum)

    def _end_group_with_process(self) -> None:
        # This process leads its own group, so signals to the worker's group do not reach the programs that
        # its bodies start. If the main process is killed, Celery has the kernel kill this process too, and
        # neither is left to end those programs.
        try:
            arm_group_kill()
        # Some sandboxes imitate only a part of Linux.
        except OSError as error:
            logger.warning("jobguard: programs that a task starts will outlive a killed worker: %s", error)
        signals.worker_process_shutdown.connect(self._before_exit)

    def _before_exit(self, **_: object) -> None:
        """Spare programs that finished tasks have left running, unless this process ends during a run."""
        report = self.report_file.read() if self.report_file else None
        if report is not None and not report.nonce:
            disarm_group_kill()

    @property
    def incarnation(self) -> str:
        """The name of this pool process in the store. Empty in the worker's main process."""
        return self.report_file.incarnation if self.report_file else ""

    def mark_guarded(self, task: str) -> None:
        """Tell the worker's main process that this process claims the runs of `task`."""
        # Otherwise the main process would ask the store after each delivery whether the run had been claimed.
        if task not in self._guarded:
            self.directory.mark_guarded(self.pid, task)
            self._guarded.add(task)

    # --- the lease, and the bodies that depend on it ---

    def lease(self) -> WorkerLease:
        return self._lease_file.read()

    def can_be_stopped(self) -> bool:
        return self.report_file is not None and threading.current_thread() is threading.main_thread()

    def recording(self) -> AbstractContextManager[None]:
        return stopping.without_soft_limit() if self.can_be_stopped() else nullcontext()

    def holds(self, lease: WorkerLease) -> bool:
        now = self.lease()
        return now.id == lease.id and boottime() < now.expires_at

    def may_start_on(self, lease: WorkerLease, *, may_stop: bool) -> bool:
        """Whether the lease lives, with enough time left that the watchdog would not stop a body at once."""
        if not (may_stop and self.can_be_stopped()):
            return self.holds(lease)
        now = self.lease()
        return now.id == lease.id and now.may_start()

    def ensure_lease(self, lease: WorkerLease) -> None:
        """Raise RunAborted if the lease has ended. This process may have been suspended since its claim."""
        if not self.holds(lease):
            raise RunAborted(LEASE_ENDED)

    def check(self, call: object, body: StoppableBody, lease: WorkerLease) -> None:
        """Raise LockLost if the claim or the key of a running body may be gone. The text names `call`."""
        if body.flagged or self.directory.is_asked_to_stop(body.nonce):
            body.warned = True
            raise LockLost(f"{call}: {body.flagged or CLAIM_TAKEN}")
        instead = self.lease().for_body(lease.id, lease.ttl, body.sparing)
        if instead.id != lease.id or boottime() >= instead.expires_at:
            body.warned = True
            raise LockLost(f"{call}: the worker's lease has ended")

    @around_block
    def watched(self, body: StoppableBody, lease: WorkerLease, *, may_stop: bool = True) -> Iterator[None]:
        """Report the body of a `with` block to the main process, and let the watchdog thread stop it."""
        stops = may_stop and self.can_be_stopped()
        activity = Activity.STOPPABLE if stops else Activity.UNSTOPPABLE
        self.report(activity, body.nonce, lease.id, body.sparing)
        if stops:
            self.watchdog.watch(body, lease)
        try:
            yield
        finally:
            self.body_ended(body, lease)

    def expect_rerun(self, body: StoppableBody) -> None:
        """Note that a rerun may follow a running body, because it has turned out to be resumable."""
        if body.sparing.rival is Rival.NEXT_RUN:
            self.spare(body, Sparing(Rival.RERUN))

    def spare(self, body: StoppableBody, sparing: Sparing) -> None:
        """Change for how long a body that is watched already may outlive its lease."""
        body.sparing = sparing
        if now := self.report_file.read() if self.report_file else self._reports.get(body.nonce):
            self.report(now.activity, now.nonce, now.lease, body.sparing)

    def body_ended(self, body: StoppableBody, lease: WorkerLease) -> None:
        """Tell the watchdog and the main process that the body has ended. Retire if it was stopped."""
        if self.can_be_stopped():
            self.watchdog.unwatch(retires=body.flagged is not None)
        if self.watchdog.is_retiring:
            compat.exit_before_next_task()
            self.directory.note_retiring(self.pid, body.nonce, body.began)
        self.report(Activity.NOTHING, body.nonce, lease.id)

    # --- reports to the main process ---

    def report(self, activity: Activity, nonce: str, lease: int, sparing: Sparing = NOT_SPARED) -> None:
        """Tell the main process what a delivery does next. `nonce` is the random name of its claim."""
        if self.report_file:
            self.report_file.write(activity, nonce, lease, sparing)
        else:
            self._reports[nonce] = ActivityReport("", activity, nonce, lease, sparing)

    def report_end(self, nonce: str) -> None:
        """Tell the main process that a delivery is over, so that it frees a claim that is still stored."""
        if self.report_file is None:
            self._reports.pop(nonce, None)
        # A process that is about to end leaves its last report as it is. Its claim then stays until Celery
        # says why the process ended. Otherwise a run that reached a time limit would be recorded as lost, not
        # as failed.
        elif isinstance(sys.exception(), Exception | None):
            self.report_file.write(Activity.NOTHING)

    def reports(self) -> list[ActivityReport]:
        # Copy first, because other threads begin and end bodies meanwhile.
        return list(self._reports.copy().values())

    # --- the store ---

    def lease_to_claim_on(self, give_up_at: float) -> WorkerLease:
        """Wait for the worker's lease and register this process on it. Raises Unavailable at `give_up_at`."""
        while True:
            lease = self.lease()
            if lease.may_start() and self._register(lease.id, give_up_at):
                return lease
            if time.monotonic() >= give_up_at:
                raise Unavailable("the worker has no lease: its main process cannot reach the store")
            time.sleep(_PAUSE_S)

    def _register(self, lease: int, give_up_at: float) -> bool:
        """Write this process's name on the worker's lease in the store. False if the lease has expired.

        The store rejects claims of a process whose name is missing.
        """
        if self.report_file is None or self._registered == lease:
            return True
        # The main process deletes the name when this process is dead. If this process dies while the name is
        # being written, no claim can follow, because a claim is sent only after the store's answer.
        key = self.keys.child(lease, self.incarnation)
        try:
            self.client.txn_until_known(
                success=(put_op(key, b'{"v":1,"pid":%d}' % self.pid, lease),), timeout=_left(give_up_at)
            )
        except LeaseNotFound:
            return False
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error
        except Unavailable:
            self.directory.note_no_answer()
            raise
        self._registered = lease
        self.client.prefer_leader(_ASK_S)
        return True

    def take_new_incarnation(self) -> None:
        if self.report_file:
            self.report_file.take_new_incarnation()
        self._registered = 0

    def send[T](self, step: Transaction[T], give_up_at: float) -> T:
        """Send a transaction until it is answered. At `give_up_at` raises Unavailable or OutcomeUnknown."""
        try:
            return step.send(self.client, _left(give_up_at))
        except Unavailable:
            # Only a prefork child has its own connections. Other pools use those of the main process.
            if self.report_file:
                self.directory.note_no_answer()
            raise

    def send_briefly[T](self, nonce: str, step: Transaction[T], give_up_at: float) -> T | None:
        """Send a transaction. Without an answer in time, leave it to the main process, and return None."""
        try:
            return self.send(step, give_up_at)
        except Unavailable, OutcomeUnknown, ServerError:
            self.leave_unsent(nonce, step)
            return None

    def send_or_leave[T](
        self, nonce: str, step: Transaction[T], lease: WorkerLease, timeout_s: float = math.inf
    ) -> T | None:
        """Send a transaction. If that takes over a second, have the worker's main process send it, too.

        Returns None if there is no answer within `timeout_s`, or until `lease` has certainly expired. The
        main process then continues alone.
        """
        latest = time.monotonic() + timeout_s

        def give_up_at() -> float:
            now = self.lease()
            expires_at = now.expires_at if now.id == lease.id else lease.expires_at
            return min(latest, time.monotonic() + expires_at + lease.ttl - boottime())

        left_behind = False
        pause = _PAUSE_S
        while True:
            try:
                # Later tries take longer, because each short one would lose its place in the queue of a busy
                # database.
                try_s = max(self.settings.timeout, 1.0) if left_behind else 1.0
                known = self.send(step, min(time.monotonic() + try_s, give_up_at()))
            except LeaseNotFound:
                raise
            except (Unavailable, OutcomeUnknown, ServerError) as error:
                if not left_behind:
                    logger.warning("jobguard: an outcome is not recorded yet: %s; still trying", error)
                    # Both processes may send it, because each recognises the other's write as its own.
                    self.leave_unsent(nonce, step)
                    left_behind = True
                if time.monotonic() >= give_up_at():
                    return None
                # A store that answers with an error does so at once, so pause before the next try.
                time.sleep(pause)
                pause = min(2 * pause, 1.0)
                continue
            if left_behind:
                self.directory.withdraw_unsent(nonce)
            return known

    def leave_unsent[T](self, nonce: str, step: Transaction[T]) -> None:
        """Leave a transaction to the main process, which sends it until the store answers."""
        self.directory.leave_unsent(nonce, _encoded(step))

    def note_ending[T](self, entry: JournalEntry, step: Transaction[T], *, is_given_back: bool) -> None:
        """Add the step that ends a claim to its entry in the journal, before the step is sent."""
        if self.journal:
            self.journal.note(replace(entry, ending=_encoded(step), is_given_back=is_given_back))


def _encoded[T](step: Transaction[T]) -> bytes:
    return wire.encode(step.request)


class CompletionLeases:
    """Leases for the records that say when a task with the option `once` last completed.

    Such a record keeps the task from running again for some time, the window. The store deletes it with its
    lease. Calls that complete within one window share a lease, which lives for two windows.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._leases: dict[float, tuple[int, float]] = {}

    def lease(self, window: float) -> int:
        """Return the id of a lease that lives for another `window` seconds, or 0 if the store grants none."""
        lease, until = self._leases.get(window, (0, 0.0))
        if boottime() >= until:
            until = boottime() + window
            try:
                lease = self._client.grant(2 * window).id
            except JobguardError as error:
                logger.warning("jobguard: no lease for what completed: %s", error)
                # The leading beat deletes a record without a lease once its window is over.
                return 0
            self._leases[window] = (lease, until)
        return lease

    def forget(self, window: float) -> None:
        self._leases.pop(window, None)


def _left(give_up_at: float) -> float:
    return max(give_up_at - time.monotonic(), 0.1)


# --- killing the process group with this process ---
#
# A process can ask Linux for a signal when the other end of a pipe is closed, and choose both the signal and
# the process group that gets it. This process holds both ends of such a pipe. When it dies, even by SIGKILL,
# the kernel closes one end first, and the other end then sends SIGKILL to the group.
#
# So no second process is needed, which would cost memory and could be killed first. command_watchdog.py can
# do more, but only because it is the parent of what it watches.
#
# Invariant: no other process keeps the pipe open, and only a group that this process leads is killed.

_pipe: list[int] = []


def arm_group_kill() -> None:
    """Kill the process group that this process leads, when this process ends in any way."""
    if sys.platform == "linux" and not _pipe and os.getpgrp() == os.getpid():
        # `exec` closes both ends, so no program that a body starts keeps the pipe open.
        _pipe.extend(os.pipe())
        for end in _pipe:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def disarm_group_kill() -> None:
    """Let the group outlive this process."""
    for end in _pipe:
        fcntl.fcntl(end, fcntl.F_SETFL, 0)
    _close_pipe()


def _close_pipe() -> None:
    while _pipe:
        os.close(_pipe.pop())


# A forked child only closes its ends. It must not call `disarm_group_kill`, because it shares the pipe's
# flags with its parent.
after_fork(_close_pipe)
