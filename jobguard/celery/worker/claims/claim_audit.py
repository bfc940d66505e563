"""Keep the claims on a worker's lease in line with the bodies that its processes report."""

import time
from collections.abc import Iterable

from celery.utils.log import get_logger

from jobguard.celery.task.guard import abandoning
from jobguard.celery.task.pool.shared_files import NOT_SPARED, ActivityReport
from jobguard.celery.worker.shared import Shared
from jobguard.etcd.txn import compare_present, delete_op
from jobguard.runs import claim_endings
from jobguard.runs.call_limits import KEY_OF_RUN
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.encoding import decode, first_readable
from jobguard.runs.records.run import Active, Open
from jobguard.runs.restore import is_from_backup

logger = get_logger(__name__)

# This has the token and the record of each claim, by its key.
Claims = dict[bytes, tuple[int, Active]]


def regain_claims(shared: Shared, lease: int) -> None:
    """Put the claims of spared bodies on a new lease. Stop those whose attempts were given up meanwhile."""
    nonces = {
        report.nonce for report in shared.reports() if report.sparing.keeps_claim and report.lease != lease
    }
    if not nonces:
        return
    client = shared.client
    keys = shared.keys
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


def compare_claims(shared: Shared, lease: int) -> list[ActivityReport]:
    """Free the claims that no process reports, and stop the bodies whose claims are gone. Returns those
    bodies.

    Call `regain_claims` for a new lease first, so that spared bodies have their claims on it.

    A claim is left over if its answer was lost, or if its process died between two deliveries. The claim of a
    running body is gone if an operator has released it. Places in the queues of locks count as claims.
    """
    # Claims begin and end meanwhile. So a body is stopped only if its process had reported it before we read
    # the claims. A claim is freed only if no process reports it after that.
    before = shared.reports()
    keys = _keys_on(shared, lease)
    places = _places_among(shared, keys)
    claims = _claims_among(shared, keys, lease)
    claimed = {active.nonce for _, active in claims.values()} | set(places.values())
    stopped = _stop_bodies_without_claim(shared, before, claimed, lease)
    if claims or places:
        _free_abandoned(shared, claims, places)
    return stopped


def _keys_on(shared: Shared, lease: int) -> tuple[bytes, ...]:
    """Return the keys on a lease of the worker, and those on its lock lease."""
    leases = (lease, shared.lock_session.lease_id) if shared.lock_session else (lease,)
    return tuple(key for lease_id in leases for key in shared.client.time_to_live(lease_id, keys=True).keys)


def _places_among(shared: Shared, keys: Iterable[bytes]) -> dict[bytes, str]:
    """Return those `keys` that are places in the queue of a lock, each with the nonce of its call."""
    return {key: parts[3] for key in keys if (parts := shared.keys.parts(key))[0] == "locks"}


def _claims_among(shared: Shared, keys: Iterable[bytes], lease: int) -> Claims:
    active = (shared.client.get(key) for key in keys if shared.keys.parts(key)[0] == "active")
    # Another worker may have begun a retry of the run since we listed the keys.
    return {
        kv.key: (kv.create_revision, decode(kv.value, Active)) for kv in active if kv and kv.lease == lease
    }


def _stop_bodies_without_claim(
    shared: Shared, reports: list[ActivityReport], claimed: set[str], lease: int
) -> list[ActivityReport]:
    """Stop the tasks in `reports` whose claims are gone. `claimed` has the nonces of the claims found."""
    missing = {report.nonce for report in reports if _needs_claim(report, lease)} - claimed
    if missing:
        missing = _confirmed_missing(shared, missing, lease)
    # If the lease has expired meanwhile, all its claims are missing. Spared bodies get theirs back.
    if missing and shared.client.time_to_live(lease).TTL < 0:
        missing -= {report.nonce for report in reports if report.sparing != NOT_SPARED}
    for nonce in missing:
        shared.directory.ask_to_stop(nonce)
    for nonce in set(shared.directory.asked_to_stop()) - {report.nonce for report in reports}:
        shared.directory.forget_stop(nonce)
    return [report for report in reports if report.nonce in missing]


def _needs_claim(report: ActivityReport, lease: int) -> bool:
    """Whether a process runs a body that began on this lease, or that has outlived an earlier one."""
    is_spared = report.sparing.keeps_claim or report.sparing.has_lock
    return report.has_body and (report.lease == lease or is_spared)


def _confirmed_missing(shared: Shared, nonces: set[str], lease: int) -> set[str]:
    """Return the `nonces` of running bodies for which a quorum knows no claim, and no place in a queue.

    A node lists the keys of a lease without asking a quorum, so its list may lack a new claim.
    """
    active = shared.client.prefix(shared.keys.prefix("active")).kvs
    claims = {decode(kv.value, Active).nonce for kv in active if kv.lease == lease}
    locks = shared.client.prefix(shared.keys.prefix("locks"), keys_only=True).kvs
    places = {kv.key.rpartition(b"/")[2].decode() for kv in locks}
    # A body that has ended meanwhile needs no claim any more.
    still_running = {report.nonce for report in shared.reports() if report.has_body}
    return (nonces - claims - places) & still_running


def _free_abandoned(shared: Shared, claims: Claims, places: dict[bytes, str]) -> None:
    """Free the claims on runs, and the places in queues of locks, that no process reports."""
    # A process reports a claim before it sends it, and these reports are read after the claims. So a claim
    # that is in no report was abandoned or has just ended. If it has ended, freeing it changes nothing,
    # because the store rejects its token.
    known = {report.nonce for report in shared.reports()}
    # A batch leaves several transactions, whose names are its nonce with a suffix.
    known |= {name.partition("-")[0] for name in shared.directory.unsent()}
    for key, (token, active) in claims.items():
        if active.nonce not in known:
            reason = "no process of its worker runs it"
            if shared.send(abandoning(shared.keys, shared.keys.occurrence(key), active, token, reason)):
                logger.warning("jobguard: gave back %s: %s", key.decode(), reason)
    # The tickets of an event loop that hangs would keep the slots from other workers.
    if time.monotonic() < shared.tickets_checked_at + shared.settings.session_ttl:
        known |= shared.tickets.copy()
    for key, nonce in places.items():
        if not {nonce, nonce.removesuffix(KEY_OF_RUN)} & known:
            _remove_place(shared, key)


def _remove_place(shared: Shared, key: bytes) -> None:
    """Remove a call that no process runs any more from its lock's queue. A later call has another key."""
    if shared.client.txn_until_known((compare_present(key),), (delete_op(key),)).succeeded:
        logger.warning("jobguard: freed %s: no process of its worker runs it", key.decode())


def free_places(shared: Shared, lease: int, nonce: str) -> None:
    """Remove the call of a dead process from the queue of its lock."""
    for key, theirs in _places_among(shared, _keys_on(shared, lease)).items():
        if theirs.removesuffix(KEY_OF_RUN) == nonce:
            _remove_place(shared, key)
