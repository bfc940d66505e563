"""Reap pool processes that died, and free the runs they held.

The order matters. First the whole process group must be gone, so nothing is still running. Then the process's
key is deleted from the store, so a claim that is still on its way is rejected. Only then can the stored claim
be freed safely.

Invariant: no claim is freed while any process of the dead process's group may still run.
"""

import os
import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import billiard
from celery.utils.log import get_logger

from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.pool_process import HOST
from jobguard.celery.task.pool.shared_files import Activity, ActivityReport, WorkerDirectory
from jobguard.celery.task.stopping import kill_group
from jobguard.celery.task.without_store import WITHOUT_STORE
from jobguard.celery.worker.claims.claim_audit import free_places
from jobguard.celery.worker.claims.dead_claims import free_claim, lose_unstarted
from jobguard.celery.worker.claims.unclaimed_runs import UnclaimedRuns
from jobguard.celery.worker.outbox import WorkerOutbox
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError
from jobguard.etcd.txn import delete_op
from jobguard.hosts.command_watchdog import processes, signal_each
from jobguard.runs.records.run import Verdict
from jobguard.system.clock import boottime
from jobguard.system.threads import AGAIN_S

logger = get_logger(__name__)

_EXIT_TIMEOUT_S = 2.0
_EXIT_PAUSE_S = 0.01
_STOP_PAUSE_S = 0.02
# A program may start another one just before it is killed, so we look again.
_KILL_ROUNDS = 20

# This is None if the store has not answered, or if the task was not a scheduled run.
Found = tuple[Death, Delivery] | None
Callback = Callable[[Found], None]


class Reaper:
    """Celery's event loop reports a dead process here, and is called back when the store has answered."""

    def __init__(self, shared: Shared, outbox: WorkerOutbox, unclaimed_runs: UnclaimedRuns) -> None:
        self._shared = shared
        self._outbox = outbox
        self._unclaimed_runs = unclaimed_runs
        self.in_loop: Callable[[Callable[[], None]], None] = lambda call: call()
        self._seen_dead: set[int] = set()
        self._loop_went_round = True
        # For each delivery that is not settled yet, `_reaping` has its process id, and `_pending` its
        # callback. `_reaped` has the callbacks that are ready for the event loop.
        self._reaping: list[int | None] = []
        self._pending: list[Callback] = []
        self._reaped: deque[tuple[Callback, Found]] = deque()

    def process_ended(
        self,
        pid: int | None,
        delivery: Delivery | None,
        ending: Verdict,
        reason: str,
        then: Callback | None = None,
        late: Callback | None = None,
    ) -> None:
        """End a pool process, and free its task's key and the claim of its `delivery`, in the background.

        `ending` is FAILED after a hard time limit or a revoke, and the run does not run again. It is LOST if
        the process was killed, crashed or was cancelled, and the policy `on_lost` decides what follows.

        Then the event loop calls `then` with the result of `free_claim`. If that takes longer than the claim
        timeout, or if the worker stops, `then` gets None, and `late` gets the result when it comes. A worker
        that never had a lease has no claim, so `then` does not wait there.
        """
        # If a process dies before it has begun a task that was revoked, Celery names the main process
        # instead. Reaping that would end the worker.
        to_end = pid = None if pid == os.getpid() else pid
        give_up_at = boottime() + self._shared.settings.claim_timeout
        self._reaping.append(pid)
        callback = None if then is None else partial(self._call_in_loop, then)
        if callback is not None:
            self._pending.append(callback)

        def work() -> float | None:
            nonlocal to_end
            if to_end is not None:
                if not end_process_group(to_end):
                    # Do not wait longer here, because this thread also gets the worker its lease.
                    return AGAIN_S
                # End the process only once, because the system may soon give its id to another one.
                to_end = None
            outcome: Found = None
            try:
                outcome = self._reap(pid, delivery, ending, reason)
            except JobguardError as error:
                logger.warning("jobguard: process %s ended; its claim is not freed yet: %s", pid, error)
                again = AGAIN_S if self._shared.session or late else None
            else:
                again = None
            if again is None:
                self._reaping.remove(pid)
            if callback is not None and callback in self._pending:
                if again is None or not self._shared.session or boottime() >= give_up_at:
                    self._pending.remove(callback)
                    callback(outcome)
            elif again is None and late is not None:
                self._call_in_loop(late, outcome)
            return again

        self._shared.background.add(work)

    def _call_in_loop(self, then: Callback, outcome: Found) -> None:
        self._reaped.append((then, outcome))
        self.in_loop(self._call_reaped)

    def _call_reaped(self) -> None:
        while self._reaped:
            then, outcome = self._reaped.popleft()
            try:
                then(outcome)
            except Exception:
                # For example, the result backend may fail. In the event loop that would end the worker.
                logger.exception("jobguard: Celery could not report how the task of a dead process has ended")

    def finish(self, timeout_s: float) -> None:
        """Give the background thread some time to reap, end it, and let Celery notify all callers."""
        until = boottime() + timeout_s
        while self._reaping and boottime() < until:
            time.sleep(_STOP_PAUSE_S)
        self._shared.background.stop(timeout_s)
        # The store has not answered for these, and their callers should not wait for it.
        while self._pending:
            self._pending.pop()(None)
        # The event loop would make these calls, but it may have ended.
        self._call_reaped()

    def _reap(self, pid: int | None, delivery: Delivery | None, ending: Verdict, reason: str) -> Found:
        shared = self._shared
        report = self._clean_up_after(pid)
        if delivery is None:
            return None
        if ending is Verdict.FAILED and report.runs_without_store:
            fields = {"error": reason, "nonce": report.nonce}
            shared.send(delivery.ending_without_store(shared.keys, Verdict.FAILED, WITHOUT_STORE, **fields))
        death, delivery = free_claim(shared, delivery, report, ending, reason)
        logger.warning("%s: its process, %s pid %s, has ended: %s", delivery, HOST, pid or "unknown", reason)
        if death is Death.BEFORE_BODY and delivery.task.name in self._unclaimed_runs.tasks:
            # This task bypasses the guard, so its body may have begun without a report.
            self._unclaimed_runs.check(delivery)
            death = Death.OTHERWISE
        return death, delivery

    def _clean_up_after(self, pid: int | None) -> ActivityReport:
        """Free the lock that a dead pool process's task held, and return the process's last report."""
        shared = self._shared
        report = None if pid is None else shared.directory.reports().get(pid)
        # Send these first, because a run is not lost if the process has left its outcome behind.
        self._outbox.send_unsent()
        if report is not None and (lease := self._delete_incarnation(report)):
            free_places(shared, lease, report.nonce)
        return report or ActivityReport("none", Activity.NOTHING, "", 0)

    def _delete_incarnation(self, report: ActivityReport) -> int:
        """Delete a process's key from the store, which then rejects its claims. Returns the key's lease."""
        shared = self._shared
        # Between two deliveries, a process reports no lease.
        if lease := report.lease or shared.lease.id:
            shared.client.txn_until_known(success=(delete_op(shared.keys.child(lease, report.incarnation)),))
        return lease

    def forget_dead_processes(self) -> None:
        # Celery's event loop tells us how a delivery ended, even if its process has died since. We need the
        # process's files then, and perhaps twice: a task may end just as its time limit strikes, and the
        # process takes another task before it is killed. So forget a process only if the previous call found
        # it dead as well, and the loop has gone round since. That can take long, because the loop is blocked
        # while it waits for a broker.
        went_round = self._loop_went_round
        self._loop_went_round = False
        if went_round:
            self.in_loop(self._note_round)
        reports = self._shared.directory.reports().items()
        dead = {pid: r for pid, r in reports if pid not in self._reaping and not is_running(pid)}
        for pid in dead.keys() & self._seen_dead:
            # A body that died with its process is lost in any case. So its claim need not wait for the loop.
            if went_round or dead[pid].has_body:
                self._delete_incarnation(dead[pid])
                self._shared.directory.forget(pid)
                self._unclaimed_runs.forget(pid)
        self._seen_dead = set(dead)

    def _note_round(self) -> None:
        self._loop_went_round = True

    def give_up(self, delivery: Delivery) -> None:
        """Record a retry as lost, because each process that had its message died without a claim."""
        attempt = delivery.attempt(os.getpid(), "")
        self._shared.background.add(partial(lose_unstarted, self._shared, delivery.header, attempt))


