"""Keep the lease that all claims of a worker depend on, and decide which bodies may outlive it.

The keeper's thread never waits for the store. A few times a second, it tells the pool processes until when
the lease lives, and kills those whose tasks would outlive it. Background work gets a new lease if needed.

A *spared* body outlives the lease for as long as nothing starts in its place. A worker without the store does
not know whether the store is down for all, or whether a beat has seen its lease expire. So the two talk
through the broker. The beat's part is in beat/outages.py.

    if the body is lost   it gets another TTL whenever           because
    no rerun follows      remote control reaches this worker     a beat asks before it gives the body up
    a rerun follows       every beat says that it has no store   each promises to start no rerun for a TTL

Without remote control, only a body that no rerun follows gets more time, and the beat simply waits as long.
When the store is back, the worker puts the claims on its new lease.

Invariant: spared bodies get time from a new lease only after each has its claim there, or was asked to stop.
"""

import threading
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from celery.worker.control import Panel, inspect_command

from jobguard.celery.ask_workers import ask
from jobguard.celery.task.shared_files import Activity, ActivityReport, WorkerLease
from jobguard.celery.task.stopping import NOT_RENEWED, UNREACHABLE, kill_group
from jobguard.celery.worker.reaper import is_running
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import WorkerEntry
from jobguard.errors import START_OR_ASK, JobguardError, Unavailable
from jobguard.locking.lock_queue import Contender
from jobguard.runs import claim_endings
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Active, Open
from jobguard.runs.restore import is_from_backup
from jobguard.session import Session, State
from jobguard.system.clock import boottime
from jobguard.system.threads import AGAIN_S, LOOK_S, Work, native_thread, write_log

logger = get_logger(__name__)

_KEEP_S = 0.25

SPARED = "jobguard_spared"
"""The remote-control command, and the attribute of the app by which it finds this worker's bodies."""

PROMISE, CLOCK = "jobguard_promise", "jobguard_clock"
"""The command by which a beat promises to start no rerun, and the argument of `ping` that comes before it."""

_OVERDUE = 0.6  # of the TTL is left; a lease is renewed at two thirds
_UNASKED_TTLS, _UNASKED_MAX_S = 5, 75.0  # without remote control; enough for a restart of a minute


