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
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import billiard
from celery.utils.log import get_logger

from jobguard.celery.task.body_output import log_left_by
from jobguard.celery.task.delivery import Delivery
from jobguard.celery.task.guard import abandoning, verdict_of
from jobguard.celery.task.message_fate import Death
from jobguard.celery.task.pool_process import HOST
from jobguard.celery.task.shared_files import Activity, ActivityReport
from jobguard.celery.task.stopping import kill_group
from jobguard.celery.task.without_store import UNGUARDED
from jobguard.celery.worker.outbox import WorkerOutbox
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.unguarded import UnclaimedRuns
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_present, delete_op
from jobguard.runs import claim_endings, claims
from jobguard.runs.call_limits import KEY_OF_RUN
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import Header
from jobguard.runs.records.run import Active, Attempt, Verdict
from jobguard.runs.state import Standing, reads, state_of
from jobguard.runs.transaction_parts import see
from jobguard.system.clock import boottime
from jobguard.system.threads import AGAIN_S

logger = get_logger(__name__)

_EXIT_TIMEOUT_S = 2.0
_EXIT_PAUSE_S = 0.01
_STOP_PAUSE_S = 0.02

Found = tuple[Death, Delivery] | None  # None if the store has not answered, or if the task was not scheduled
Callback = Callable[[Found], None]
Claims = dict[bytes, tuple[int, Active]]  # by key, with their tokens


class Reaper:
    """Celery's event loop reports a dead process here, and is called back when the store has answered."""

    def __init__(self, shared: Shared, outbox: WorkerOutbox, unclaimed_runs: UnclaimedRuns) -> None:
        self._shared, self._outbox, self._unclaimed_runs = shared, outbox, unclaimed_runs
        self.in_loop: Callable[[Callable[[], None]], None] = lambda call: call()
        self._seen_dead: set[int] = set()
        self._loop_went_round = True
        self._reaping: list[int | None] = []  # a process id for each delivery that is not settled yet
        self._pending: list[Callback] = []  # calls of `then` for these deliveries
        self._reaped: deque[tuple[Callback, Found]] = deque()  # Celery's part, to be called in the event loop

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
                    return AGAIN_S  # this thread also gets the worker its lease
                to_end = None  # only once, because the system may soon give its id to another process
            found: Found = None
            try:
                found = self._reap(pid, delivery, ending, reason)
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
                    callback(found)
            elif again is None and late is not None:
                self._call_in_loop(late, found)
            return again

        self._shared.background.add(work)

    def _call_in_loop(self, then: Callback, found: Found) -> None:
        self._reaped.append((then, found))
        self.in_loop(self._call_reaped)

    def _call_reaped(self) -> None:
        while self._reaped:
            then, found = self._reaped.popleft()
            try:
                then(found)
            except Exception:
                # For example, the result backend may fail. In the event loop that would end the worker.
                logger.exception("jobguard: Celery could not report how the task of a dead process has ended")

    def finish(self, timeout_s: float) -> None:
        """Give the background thread some time to reap, end it, and let Celery notify all callers."""
        until = boottime() + timeout_s
        while self._reaping and boottime() < until:
            time.sleep(_STOP_PAUSE_S)
        self._shared.background.stop(timeout_s)
        while self._pending:  # the store is unreachable, and callers need not wait for it
            self._pending.pop()(None)
        self._call_reaped()  # the event loop, which would call them, may have ended

    def _reap(self, pid: int | None, delivery: Delivery | None, ending: Verdict, reason: str) -> Found:
        shared, report = self._shared, self._clean_up_after(pid)
        if delivery is None:
            return None
        if ending is Verdict.FAILED and report.runs_without_store:
            fields = {"error": reason, "nonce": report.nonce}
            shared.send(delivery.ending_unguarded(shared.keys, Verdict.FAILED, UNGUARDED, **fields))
        death, delivery = free_claim(shared, delivery, report, ending, reason)
        logger.warning("%s: its process, %s pid %s, has ended: %s", delivery, HOST, pid or "unknown", reason)
        if death is Death.BEFORE_BODY and delivery.task.name in self._unclaimed_runs.tasks:
            self._unclaimed_runs.check(delivery)  # its process does not report when such a body begins
            death = Death.OTHERWISE
        return death, delivery

    def _clean_up_after(self, pid: int | None) -> ActivityReport:
        """Free the lock that a dead pool process's task held, and return the process's last report."""
        shared = self._shared
        report = None if pid is None else shared.directory.reports().get(pid)
        self._outbox.send_unsent()  # first, because a run whose outcome the process left behind is not lost
        if report is not None and (lease := self._delete_incarnation(report)):
            for key, nonce in _places_among(shared, _keys_on(shared, lease)).items():
                if nonce.removesuffix(KEY_OF_RUN) == report.nonce:
                    _remove_place(shared, key)
        return report or ActivityReport("none", Activity.NOTHING, "", 0)

    def _delete_incarnation(self, report: ActivityReport) -> int:
        """Delete a process's key from the store, which then rejects its claims. Returns the key's lease."""
        shared = self._shared
        if lease := report.lease or shared.lease.id:  # between deliveries, a process reports no lease
            shared.client.txn_until_known(success=(delete_op(shared.keys.child(lease, report.incarnation)),))
        return lease

    def forget_dead_processes(self) -> None:
        # Celery's event loop tells us how a delivery ended, even if its process has died since. We need the
        # process's files then, and perhaps twice: a task may end just as its time limit strikes, and the
        # process takes another one before it is killed. So forget a process only if the previous call found
        # it dead as well, and the loop has gone round since. It is blocked while it waits for a broker.
        went_round, self._loop_went_round = self._loop_went_round, False
        if went_round:
            self.in_loop(self._note_round)
        found = self._shared.directory.reports().items()
        dead = {pid: r for pid, r in found if pid not in self._reaping and not is_running(pid)}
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
            kill_group(pid)  # in case this process was suspended until now
            return False
        if time.monotonic() >= until:
            kill_group(pid)
        time.sleep(_EXIT_PAUSE_S)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)  # a group outlives its leader
    return True


