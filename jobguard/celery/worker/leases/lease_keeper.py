"""Keep the lease that all claims of a worker depend on.

The keeper's thread never waits for the store. A few times a second, it tells the pool processes until when
the lease lives, and kills those whose tasks would outlive it. Background work gets a new lease if needed.
"""

import threading
from collections.abc import Iterable
from dataclasses import replace

from celery.utils.log import get_logger

from jobguard.celery.task.pool.shared_files import (
    NOT_SPARED,
    Activity,
    ActivityReport,
    Rival,
    Sparing,
    WorkerLease,
)
from jobguard.celery.task.stopping import kill_group, why_late
from jobguard.celery.worker.claims.claim_replay import ClaimReplay
from jobguard.celery.worker.claims.reaper import end_leftovers, is_running
from jobguard.celery.worker.leases.spared_time import SparedTime
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import WorkerEntry
from jobguard.errors import START_OR_ASK, JobguardError, Unavailable
from jobguard.session import REPLACED, Session, State
from jobguard.system.clock import boottime
from jobguard.system.threads import AGAIN_S, LOOK_S, native_thread, write_log

logger = get_logger(__name__)

_KEEP_S = 0.25


class LeaseKeeper:
    """Keeps the worker's lease. `have_lease` runs in the background thread, and the rest in `thread`."""

    def __init__(
        self, shared: Shared, entry: WorkerEntry, replay: ClaimReplay | None, *, has_remote_control: bool
    ) -> None:
        self._shared = shared
        self._entry = entry
        self._replay = replay
        self._published: Session | None = None
        self._lease_file = shared.directory.lease_file()
        self._spared = SparedTime(has_remote_control)
        # For each lease, this is the time from which no body may run under it.
        self._kill_at: dict[int, float] = {}
        # These keep the log from repeating itself: the nonces of bodies that cannot be stopped, and the
        # reasons why there is no lease.
        self._logged: set[str] = set()
        self._no_lease: set[str] = set()
        # This is the last `no_rerun_until` for which missed promises were looked for.
        self._missed_until = 0.0
        self._needed_until = 0.0
        self.stopping = threading.Event()
        self.thread = native_thread(self._keep, "jobguard-keeper", self.stopping.set)

    def have_lease(self) -> float:
        """Get a lease if the worker has none, and list the worker in the store."""
        shared = self._shared
        try:
            if shared.session is None or shared.session.state is State.LOST:
                shared.session = self._new_session()
                logger.info("jobguard: %s guards on lease %x", shared.name, shared.session.lease_id)
            self._entry.write(shared.session.lease_id)
        except JobguardError as error:
            if str(error) not in self._no_lease:
                remedy = f"; {START_OR_ASK}" if isinstance(error, Unavailable) else ""
                logger.warning("jobguard: scheduled tasks wait, others run: %s%s", error, remedy)
            self._no_lease.add(str(error))
            return AGAIN_S
        if self._no_lease:
            logger.warning("jobguard: the store is reachable again")
        self._no_lease = set()
        return LOOK_S

    def _new_session(self) -> Session:
        session = Session(self._shared.client, self._shared.settings.session_ttl)
        if self._replay:
            try:
                self._replay.join(session.lease_id)
            except JobguardError:
                session.discard()
                raise
        return session

    def _keep(self) -> None:
        while not self.stopping.wait(min(_KEEP_S, self._shared.settings.session_ttl / 40)):
            try:
                self._publish_lease()
                self._kill_late_bodies()
                self._log_missed_promises()
                end_leftovers(self._shared.directory)
            except Exception as error:  # noqa: BLE001 - without this thread pool processes would see no renewals
                text = "jobguard: checking the lease failed; trying again"
                write_log(logger.error, text, exc_info=error)

    def _publish_lease(self) -> None:
        session = self._shared.session
        now = WorkerLease(answer_due_at=min(self._shared.lease.answer_due_at, boottime()))
        if session is not None:
            deadline = session.deadline
            ttl = session.ttl
            # Session renews the lease when two thirds of its TTL are left, so the next answer is due then.
            renewed = WorkerLease(session.lease_id, deadline, ttl, deadline - ttl * 2 / 3)
            # Read the state last, because the deadline of a lost session is not valid.
            if session.state is not State.LOST:
                now = renewed
        while self._shared.events:
            self._spared = self._spared.after(self._shared.events.popleft())
        before = self._published
        self._published = session
        failed_over = bool(self._replay and before and before.why_lost == REPLACED)
        now = self._spared.added_to(now, self._shared.lease, boottime(), failed_over=failed_over)
        # Read the lock lease after the events, because it may have ended before a `Regained` among them.
        now = self._with_lock_lease(now)
        if now == self._shared.lease:
            return
        gone = self._shared.lease
        if gone.id and gone.id != now.id:
            self._kill_at[gone.id] = min(gone.kill_at, boottime() + gone.grace)
        if now.id:
            self._kill_at[now.id] = now.kill_at
        self._lease_file.write(now)
        self._shared.lease = now

    def _with_lock_lease(self, lease: WorkerLease) -> WorkerLease:
        session = self._shared.lock_session
        if session is None:
            return lease
        deadline = session.deadline
        is_tied = lease.id and self._shared.locks_go_with == lease.id
        if session.state is State.LOST:
            return replace(lease, locks_until=0.0)
        return replace(lease, lock_lease=session.lease_id if is_tied else 0, locks_until=deadline)

    def _kill_late_bodies(self) -> None:
        """Kill the processes of tasks that were asked to stop and did not, before their lease can expire."""
        moment = boottime()
        late = {lease for lease, at in self._kill_at.items() if moment >= at}
        shared = self._shared
        ttl = self._shared.ttl

        def is_late(report: ActivityReport) -> bool:
            if report.sparing == NOT_SPARED:
                return report.lease in late
            return moment >= shared.lease.for_body(report.lease, ttl, report.sparing).kill_at

        # No spared body is killed earlier than one whose rival is CALL. So mostly the reports need not be
        # read.
        if not late and moment < shared.lease.for_body(0, ttl, Sparing(Rival.CALL)).kill_at:
            return
        for pid, report in shared.directory.reports().items():
            if report.activity is Activity.STOPPABLE and is_late(report) and is_running(pid):
                shared.directory.note_kill(pid, why_late(report.sparing))
                kill_group(pid)
        here = (report for report in shared.reports_here() if report.sparing.rival is not Rival.NEXT_RUN)
        self.log_unstoppable(filter(is_late, here), "outlives its lease", counts=True)
        self._kill_at = {lease: at for lease, at in self._kill_at.items() if at > moment - 60}

    def _log_missed_promises(self) -> None:
        """Name the beats for lack of whose promise a body is stopped, once for each such time."""
        lease = self._shared.lease
        until = lease.no_rerun_until
        stop_at = WorkerLease(expires_at=until, ttl=self._shared.ttl).stop_at
        if boottime() < stop_at - 2 * _KEEP_S or until == self._missed_until:
            return
        # Look just before that time, too, because a body that is stopped may be gone at once.
        if any(report.sparing.needs_promises for report in self._shared.reports()):
            self._needed_until = until
        if boottime() < stop_at:
            return
        self._missed_until = until
        beats = self._spared.without_promise(until)
        if beats and self._needed_until == until:
            write_log(
                logger.warning,
                "jobguard: the lease is not renewed, and no promise to start no rerun has come from the beat "
                "on %s. That beat may have the store, be down, or not reach this worker in time",
                " or on ".join(beats),
            )

    def log_unstoppable(self, reports: Iterable[ActivityReport], problem: str, counts: bool = False) -> None:
        """Log, once for each, the bodies in the main process that should stop and cannot be stopped.

        `counts` says that the outcome of a spared body will still be recorded.
        """
        unstoppable = [report for report in reports if report.has_body and not report.incarnation]
        for report in unstoppable:
            if report.nonce not in self._logged:
                is_spared = counts and report.sparing.keeps_claim
                write_log(
                    logger.warning if is_spared else logger.error,
                    "jobguard: a body %s and cannot be stopped in this pool: check() raises, %s, and only "
                    "fencing protects what it writes",
                    problem,
                    "a rerun may start alongside it" if is_spared else "its outcome will not count",
                )
        running = {report.nonce for report in self._shared.reports_here()}
        self._logged = (self._logged & running) | {report.nonce for report in unstoppable}
