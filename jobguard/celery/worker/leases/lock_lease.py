"""Keep the lease that lets a worker's locks outlive its own lease: see runs/lock_leases.py.

All of this runs in the background thread.

Invariant: the stored `LockLease` names the beats that may revoke this lease. The worker asks each of them to
promise that, for a while, it will not do so.
"""

from celery.utils.log import get_logger

from jobguard.celery.worker.leases.spared_time import Beats
from jobguard.celery.worker.shared import Shared
from jobguard.errors import ServerError
from jobguard.runs import lock_leases
from jobguard.runs.lock_leases import LockLease
from jobguard.session import Session, State

logger = get_logger(__name__)


class LockLeaseKeeper:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        # This is what the store has, with the worker's lease to which it is tied. It is None if we are not
        # sure.
        self._stored: tuple[LockLease, int] | None = None
        # A worker wants a lock lease if it has tasks with a `jobguard` option, and has remote control.
        self.is_wanted = False

    def keep(self, lease: int, beats: frozenset[str]) -> None:
        """Have a lock lease that is tied to the worker's `lease`, and that only these `beats` revoke."""
        shared = self._shared
        record = LockLease(beats=tuple(sorted(beats)), promise_s=float(self._shared.ttl))
        try:
            if (session := shared.lock_session) and session.state is not State.LOST:
                if shared.client.time_to_live(session.lease_id).TTL < 0:
                    session.abandon()
                elif self._stored != (record, lease):
                    self._bind(session, record, lease, is_new=False)
            # Bodies on the former lease must end first, or the new one would give them more time.
            elif self.is_wanted and beats and not any(report.sparing.has_lock for report in shared.reports()):
                shared.locks_go_with = 0
                self._stored = None
                shared.lock_session = Session(shared.client, lock_leases.TTLS * shared.ttl)
                self._bind(shared.lock_session, record, lease, is_new=True)
        # The store may be full, or the lease may just have ended.
        except ServerError as error:
            logger.info("jobguard: locks end with the worker's lease for now: %s", error)
            if shared.lock_session:
                shared.lock_session.abandon()

    def _bind(self, session: Session, record: LockLease, lease: int, *, is_new: bool) -> None:
        shared = self._shared
        self._stored = None
        shared.events.append(Beats())
        if not shared.send(lock_leases.bind(shared.keys, session.lease_id, record, lease, is_new=is_new)):
            session.abandon()
            return
        self._stored = record, lease
        # Without a beat, a dead worker's locks would stay until the lock lease expires.
        shared.locks_go_with = lease if record.beats else 0