def is_running(pid: int) -> bool:
    """Whether `pid` is a pool process of this worker that has not exited."""
    try:
        if hasattr(os, "waitid") and billiard.get_start_method(allow_none=True) != "forkserver":
            # The pool collects the exit status, so WNOWAIT leaves it there.
            return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        # Ask whether its exit status was collected: by the pool on macOS before Python 3.13, or by the fork
        # server that is its parent.
        os.kill(pid, 0)
        return True
    except (ChildProcessError, ProcessLookupError):
        return False


# --- the claim of a dead process ---


def free_claim(
    shared: Shared, delivery: Delivery, report: ActivityReport, ending: Verdict, reason: str
) -> tuple[Death, Delivery]:
    """Free the claim of a dead pool process, if it has one. `report` is the last report of that process.

    Returns when the process died, and the delivery with what the run's record says about it.
    """
    keys, run, at = shared.keys, delivery.occurrence, (delivery.header.n, delivery.r)
    if ending is Verdict.LOST and report.activity is Activity.CLAIMING:
        claim = see(shared.client.get(keys.attempt(run, *at)), Attempt)
        if claim is not None and claim.record.nonce == report.nonce:
            shared.send(claim_endings.give_back(keys, run, attempt=claim.record, lease=0, delete_child=False))
    state = state_of(shared.client.txn(success=reads(keys, run, *at)))
    active, opened, standing = state.active, state.open, state.standing(*at)
    done = state.done.record if state.done and not opened else None
    # If the lease has expired, the attempt's record is all that is left of the claim.
    last = active or (state.attempt if state.attempt and not state.attempt.record.outcome else None)
    if opened and last and last.record.child == report.incarnation:
        held, token = last.record, int(last.create_revision)
        log = log_left_by(shared.directory, held.pid, held.nonce) if shared.settings.record_output else None
        if ending is Verdict.LOST:
            killed = bool(shared.directory.why_killed(held.pid))
            shared.send(abandoning(keys, run, held, token, reason, log, killed=killed))
        else:
            done = verdict_of(opened.record, held, token, Verdict.FAILED, reason=reason, error=reason)
            kept = None if log is None else held.as_attempt(log=log)
            finish = partial(claim_endings.finish, keys, run, token=token, done=done, with_output=kept)
            shared.send(finish(attempt=held.as_attempt(), counts_late=True) if report.spared else finish())
    elif opened and standing in (Standing.OPEN, Standing.EARLY):
        if opened.record.own_call:  # the header of an old worker's retry does not say so
            return Death.BEFORE_BODY, delivery.with_header(own_call=True)
        # If it had a body, that ran without the store, and a beat sends the run again.
        return Death.NOT_NEEDED if report.has_body else Death.BEFORE_BODY, delivery
    elif standing is Standing.RUNNING:
        return Death.NOT_NEEDED, delivery
    completed = done and done.n == at[0] and done.verdict in (Verdict.RAN, Verdict.FAILED)
    return Death.AFTER_VERDICT if completed else Death.OTHERWISE, delivery


def lose_unstarted(shared: Shared, header: Header, attempt: Attempt) -> float | None:
    """Claim a retry that no process can begin, and give it up as lost. Repeated if it is too early."""
    keys, run, lease = shared.keys, header.occurrence, shared.lease.id
    if not lease:
        return AGAIN_S
    claim = partial(
        claims.claim, keys, run, attempt, lease=lease, overlap=header.overlap, identity=header.identity
    )
    answer = shared.send(claim())
    if isinstance(answer, Rejected) and answer.earlier_retry:
        answer = shared.send(claim(earlier_retry=answer.earlier_retry))
    if isinstance(answer, Rejected):
        return AGAIN_S if answer.reason in (RejectionReason.PREDECESSOR, RejectionReason.OVERLAP) else None
    reason = "each process that had its message died before the body began, or ran it without the store"
    shared.send(abandoning(keys, run, attempt, answer.token, reason))
    return None