class LeaseKeeper:
    """`have_lease` runs in the background thread, and the rest in a `thread` of its own."""

    def __init__(self, shared: Shared, entry: WorkerEntry) -> None:
        self._shared, self._entry = shared, entry
        self._lease_file = shared.directory.lease_file()
        self._kill_at: dict[int, float] = {}  # by lease: when no body may run under it any more
        self._logged: set[str] = set()  # nonces of bodies that cannot be stopped
        self._no_lease: set[str] = set()  # the reasons that were logged since there was a lease
        self.stopping = threading.Event()
        self.thread = native_thread(self._keep, "jobguard-keeper", self.stopping.set)

    def have_lease(self) -> float:
        """Get a lease if the worker has none, and list the worker in the store."""
        shared = self._shared
        try:
            if shared.session is None or shared.session.state is State.LOST:
                shared.session = Session(shared.client, shared.settings.session_ttl)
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

    def _keep(self) -> None:
        while not self.stopping.wait(min(_KEEP_S, self._shared.settings.session_ttl / 40)):
            try:
                self._publish_lease()
                self._kill_late_bodies()
            except Exception as error:  # noqa: BLE001 - without this thread pool processes would see no renewals
                text = "jobguard: checking the lease failed; trying again"
                write_log(logger.error, text, exc_info=error)

    def _publish_lease(self) -> None:
        session = self._shared.session
        now = WorkerLease(answer_due_at=min(self._shared.lease.answer_due_at, boottime()))
        if session is not None:
            deadline, ttl = session.deadline, session.ttl
            held = WorkerLease(session.lease_id, deadline, ttl, deadline - ttl * 2 / 3)  # as Session renews
            if session.state is not State.LOST:  # read last, because a lost session has no valid end
                now = held
        now = with_time_for_spared(self._shared, now)
        if now == self._shared.lease:
            return
        gone = self._shared.lease
        if gone.id and gone.id != now.id:
            self._kill_at[gone.id] = min(gone.kill_at, boottime() + gone.grace)
        if now.id:
            self._kill_at[now.id] = now.kill_at
        self._lease_file.write(now)
        self._shared.lease = now

    def _kill_late_bodies(self) -> None:
        """Kill the processes of tasks that were asked to stop and did not, before their lease can expire."""
        moment = boottime()
        late = {lease for lease, at in self._kill_at.items() if moment >= at}
        shared, ttl = self._shared, self._shared.ttl

        def has_no_rerun(report: ActivityReport) -> bool:
            return report.spared and not report.has_rerun

        def is_late(report: ActivityReport) -> bool:
            if not report.spared:
                return report.lease in late
            return moment >= shared.lease.for_spared(report.lease, ttl, has_rerun=report.has_rerun).kill_at

        if not late and moment < shared.lease.for_spared(0, ttl, has_rerun=True).kill_at:
            return
        for pid, report in shared.directory.reports().items():
            if report.activity is Activity.STOPPABLE and is_late(report) and is_running(pid):
                shared.directory.note_kill(pid, UNREACHABLE if has_no_rerun(report) else NOT_RENEWED)
                kill_group(pid)
        outliving = (each for each in shared.reports_here() if is_late(each) and not has_no_rerun(each))
        self.log_unstoppable(outliving, "outlives its lease", counts=True)
        self._kill_at = {lease: at for lease, at in self._kill_at.items() if at > moment - 60}

    def log_unstoppable(self, reports: Iterable[ActivityReport], problem: str, counts: bool = False) -> None:
        """Log each body once. With `counts`, the outcome of a spared body is still recorded."""
        found = [report for report in reports if report.has_body and not report.incarnation]
        for report in found:
            if report.nonce not in self._logged:
                is_spared = counts and report.spared
                write_log(
                    logger.warning if is_spared else logger.error,
                    "jobguard: a body %s and cannot be stopped in this pool: check() raises, %s, and only "
                    "fencing protects what it writes",
                    problem,
                    "a rerun may start alongside it" if is_spared else "its outcome will not count",
                )
        running = {report.nonce for report in self._shared.reports_here()}
        self._logged = (self._logged & running) | {report.nonce for report in found}


# --- spared bodies ---


def with_time_for_spared(shared: Shared, lease: WorkerLease) -> WorkerLease:
    """Return the worker's lease as it is now, with the times until which spared bodies may run."""
    before, now, ttl = shared.lease, boottime(), shared.ttl
    unasked_s = 0.0 if shared.has_remote_control else min(_UNASKED_TTLS * ttl, _UNASKED_MAX_S)
    claimed_until = lease.expires_at if lease.id == shared.regained_on else 0.0
    no_rerun_until = max(before.no_rerun_until, claimed_until)
    if before.id not in (0, lease.id) and now < before.expires_at:  # revoked, so a rerun may start at once
        no_rerun_until = min(no_rerun_until, now + before.ttl / 5)
    elif now < no_rerun_until:  # after a gap, a beat may have started the rerun before its promise
        no_rerun_until = max(no_rerun_until, min(shared.promises.values(), default=0.0))
    claimed_until += unasked_s if claimed_until else 0.0
    spared_until = max(before.spared_until, shared.reachable_until, claimed_until, no_rerun_until)
    spared_s = max(lease.ttl, unasked_s) if lease.id else 0.0
    return replace(lease, spared_s=spared_s, spared_until=spared_until, no_rerun_until=no_rerun_until)