def end_process_group(pid: int) -> bool:
    """Wait until a pool process has exited, or kill it after two seconds. Then kill what it had started.

    Returns False if the process does not die, for example because it waits for a disk.
    """
    until = time.monotonic() + _EXIT_TIMEOUT_S
    while is_running(pid):
        if time.monotonic() >= until + _EXIT_TIMEOUT_S / 2:
            # Kill once more, in case we were suspended and have missed the kill below.
            kill_group(pid)
            return False
        if time.monotonic() >= until:
            kill_group(pid)
        time.sleep(_EXIT_PAUSE_S)
    with suppress(ProcessLookupError, PermissionError):
        # A process group outlives its leader, so kill the rest of it.
        os.killpg(pid, signal.SIGKILL)
    return True


def end_leftovers(directory: WorkerDirectory) -> None:
    """Kill the programs of each stopped body once its process is gone, and so cannot start more."""
    for pid, _, began in directory.retiring():
        if not is_running(pid):
            for _round in range(_KILL_ROUNDS):
                if not (programs := _programs_since(pid, began)):
                    break
                signal_each(programs, signal.SIGKILL)
            directory.forget_retiring(pid)


def _programs_since(group: int, began: float) -> set[int]:
    """Return the members of a process group, except those from before `began` and their descendants."""
    members = [process for process in processes() if process.group == group and not process.is_zombie]
    # Some sandboxes give 0 as the start of every process.
    older = {
        member.pid for member in members if 0 < member.start_tick < int(began * os.sysconf("SC_CLK_TCK"))
    }
    while children := {member.pid for member in members if member.parent in older} - older:
        older |= children
    return {member.pid for member in members} - older


def is_running(pid: int) -> bool:
    """Whether `pid` is a pool process of this worker that has not exited."""
    try:
        if billiard.get_start_method(allow_none=True) != "forkserver":
            # The pool collects the exit status, so WNOWAIT leaves it there.
            return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        # Ask whether its exit status was collected by the fork server, which is its parent.
        os.kill(pid, 0)
        return True
    except ChildProcessError, ProcessLookupError:
        return False
