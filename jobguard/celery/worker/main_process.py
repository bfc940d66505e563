"""The worker's main process: keep the lease that all its claims need, and free what dead processes held.

It has two threads beside Celery's event loop. The keeper never waits for the store. A few times a second, it
tells the pool processes until when the lease lives, and kills those whose tasks would outlive it. The
background thread talks to the store, which may take long.

Invariant: nothing here talks to the store in the event loop.
"""

import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from typing import Any, TypeVar

import msgspec
from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.celery.task import run_without_store
from jobguard.celery.task.delivered_message import done_without_claim
from jobguard.celery.task.pool_process import HOST
from jobguard.celery.task.stopping import kill_group
from jobguard.celery.task.worker_directory import Activity, ActivityReport, WorkerDirectory, WorkerLease
from jobguard.celery.worker import dead_pool_processes, remote_control
from jobguard.celery.worker.bodies_without_claim import UnclaimedRuns
from jobguard.celery.worker.dead_pool_processes import Ending, NamespaceStore, Unstarted
from jobguard.celery.worker.other_beats import WRITE_S, OtherBeatMessages
from jobguard.celery.worker.rejected_deliveries import RejectedDeliveries
from jobguard.celery.worker.repeat_store_calls import AGAIN_S, BackgroundWork
from jobguard.client import Client
from jobguard.errors import START_OR_ASK, JobguardError, ServerError, Unavailable
from jobguard.etcd import wire
from jobguard.etcd.txn import delete_op, put_op
from jobguard.host.boot_clock import boottime
from jobguard.host.threads import native_thread, write_log
from jobguard.runs import claims
from jobguard.runs.call_limits import KEY_OF_RUN
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import Header
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import Identity
from jobguard.runs.records.worker import Worker
from jobguard.runs.transaction_parts import see
from jobguard.session import Session, State
from jobguard.settings import Settings

T = TypeVar("T")

logger = get_logger(__name__)

_KEEP_S = 0.25
_LOOK_S = 0.5
_LEAVE_S = 0.2
_REJECTED_S = 1.0
_STOP_PATIENCE_S = 1.0
_PAUSE_S = 0.02
_EXHAUSTED = 8  # the gRPC code of a full store, which may have room again later