def read_beats(shared: Shared) -> None:
    """Note which beats could start a rerun. If two have the same name, no promise counts."""
    candidates = shared.client.prefix(shared.keys.prefix("elections", "beat")).kvs
    names = {f"{each.host} pid {each.pid}" for each in readable(candidates, Contender)}
    shared.promises = dict.fromkeys(names, 0.0) if len(names) == len(candidates) else {}


def _ping(state: Any, **arguments: object) -> dict[str, Any]:
    """Add this worker's clock if a beat asks for it. Every worker knows `ping`, so none logs an error."""
    shared: Shared | None = getattr(state.app, SPARED, None)
    clock = {CLOCK: boottime()} if CLOCK in arguments and shared and _running(shared) else {}
    return _celery_ping(state, **arguments) | clock


_celery_ping: Callable[..., dict[str, Any]] = Panel.data["ping"]
Panel.data["ping"] = _ping


@inspect_command(name=PROMISE, visible=False)  # type: ignore[untyped-decorator]
def promise(state: Any, beat: str, clocks: dict[str, float], **_: object) -> None:
    """Note a beat's promise. It counts from the answer to `ping`, because this message may have been slow."""
    shared: Shared = getattr(state.app, SPARED)
    if beat in (promises := shared.promises) and shared.session:
        promises[beat] = min(clocks[shared.name], boottime()) + shared.session.ttl


@inspect_command(name=SPARED, visible=False)  # type: ignore[untyped-decorator]
def spared(state: Any, nonces: list[str], stop: list[str], **_: object) -> dict[str, str]:
    """Say which of the claims `nonces` this worker still has, and stop the bodies of the claims `stop`.

    The answer has "" for a body that runs. For one that has ended, it has the transaction that records how.
    """
    shared: Shared = getattr(state.app, SPARED)
    running, unsent = _running(shared), shared.directory.unsent()
    if nonces:  # the beat that asks has the store, and may have joined since `read_beats`
        shared.promises = {}
    for nonce in running.intersection(stop):
        shared.directory.ask_to_stop(nonce)
    ended = {nonce: unsent[nonce].decode() for nonce in nonces if nonce in unsent}
    return dict.fromkeys(running.intersection(nonces), "") | ended


def _running(shared: Shared) -> set[str]:
    return {report.nonce for report in shared.reports() if report.spared}


def regain_claims(shared: Shared, lease: int) -> None:
    """Put the claims of spared bodies on a new lease. Stop those whose attempts were given up meanwhile."""
    if not (nonces := {each.nonce for each in shared.reports() if each.spared and each.lease != lease}):
        return
    client, keys = shared.client, shared.keys
    for kv in client.prefix(keys.prefix("running")).kvs:
        claim = first_readable([kv], Active)
        if claim is None or claim.nonce not in nonces:
            continue
        run = keys.occurrence(kv.key)
        opened = client.get(keys.open(run))
        record = first_readable([opened], Open)
        is_ours = record and not is_from_backup(record, cluster_name(client.cluster_id()))
        if is_ours and shared.send(claim_endings.regain(keys, run, claim, lease)):
            logger.info("jobguard: %s %s kept running without the store", run.job, run.stamp)
            nonces.remove(claim.nonce)
    for nonce in nonces:
        shared.directory.ask_to_stop(nonce)


def self_check(app: Celery, shared: Shared) -> Work:
    """Answer beats from now on. Returns the work that gives spared bodies time while the lease is overdue."""

    def check() -> float:
        sent_at, ttl = boottime(), shared.ttl
        if shared.lease.spared_until - sent_at < ttl * _OVERDUE and _running(shared):
            try:
                if ask(app, SPARED, [shared.name], nonces=[], stop=[]):
                    shared.reachable_until = sent_at + ttl
            except Exception as error:  # noqa: BLE001 - each transport has errors of its own
                logger.warning("jobguard: remote control does not reach this worker either: %s", error)
        return LOOK_S

    setattr(app, SPARED, shared)
    return check