# --- comparing the claims on the worker's lease with what its processes report ---


def compare_claims(shared: Shared, lease: int) -> list[ActivityReport]:
    """Free claims that no process reports. Return the bodies that were asked to stop, as theirs are gone.

    A claim is left over if its answer was lost, or if its process died between two deliveries. The claim of a
    running body is gone if an operator has released it. Places in the queues of locks count as claims.
    """
    # Claims begin and end meanwhile. So a body is stopped only if its process had reported it before we read
    # the claims. A claim is freed only if no process reports it after that.
    before = shared.reports()
    keys = _keys_on(shared, lease)
    places, claims = _places_among(shared, keys), _claims_among(shared, keys, lease)
    claimed = {active.nonce for _, active in claims.values()} | set(places.values())
    stopped = _stop_bodies_without_claim(shared, before, claimed, lease)
    if claims or places:
        _free_abandoned(shared, claims, places)
    return stopped


def _keys_on(shared: Shared, lease: int) -> tuple[bytes, ...]:
    return shared.client.time_to_live(lease, keys=True).keys


def _places_among(shared: Shared, keys: Iterable[bytes]) -> dict[bytes, str]:
    """Return those `keys` that are places in the queue of a lock, each with the nonce of its call."""
    return {key: parts[3] for key in keys if (parts := shared.keys.parts(key))[0] == "locks"}


def _claims_among(shared: Shared, keys: Iterable[bytes], lease: int) -> Claims:
    found = (shared.client.get(key) for key in keys if shared.keys.parts(key)[0] == "active")
    # Another worker may have begun a retry of the run since we listed the keys.
    return {
        kv.key: (kv.create_revision, decode(kv.value, Active)) for kv in found if kv and kv.lease == lease
    }


def _stop_bodies_without_claim(
    shared: Shared, reports: list[ActivityReport], claimed: set[str], lease: int
) -> list[ActivityReport]:
    """Stop the tasks in `reports` whose claims are gone. `claimed` has the nonces of the claims found."""
    regained = shared.regained_on == lease
    ours = (each for each in reports if each.has_body and (each.lease == lease or (each.spared and regained)))
    missing = {report.nonce for report in ours} - claimed
    # `claimed` may lack a new claim, because a node lists the keys of a lease without asking a quorum. So ask
    # a quorum for the missing claims and places before their bodies are stopped.
    if missing:
        active = shared.client.prefix(shared.keys.prefix("active")).kvs
        missing -= {decode(kv.value, Active).nonce for kv in active if kv.lease == lease}
        places = shared.client.prefix(shared.keys.prefix("locks"), keys_only=True).kvs
        missing -= {kv.key.rpartition(b"/")[2].decode() for kv in places}
        missing &= {report.nonce for report in shared.reports() if report.has_body}  # not ended since
    # If the lease has expired meanwhile, all its claims are missing. Spared bodies get theirs back.
    if missing and shared.client.time_to_live(lease).TTL < 0:
        missing -= {report.nonce for report in reports if report.spared}
    for nonce in missing:
        shared.directory.ask_to_stop(nonce)
    for nonce in set(shared.directory.asked_to_stop()) - {report.nonce for report in reports}:
        shared.directory.forget_stop(nonce)
    return [report for report in reports if report.nonce in missing]


def _free_abandoned(shared: Shared, claims: Claims, places: dict[bytes, str]) -> None:
    """Free the claims on runs, and the places in queues of locks, that no process reports."""
    # A process reports a claim before it sends it, and these reports are read after the claims. So a claim
    # that is in no report was abandoned or has just ended. If it has ended, freeing it changes nothing,
    # because the store rejects its token.
    known = {report.nonce for report in shared.reports()}
    known |= {name.partition("-")[0] for name in shared.directory.unsent()}  # a batch leaves several
    for key, (token, active) in claims.items():
        if active.nonce not in known:
            reason = "no process of its worker runs it"
            if shared.send(abandoning(shared.keys, shared.keys.occurrence(key), active, token, reason)):
                logger.warning("jobguard: gave back %s: %s", key.decode(), reason)
    for key, nonce in places.items():
        if not {nonce, nonce.removesuffix(KEY_OF_RUN)} & known:
            _remove_place(shared, key)


def _remove_place(shared: Shared, key: bytes) -> None:
    """Remove a call that no process runs any more from its lock's queue. A later call has another key."""
    if shared.client.txn_until_known((compare_present(key),), (delete_op(key),)).succeeded:
        logger.warning("jobguard: freed %s: no process of its worker runs it", key.decode())
