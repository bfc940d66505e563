"""Start and stop what jobguard does in a worker's main process, from the start of its pool until its end.

It has five threads besides Celery's event loop. The keeper's thread never waits for the store. The
background thread talks to the store, which may take long. The third sleeps until an operator asks for a
body's stack, and the fourth talks to the broker if the store is unreachable (broker_contact.py). The fifth
checks whether the worker has stalled (stalls.py). Calls that wait for a limit add a sixth (store_rounds.py).

Invariant: nothing talks to the store in the event loop.
"""

import os
from collections.abc import Callable
from functools import partial

from celery.utils.log import get_logger

from jobguard.body.stacks import StackRequests
from jobguard.celery.task.body_output import log_so_far
from jobguard.celery.task.pool.stacks import stack_of
from jobguard.celery.worker.claims.claim_audit import compare_claims, regain_claims
from jobguard.celery.worker.claims.claim_replay import ClaimReplay
from jobguard.celery.worker.claims.reaper import Reaper, end_leftovers
from jobguard.celery.worker.claims.unclaimed_runs import UnclaimedRuns
from jobguard.celery.worker.dead_neighbours import DeadNeighbours
from jobguard.celery.worker.leases.lease_keeper import LeaseKeeper
from jobguard.celery.worker.leases.lock_lease import LockLeaseKeeper
from jobguard.celery.worker.leases.spared_time import Beats, Regained
from jobguard.celery.worker.other_beats import WRITE_S, OtherBeatMessages
from jobguard.celery.worker.outbox import REJECTED_S, WorkerOutbox
from jobguard.celery.worker.pool_logins import PoolLogins
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.stalls import STALL_LOOK_S, Stalls
from jobguard.celery.worker.subtasks import REPORT_S, SubtaskReports
from jobguard.celery.worker.worker_entry import WorkerEntry
from jobguard.errors import JobguardError
from jobguard.locking.lock_queue import Contender
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.worker import Worker
from jobguard.system.threads import LOOK_S, BackgroundWork

logger = get_logger(__name__)

_STOP_TIMEOUT_S = 1.0


class MainProcess:
    """Holds the parts of the main process, and gives their work to its threads."""

    def __init__(self, shared: Shared, worker: Worker) -> None:
        self.shared = shared
        self._pid = os.getpid()
        # This is the lease that has the claims of all spared bodies.
        self._regained_on = 0
        self.outbox = WorkerOutbox(shared)
        self._neighbours = DeadNeighbours(shared)
        self.unclaimed_runs = UnclaimedRuns(shared)
        self.entry = WorkerEntry(shared, worker, self.unclaimed_runs)
        self.replay = ClaimReplay(shared) if shared.client.endpoints.kind.may_lose_writes else None
        self.keeper = LeaseKeeper(shared, self.entry, self.replay, has_remote_control=bool(worker.answers))
        self.lock_lease = LockLeaseKeeper(shared)
        self.reaper = Reaper(shared, self.outbox, self.unclaimed_runs)
        # Calls to the broker have their own thread, because they are needed just when calls to the store
        # hang.
        self.broker_calls = BackgroundWork("broker")
        self._logins = PoolLogins(shared)
        self.stalls = Stalls(shared, self.entry, self._logins)
        self._stall_checks = BackgroundWork("stalls").every(STALL_LOOK_S, self.stalls.check)
        self.subtasks = SubtaskReports(shared, worker)
        self._stack_requests = StackRequests(
            shared.client, partial(stack_of, shared.directory), partial(log_so_far, shared.directory)
        )

    def start(self, in_loop: Callable[[Callable[[], None]], None] | None = None) -> None:
        """Start the threads. `in_loop` hands a call to the worker's event loop, if it has one."""
        self.reaper.in_loop = in_loop or self.reaper.in_loop
        background = self.shared.background
        other_beats = OtherBeatMessages(self.shared)
        background.add(self.keeper.have_lease)
        background.add(self.entry.leave_broker, LOOK_S)
        background.add(self.outbox.send_unsent, LOOK_S)
        background.add(self.outbox.write_rejected, REJECTED_S)
        background.add(self.subtasks.report, REPORT_S)
        other_beats.listen()
        background.add(other_beats.write, WRITE_S)
        background.add(self._audit, self.shared.settings.session_ttl / 3)
        background.add(self._regain, LOOK_S)
        background.add(self._logins.check, LOOK_S)
        background.start()
        self.keeper.thread.start()
        self._stack_requests.start()
        self.broker_calls.start()
        self._stall_checks.start()

    def _regain(self) -> float:
        if (lease := self.shared.lease.id) not in (0, self._regained_on):
            if self.replay:
                self.replay.replay()
            regain_claims(self.shared, lease)
            self._prepare_for_outage(lease)
            self._regained_on = lease
            self.shared.events.append(Regained(lease))
            self._neighbours.leave_file()
            self._look_after_predecessors()
        return LOOK_S

    def _audit(self) -> float:
        self.reaper.forget_dead_processes()
        if (lease := self.shared.lease.id) and lease == self._regained_on:
            self.keeper.log_unstoppable(compare_claims(self.shared, lease), "has lost its claim")
            self._prepare_for_outage(lease)
            if self.replay:
                self.replay.keep_up()
            self._look_after_predecessors()
        return self.shared.settings.session_ttl / 3

    def _look_after_predecessors(self) -> None:
        self.outbox.send_left()
        self._neighbours.confirm_deaths()

    def _prepare_for_outage(self, lease: int) -> None:
        """Note the store's clock, and which beats must promise to start no rerun during an outage.

        If two beats have the same name, their promises cannot be told apart, so none counts.
        """
        shared = self.shared
        shared.clock_offset = shared.client.clock_offset()
        candidates = shared.client.prefix(shared.keys.prefix("elections", "beat")).kvs
        names = frozenset(f"{beat.host} pid {beat.pid}" for beat in readable(candidates, Contender))
        beats = Beats(names) if len(names) == len(candidates) else Beats()
        self.lock_lease.keep(lease, beats.names)
        shared.events.append(beats)

    def stop(self) -> None:
        """End the worker's lease, and its claims with it. The pool has ended, so no task runs any more."""
        if self._pid != os.getpid() or not self.keeper.thread.is_alive():
            return
        # A supervisor may kill a worker that takes long to stop. So most calls to the store get little time,
        # and without a store the lease expires by itself. Only outcomes that pool processes could not send
        # get the full time, because this host may get no further worker that could send them.
        self.keeper.stopping.set()
        self._stack_requests.stop()
        self.broker_calls.close()
        self._stall_checks.close()
        self.reaper.finish(_STOP_TIMEOUT_S)
        self.keeper.thread.join(_STOP_TIMEOUT_S)
        end_leftovers(self.shared.directory)
        try:
            self.outbox.send_unsent()
        except JobguardError as error:
            logger.error(
                "jobguard: outcomes of this worker could not be recorded, and are left to the next worker on "
                "this host: %s",
                error,
            )
        self.subtasks.finish(_STOP_TIMEOUT_S)
        if self.replay:
            self.replay.close()
        for session in filter(None, (self.shared.lock_session, self.shared.session)):
            session.close(_STOP_TIMEOUT_S)
        self._neighbours.remove_file()
        self.shared.directory.remove()
