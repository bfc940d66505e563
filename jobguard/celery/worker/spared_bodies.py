"""Let a body outlive its worker's lease, if no rerun can follow. Such a body is *spared*.

A worker without the store cannot tell whether the store is down for all, or whether a beat has seen its lease
expire. So before a beat gives such a run up, it asks the worker through the broker (beat/cut_off_workers.py).
The worker asks itself the same way, and each answer gives its spared bodies another TTL:

    the worker reaches    the body                   its claim
    the store again       continues                  the worker puts it on its new lease
    only the broker       continues                  the leading beat, if it has the store, holds it
    neither               is stopped within a TTL    the leading beat gives it up after a TTL of silence

Invariant: spared bodies get time from a new lease only after each has its claim there, or was asked to stop.
"""

from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from celery.worker.control import inspect_command

from jobguard.celery.ask_workers import ask
from jobguard.celery.worker.shared import Shared
from jobguard.host.background import LOOK_S, Work
from jobguard.host.boot_clock import boottime
from jobguard.runs import claim_endings
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Active, Open
from jobguard.runs.restore import is_from_backup

logger = get_logger(__name__)

SPARED = "jobguard_spared"
"""The remote-control command, and the attribute of the app by which it finds this worker's bodies."""

_OVERDUE = 0.6  # of the TTL is left; a lease is renewed at two thirds


@inspect_command(name=SPARED, visible=False)  # type: ignore[untyped-decorator]
def spared(state: Any, nonces: list[str], stop: list[str], **_: object) -> dict[str, str]:
    """Say which of the claims `nonces` this worker still has, and stop the bodies of the claims `stop`.

    The answer has "" for a body that runs. For one that has ended, it has the transaction that records how.
    """
    shared: Shared = getattr(state.app, SPARED)
    running, unsent = _running(shared), shared.directory.unsent()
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
        sent_at, ttl = boottime(), shared.session.ttl if shared.session else 0.0
        if shared.lease.spared_until - sent_at < ttl * _OVERDUE and _running(shared):
            try:
                if ask(app, SPARED, [shared.name], nonces=[], stop=[]):
                    shared.reachable_until = sent_at + ttl
            except Exception as error:  # noqa: BLE001 - each transport has errors of its own
                logger.warning("jobguard: remote control does not reach this worker either: %s", error)
        return LOOK_S

    setattr(app, SPARED, shared)
    return check
