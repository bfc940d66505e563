"""Reap pool processes that died, and free the runs they held.

The order matters. First the whole process group must be gone, so nothing is still running. Then the process's
key is deleted from the store, so a claim that is still on its way is rejected. Only then can the stored claim
be freed safely.

Invariant: no claim is freed while any process of the dead process's group may still run.
"""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from typing import TypeVar

import billiard
import msgspec
from celery.utils.log import get_logger

from jobguard.celery.task.pool_process import HOST
from jobguard.celery.task.stopping import kill_group
from jobguard.celery.task.worker_directory import Activity, ActivityReport
from jobguard.client import Client
from jobguard.etcd.txn import compare_present, delete_op
from jobguard.runs import claim_endings, claims
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.header import Header
from jobguard.runs.records.run import Active, Attempt, Done, Open, Outcome, Verdict
from jobguard.runs.state import Standing, reads, state_of
from jobguard.runs.transaction_parts import Transaction, see

T = TypeVar("T")

logger = get_logger(__name__)

_EXIT_PATIENCE_S = 2.0
_PAUSE_S = 0.01


class Ending(Enum):
    """Why a pool process ended before its task did."""

    LOST = "lost"  # killed, crashed or cancelled: the policy on_lost decides what follows
    STOPPED = "stopped"  # by a hard time limit or a revoke: the run has failed, and does not run again


@dataclass(frozen=True, slots=True)
class Unstarted:
    """The pool process died before it began the task under a claim, so the task still has to run.

    If `resend` is true, no other delivery has claimed the attempt, so the task's message must be sent again.
    """

    resend: bool
    own_call: bool = False  # by the run's record; the header of an old worker's retry does not say so

    def header(self, delivered: Header) -> Header:
        return msgspec.structs.replace(delivered, own_call=True) if self.own_call else delivered


@dataclass(frozen=True, slots=True)
class NamespaceStore:
    client: Client
    keys: Keys

    def send(self, step: Transaction[T]) -> T:
        return step.send(self.client)


def end_process_group(pid: int) -> None:
    """Wait until a pool process has exited, or kill it after two seconds. Then kill what it had started."""
    until = time.monotonic() + _EXIT_PATIENCE_S
    while is_running(pid):
        if time.monotonic() >= until:
            kill_group(pid)
        time.sleep(_PAUSE_S)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)  # a group outlives its leader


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


def delete_incarnation(store: NamespaceStore, lease: int, incarnation: str) -> None:
    """Delete a pool process's key from the store, which then rejects all claims that the process sent."""
    if lease:
        store.client.txn_until_known(success=(delete_op(store.keys.child(lease, incarnation)),))


def free_claim(
    store: NamespaceStore,
    occurrence: Occurrence,
    attempt_and_retry: tuple[int, int],
    report: ActivityReport,
    ending: Ending,
    reason: str,
) -> Done | Unstarted | None:
    """Free the claim that a dead pool process has on this run, if it has one.

    `report` is the last report of that process. Returns the run's verdict if the run has ended, and None if
    the attempt is lost. Returns Unstarted if the process had not claimed this attempt and retry.
    """
    keys = store.keys
    if ending is Ending.LOST and report.activity is Activity.CLAIMING:
        _undo_claim(store, occurrence, attempt_and_retry, report.nonce)
    state = state_of(store.client.txn(success=reads(keys, occurrence, *attempt_and_retry)))
    active, opened, standing = state.active, state.open, state.standing(*attempt_and_retry)
    if opened is None:
        return state.done.record if state.done else None
    if active is None or active.record.child != report.incarnation:
        if standing in (Standing.OPEN, Standing.EARLY):
            # If it had a body, that ran without the store. A beat sends the run again, unless it cannot.
            own_call = opened.record.own_call
            return Unstarted(resend=own_call or not report.has_body, own_call=own_call)
        return Unstarted(resend=False) if standing is Standing.RUNNING else None
    if ending is Ending.LOST:
        mark_lost(store, occurrence, active.record, active.create_revision, reason)
        return None
    verdict = _stopped(opened.record, active.record, active.create_revision, reason)
    store.send(claim_endings.finish(keys, occurrence, token=active.create_revision, done=verdict))
    return verdict


def _undo_claim(
    store: NamespaceStore, occurrence: Occurrence, attempt_and_retry: tuple[int, int], nonce: str
) -> None:
    claim = see(store.client.get(store.keys.attempt(occurrence, *attempt_and_retry)), Attempt)
    if claim is not None and claim.record.nonce == nonce:
        store.send(
            claim_endings.give_back(store.keys, occurrence, attempt=claim.record, lease=0, delete_child=False)
        )


def mark_lost(store: NamespaceStore, occurrence: Occurrence, active: Active, token: int, reason: str) -> bool:
    """Free a claim as lost. By the policy `on_lost`, the leading beat decides whether the task runs again."""
    attempt = Attempt(
        **{name: getattr(active, name) for name in Active.__struct_fields__},
        outcome=Outcome.LOST,
        ended=datetime.now(UTC),
        error=reason,
    )
    return store.send(claim_endings.abandon(store.keys, occurrence, token=token, attempt=attempt))


def lose_unstarted(store: NamespaceStore, header: Header, attempt: Attempt, lease: int) -> bool:
    """Claim a retry that no process can begin, and give it up as lost. Returns False if it is too early."""
    claim = partial(
        claims.claim,
        store.keys,
        header.occurrence,
        attempt,
        lease=lease,
        overlap=header.overlap,
        identity=header.identity,
    )
    answer = store.send(claim())
    if isinstance(answer, Rejected) and answer.earlier_retry:
        answer = store.send(claim(earlier_retry=answer.earlier_retry))
    if isinstance(answer, Rejected):
        return answer.reason not in (RejectionReason.PREDECESSOR, RejectionReason.OVERLAP)
    reason = "each process that had its message died before the body began, or ran it without the store"
    mark_lost(store, header.occurrence, attempt.as_active(), answer.token, reason)
    return True


def queue_places_among(store: NamespaceStore, keys: Iterable[bytes]) -> dict[bytes, str]:
    """Return those `keys` that are places in the queue of a lock, each with the nonce of its call."""
    found = ((key, store.keys.parts(key)) for key in keys)
    return {key: parts[3] for key, parts in found if parts[0] == "locks"}


def nonces_of_all_places(store: NamespaceStore) -> set[str]:
    """Ask a quorum of the store for the nonces of all calls that hold or wait for a task's lock."""
    found = store.client.prefix(store.keys.prefix("locks"), keys_only=True).kvs
    return {kv.key.rpartition(b"/")[2].decode() for kv in found}


def remove_places(store: NamespaceStore, keys: Iterable[bytes]) -> None:
    """Remove calls that no process runs any more from the queues of their locks."""
    for key in keys:  # a later call has a key of its own, so it is not removed by mistake
        if store.client.txn_until_known((compare_present(key),), (delete_op(key),)).succeeded:
            logger.warning("jobguard: freed %s: no process of its worker runs it", key.decode())


def _stopped(opened: Open, active: Active, token: int, reason: str) -> Done:
    return opened.ended(
        Verdict.FAILED,
        nonce=active.nonce,
        finished=datetime.now(UTC),
        reason=reason,
        token=int(token),
        host=HOST,
        pid=active.pid,
        worker=active.worker,
        started=active.since,
        error=reason,
    )