class MainProcess:
    """What jobguard does in a worker's main process, from the start of its pool until the pool has ended."""

    def __init__(
        self,
        settings: Settings,
        directory: WorkerDirectory,
        worker: Worker,
        reports_here: Callable[[], list[ActivityReport]] = list,
    ) -> None:
        """`reports_here` lists the tasks that run in the main process itself, in pools without processes."""
        self._settings, self._directory, self._worker = settings, directory, worker
        self._reports_here = reports_here
        self._logged: set[str] = set()  # nonces of bodies that cannot be stopped
        self._pid = os.getpid()
        keys = Keys(settings.namespace)
        timeout = min(settings.timeout, settings.session_ttl / 3)
        client = Client.from_settings(settings, timeout=timeout)
        self._store = NamespaceStore(client, keys)
        self._background = BackgroundWork()
        self._rejected = RejectedDeliveries(self._store, directory, worker.worker)
        self.unclaimed_runs = UnclaimedRuns(self._store, directory, worker.worker, self._background.add)
        self._other_beats = OtherBeatMessages(self._store, worker.worker)
        self._lease_file = directory.lease_file()
        self._session: Session | None = None
        self._lease = WorkerLease()  # as the pool processes know it
        self._kill_at: dict[int, float] = {}  # by lease: when no body may run under it any more
        self._stopping = threading.Event()
        self._keeper = native_thread(self._keep, "jobguard-keeper", self._stopping.set)
        self._in_loop: Callable[[Callable[[], None]], None] = lambda call: call()
        self._no_lease: set[str] = set()  # the reasons that were logged since there was a lease
        self._stops = False
        self._consumer = b""  # the key that says from which broker we take messages
        # The lease with our entry, and the tasks that run without a claim by it.
        self._advertised: tuple[int, tuple[str, ...]] = (0, ())
        self._identity: Identity | None = None
        self._seen_dead: set[int] = set()
        self._loop_went_round = True
        self._reaping: list[int | None] = []  # a process id for each delivery that is not settled yet
        self._untold: list[Callable[[Any], None]] = []  # calls of `then` for these deliveries
        self._reaped: deque[Callable[[], None]] = deque()  # Celery's part, to be called in the event loop
        self._kept: set[str] = set()

    def start(self, in_loop: Callable[[Callable[[], None]], None] | None = None) -> None:
        """Start the threads. `in_loop` hands a call to the worker's event loop, if it has one."""
        self._in_loop = in_loop or self._in_loop
        self._background.add(self._have_lease)
        self._background.add(self._leave_broker, _LOOK_S)
        self._background.add(self._send_unsent, _LOOK_S)
        self._background.add(self._write_rejected, _REJECTED_S)
        self._other_beats.listen()
        self._background.add(self._write_other_beats, WRITE_S)
        self._background.add(self._compare_claims, self._settings.session_ttl / 3)
        self._background.start()
        self._keeper.start()

    def stop(self) -> None:
        """End the worker's lease, and its claims with it. The pool has ended, so no task runs any more."""
        if self._pid != os.getpid() or not self._keeper.is_alive():
            return
        # A supervisor may kill a worker that takes long to stop. So most calls to the store get little time,
        # and without a store the lease expires by itself. Only outcomes that pool processes could not send
        # get the full time, because they are recorded nowhere else.
        self._stopping.set()
        self._finish_reaping()
        self._keeper.join(_STOP_PATIENCE_S)
        try:
            self._send_unsent()
        except JobguardError as error:
            logger.error("jobguard: outcomes of this worker could not be recorded: %s", error)
        if self._session is not None:
            self._session.close(_STOP_PATIENCE_S)
        self._directory.remove()

    def _finish_reaping(self) -> None:
        until = boottime() + _STOP_PATIENCE_S
        while self._reaping and boottime() < until:
            time.sleep(_PAUSE_S)
        self._background.stop(_STOP_PATIENCE_S)
        while self._untold:  # the store is away, and callers need not wait for it
            self._untold.pop()(None)
        self._call_reaped()  # the event loop, which would call them, may have ended

    # --- the keeper ---

    def _keep(self) -> None:
        while not self._stopping.wait(min(_KEEP_S, self._settings.session_ttl / 40)):
            try:
                self._publish_lease()
                self._kill_late_bodies()
            except Exception as error:  # noqa: BLE001 - without this thread pool processes would see no renewals
                text = "jobguard: a look at the lease failed; the next one follows"
                write_log(logger.error, text, exc_info=error)

    def _publish_lease(self) -> None:
        session, now = self._session, WorkerLease()
        if session is not None:
            held = WorkerLease(session.lease_id, session.deadline, session.ttl)
            if session.state is not State.LOST:  # read last, because a lost session has no valid end
                now = held
        if now == self._lease:
            return
        gone = self._lease
        if gone.id and gone.id != now.id:
            self._kill_at[gone.id] = min(gone.kill_at, boottime() + gone.grace)
        if now.id:
            self._kill_at[now.id] = now.kill_at
        self._lease_file.write(now)
        self._lease = now

    def _kill_late_bodies(self) -> None:
        """Kill the processes of tasks that were asked to stop and did not, before their lease can expire."""
        moment = boottime()
        late = {lease for lease, at in self._kill_at.items() if moment >= at}
        if not late:
            return
        for pid, report in self._directory.reports().items():
            if (
                report.activity is Activity.STOPPABLE
                and report.lease in late
                and dead_pool_processes.is_running(pid)
            ):
                write_log(logger.error, "jobguard: killing process %d: its body outlives its lease", pid)
                kill_group(pid)
        self._log_unstoppable(
            (report for report in self._reports_here() if report.lease in late), "outlives its lease"
        )
        self._kill_at = {lease: at for lease, at in self._kill_at.items() if at > moment - 60}

    def _log_unstoppable(self, reports: Iterable[ActivityReport], problem: str) -> None:
        found = [report for report in reports if report.has_body and not report.incarnation]
        for report in found:
            if report.nonce not in self._logged:
                write_log(
                    logger.error,
                    "jobguard: a body %s and cannot be stopped in this pool: check() tells it, its outcome "
                    "will not count, and only fencing protects what it writes",
                    problem,
                )
        running = {report.nonce for report in self._reports_here()}
        self._logged = (self._logged & running) | {report.nonce for report in found}

    # --- background work: the lease ---

    def _have_lease(self) -> float:
        """Get a lease if the worker has none, and list the worker in the store."""
        try:
            if self._session is None or self._session.state is State.LOST:
                self._session = Session(self._store.client, self._settings.session_ttl)
                logger.info("jobguard: %s guards on lease %x", self._worker.worker, self._session.lease_id)
            if self._advertised != (self._session.lease_id, self.unclaimed_runs.tasks):
                self._advertise(self._session.lease_id, self.unclaimed_runs.tasks)
        except JobguardError as error:
            if str(error) not in self._no_lease:
                remedy = f"; {START_OR_ASK}" if isinstance(error, Unavailable) else ""
                logger.warning("jobguard: scheduled tasks wait, others run: %s%s", error, remedy)
            self._no_lease.add(str(error))
            return AGAIN_S
        if self._no_lease:
            logger.warning("jobguard: the store answers again")
        self._no_lease = set()
        return _LOOK_S

    def _advertise(self, lease: int, escaping: tuple[str, ...]) -> None:
        entry = msgspec.structs.replace(self._worker, since=datetime.now(UTC), escaping=escaping)
        keys, writes = self._store.keys, []
        if entry.broker and not self._stops:
            self._consumer = keys.consumer(entry.broker, entry.worker, lease)
            writes.append(put_op(self._consumer, b'{"v":1}', lease))
        writes.append(put_op(keys.worker(entry.worker), encode(entry), lease))
        self._store.client.txn_until_known(success=writes)
        self._read_identity()
        self._advertised = lease, escaping

    def takes_no_more(self) -> None:
        """Note that the worker takes no more messages, although its last tasks may still run for hours.

        If a project moves to another broker, its beats wait until no worker takes messages from the old one.
        They need not wait for this worker.
        """
        self._stops = True  # without a lock, because Celery calls this in a signal handler

    def _leave_broker(self) -> float | None:
        if not self._stops:
            return _LOOK_S
        if self._consumer:
            with suppress(JobguardError):  # the key ends with the lease, so a stopping worker need not wait
                self._store.client.txn(success=(delete_op(self._consumer),), timeout=_LEAVE_S)
                return None
        return AGAIN_S

    def _read_identity(self) -> None:
        try:
            found = see(self._store.client.get(self._store.keys.identity()), Identity)
        except JobguardError:
            self._identity = None  # the store may be another one now
            raise
        self._identity = found.record if found else None

    def serves(self) -> remote_control.Serves | None:
        """Return which store and namespace this worker uses, for a beat that asks.

        Returns None while the worker has no lease, because it claims nothing then.
        """
        if not self._lease.id:
            return None
        self._background.add(self._read_identity)  # for the next question; this answer comes from memory
        settings = self._settings
        return remote_control.Serves(
            namespace=settings.namespace,
            endpoints=settings.endpoints,
            identity=self._identity,
            cluster=cluster_name(self._store.client.known_cluster_id),
        )

    # --- background work: what pool processes left ---

    def _send_unsent(self) -> float:
        """Send the transactions that pool processes could not send. Sending one twice does no harm."""
        unsent = self._directory.unsent()
        self._kept &= unsent.keys()
        for nonce, request in unsent.items():
            step = wire.decode(request, wire.TxnRequest)
            try:
                self._store.client.txn_until_known(step.compare, step.success, step.failure)
            except ServerError as error:
                if error.code == _EXHAUSTED:
                    if nonce not in self._kept:
                        logger.error("jobguard: an outcome waits for the store to have room again: %s", error)
                    self._kept.add(nonce)
                    continue
                logger.error("jobguard: the store refused an outcome for good: %s", error)
            self._directory.remove_sent(nonce, request)
        return _LOOK_S

    def _write_rejected(self) -> float:
        self._rejected.write(self._lease.id)
        return _REJECTED_S

    def _write_other_beats(self) -> float:
        self._other_beats.write(self._lease.id)
        return WRITE_S

    def _compare_claims(self) -> float:
        """Free claims that no process reports, and stop tasks whose claim is gone.

        A claim is left over if its answer was lost, or if its process died between two deliveries. A task's
        claim is gone if an operator has released it.
        """
        self._directory.touch()
        self._forget_dead_processes()
        lease = self._lease.id
        if lease:
            # Claims begin and end meanwhile. So a body is stopped only if its process had reported it before
            # we read the claims. A claim is freed only if no process reports it after that.
            before = self._reports()
            keys = self._keys_on(lease)
            places, claims = (
                dead_pool_processes.queue_places_among(self._store, keys),
                self._claims_among(keys, lease),
            )
            claimed = {active.nonce for _, active in claims.values()} | set(places.values())
            self._stop_bodies_without_claim(before, claimed, lease)
            if claims or places:
                self._free_abandoned(claims, places, self._reports())
        return self._settings.session_ttl / 3

    def _reports(self) -> list[ActivityReport]:
        return [*self._directory.reports().values(), *self._reports_here()]

    def _forget_dead_processes(self) -> None:
        # Celery's event loop tells us how a delivery ended, even if its process has died since. We need the
        # process's files then, and perhaps twice: a task may end just as its time limit strikes, and the
        # process takes another one before it is killed. So forget a process only if the previous call found
        # it dead as well, and the loop has gone round since. It stands still while it waits for a broker.
        went_round, self._loop_went_round = self._loop_went_round, False
        if went_round:
            self._in_loop(self._note_round)
        found = self._directory.reports().items()
        dead = {
            pid: r for pid, r in found if pid not in self._reaping and not dead_pool_processes.is_running(pid)
        }
        for pid in dead.keys() & self._seen_dead:
            # A body that died with its process is lost in any case. So its claim need not wait for the loop.
            if went_round or dead[pid].has_body:
                dead_pool_processes.delete_incarnation(
                    self._store, self._lease_of(dead[pid]), dead[pid].incarnation
                )
                self._forget(pid)
        self._seen_dead = set(dead)

    def _note_round(self) -> None:
        self._loop_went_round = True

    def _forget(self, pid: int) -> None:
        self._directory.forget(pid)
        self.unclaimed_runs.forget(pid)

    def _lease_of(self, report: ActivityReport) -> int:
        return report.lease or self._lease.id  # between deliveries, a process reports no lease

    def _keys_on(self, lease: int) -> tuple[bytes, ...]:
        return self._store.client.time_to_live(lease, keys=True).keys

    def _claims_among(self, keys: Iterable[bytes], lease: int) -> dict[bytes, tuple[int, Active]]:
        store = self._store
        found = (store.client.get(key) for key in keys if store.keys.parts(key)[0] == "active")
        # Another worker may have begun a retry of the run since we listed the keys.
        ours = (kv for kv in found if kv and kv.lease == lease)
        return {kv.key: (kv.create_revision, decode(kv.value, Active)) for kv in ours}

    def _stop_bodies_without_claim(
        self, reports: list[ActivityReport], claimed: set[str], lease: int
    ) -> None:
        """Stop the tasks in `reports` whose claims are gone. `claimed` has the nonces of the claims found."""
        missing = {report.nonce for report in reports if report.has_body and report.lease == lease} - claimed
        # `claimed` may lack a new claim, because a node lists the keys of a lease without asking a quorum. So
        # ask a quorum for the missing claims before their bodies are stopped.
        if missing:
            store = self._store
            active = store.client.prefix(store.keys.prefix("active")).kvs
            missing -= {decode(kv.value, Active).nonce for kv in active if kv.lease == lease}
            missing -= dead_pool_processes.nonces_of_all_places(store)
            missing &= {report.nonce for report in self._reports() if report.has_body}  # not ended since
        for nonce in missing:
            self._directory.ask_to_stop(nonce)
        self._log_unstoppable((report for report in reports if report.nonce in missing), "has lost its claim")
        for nonce in set(self._directory.asked_to_stop()) - {report.nonce for report in reports}:
            self._directory.forget_stop(nonce)

    def _free_abandoned(
        self, claims: dict[bytes, tuple[int, Active]], places: dict[bytes, str], reports: list[ActivityReport]
    ) -> None:
        """Free the claims on runs, and the places in queues of locks, that no process reports."""
        # A process reports a claim before it sends it, and `reports` were read after the claims. So a claim
        # that is in no report was abandoned or has just ended. If it has ended, freeing it changes nothing,
        # because the store rejects its token.
        left = {name.partition("-")[0] for name in self._directory.unsent()}  # a batch leaves several
        known = {report.nonce for report in reports} | left
        for key, (token, active) in claims.items():
            if active.nonce not in known:
                occurrence, reason = self._store.keys.occurrence(key), "no process of its worker runs it"
                if dead_pool_processes.mark_lost(self._store, occurrence, active, token, reason):
                    logger.warning("jobguard: gave back %s: %s", key.decode(), reason)
        dead_pool_processes.remove_places(
            self._store,
            [key for key, nonce in places.items() if not {nonce, nonce.removesuffix(KEY_OF_RUN)} & known],
        )

    # --- reports from Celery's requests, in the event loop: each returns at once ---

    def process_ended(
        self,
        header: Header,
        request: Any,
        ending: Ending,
        reason: str,
        then: Callable[[Done | Unstarted | None], None] | None = None,
        late: Callable[[Done | Unstarted | None], None] | None = None,
    ) -> None:
        """Reap the pool process that had this delivery and free its claim, in the background.

        Then the event loop calls `then` with the result of `dead_pool_processes.free_claim`. If the store
        does not answer within the claim timeout, `then` gets None, and `late` gets the result when it comes.
        """
        pid, retries = self._pool_process_of(request), request._context.retries or 0

        def reap() -> Done | Unstarted | None:
            left = self._reap(pid, header, request, ending, reason)
            what = header.text(retries, request.id)
            logger.warning("%s: its process, %s pid %s, has ended: %s", what, HOST, pid or "unknown", reason)
            if isinstance(left, Unstarted) and left.resend and request.task_name in self.unclaimed_runs.tasks:
                self.unclaimed_runs.died(request, header)  # its body may have begun without a report
                return None
            return left

        self._reap_in_background(pid, reap, then, late)

    def process_of_call_ended(self, request: Any, then: Callable[[Any], None]) -> None:
        """Reap a dead pool process, free the lock that its task held, and then call `then`."""
        pid = self._pool_process_of(request)

        def reap() -> None:
            self._clean_up_after(pid)

        self._reap_in_background(pid, reap, then)

    def _pool_process_of(self, request: Any) -> int | None:
        # If a process dies before it has begun a task that was revoked, Celery names the main process
        # instead. Reaping that would end the worker.
        pid: int | None = request.worker_pid
        return None if pid == self._pid else pid

    def _reap_in_background(
        self,
        pid: int | None,
        reap: Callable[[], T],
        then: Callable[[T | None], None] | None,
        late: Callable[[T | None], None] | None = None,
    ) -> None:
        """End the process, and call `reap` until it succeeds. Then call `then` in the event loop.

        If that takes longer than the claim timeout, or if the worker stops, `then` gets None, and `late` gets
        the result when it comes. A worker that never had a lease has no claim, so `then` does not wait there.
        """
        patience = boottime() + self._settings.claim_timeout
        to_end = pid
        self._reaping.append(pid)
        tell = None if then is None else partial(self._call_in_loop, then)
        if tell is not None:
            self._untold.append(tell)

        def work() -> float | None:
            nonlocal to_end
            if to_end is not None:
                dead_pool_processes.end_process_group(to_end)
                to_end = None  # only once, because the system may soon give its id to another process
            left: T | None = None
            try:
                left = reap()
            except JobguardError as error:
                logger.warning("jobguard: process %s ended; its claim is not freed yet: %s", pid, error)
                again = AGAIN_S if self._session or late else None
            else:
                again = None
            if again is None:
                self._reaping.remove(pid)
            if tell is not None and tell in self._untold:
                if again is None or not self._session or boottime() >= patience:
                    self._untold.remove(tell)
                    tell(left)
            elif again is None and late is not None:
                self._call_in_loop(late, left)
            return again

        self._background.add(work)

    def _call_in_loop(self, then: Callable[[T | None], None], left: T | None) -> None:
        self._reaped.append(partial(_call_and_log_error, then, left))
        self._in_loop(self._call_reaped)

    def _call_reaped(self) -> None:
        while self._reaped:
            self._reaped.popleft()()

    def _reap(
        self, pid: int | None, header: Header, request: Any, ending: Ending, reason: str
    ) -> Done | Unstarted | None:
        report = self._clean_up_after(pid) or ActivityReport("none", Activity.NOTHING, "", 0)
        store, occurrence, n, r = self._store, header.occurrence, header.n, request._context.retries or 0
        if ending is Ending.STOPPED and report.runs_without_store:
            told = {"nonce": report.nonce, "task": request.task_name, "worker": self._worker.worker}
            done = done_without_claim(
                header, r, Verdict.FAILED, run_without_store.REASON, error=reason, **told
            )
            store.send(claims.record_unguarded(store.keys, occurrence, n, r, done, identity=header.identity))
        return dead_pool_processes.free_claim(store, occurrence, (n, r), report, ending, reason)

    def _clean_up_after(self, pid: int | None) -> ActivityReport | None:
        """Free the lock that a dead pool process's task held, and return the process's last report."""
        report = None if pid is None else self._directory.reports().get(pid)
        self._send_unsent()  # first, because a run whose outcome the process left behind is not lost
        if report is not None and (lease := self._lease_of(report)):
            dead_pool_processes.delete_incarnation(self._store, lease, report.incarnation)
            places = dead_pool_processes.queue_places_among(self._store, self._keys_on(lease))
            dead_pool_processes.remove_places(
                self._store,
                [key for key, nonce in places.items() if nonce.removesuffix(KEY_OF_RUN) == report.nonce],
            )
        return report

    def give_up(self, header: Header, request: Any) -> None:
        """Record a retry as lost, because each process that had its message died without a claim.

        The leading beat then decides by the policy `on_lost` whether the run starts again.
        """
        attempt = Attempt(
            n=header.n,
            r=int(request._context.retries or 0),
            host=HOST,
            pid=self._pid,
            nonce=secrets.token_hex(16),
            since=datetime.now(UTC),
            worker=self._worker.worker,
            task_id=request.id,
        )

        def lose() -> float | None:
            lease = self._lease.id
            if lease and dead_pool_processes.lose_unstarted(self._store, header, attempt, lease):
                return None
            return AGAIN_S

        self._background.add(lose)

    def never_started(
        self, header: Header, request: Context, reason: str, *, terminated: bool = False
    ) -> None:
        """End a run that has no claim, because its message expired or was revoked.

        With `terminated`, a process had the message, and the revoke has ended that process.
        """
        ending = Verdict.EXPIRED
        if terminated and any(each.runs_without_store for each in self._reports()):  # it may have begun
            ending, reason = Verdict.FAILED, "terminated by a revoke"
        n, r = header.n, int(request.retries or 0)
        nonce, task, worker = f"{request.id}-expired", str(getattr(request, "task", "")), self._worker.worker
        verdict = done_without_claim(header, r, ending, reason, nonce=nonce, task=task, worker=worker)

        def settle() -> float | None:
            keys, occurrence = self._store.keys, header.occurrence
            # If the store was away, the attempt that asked for this retry may have yet to hand over the run.
            opened = see(self._store.client.get(keys.open(occurrence)), Open)
            waits = opened is not None and (opened.record.n, opened.record.r) < (n, r)
            # Celery marks an expired retry as revoked. The attempt that asked for it may store "RETRY" later.
            retry = opened.record if opened and r else None
            at = claims.retry_to_settle(opened, n, r)
            step = claims.settle(keys, occurrence, n, at, verdict, identity=header.identity, unanswered=retry)
            return None if self._store.send(step) or not waits else AGAIN_S

        self._background.add(settle)


def _call_and_log_error(then: Callable[[T | None], None], left: T | None) -> None:
    try:
        then(left)
    except Exception:
        # For example, the result backend may fail. In the event loop such an error would end the worker.
        logger.exception("jobguard: Celery could not say how the task of a process that died has ended")


def advertisement(hostname: str, pool: str, concurrency: int, broker: str = "") -> Worker:
    """Return this worker's entry in the store, from which others learn that it guards its tasks."""
    return Worker(
        worker=hostname,
        host=HOST,
        pid=os.getpid(),
        since=datetime.now(UTC),
        version=version("jobguard"),
        pool=pool,
        concurrency=concurrency,
        turns=True,
        answers=remote_control.COMMANDS,
        broker=broker,
    )
