"""Record in the store what became of a delivery whose pool process has died."""

from functools import partial

from jobguard.celery.task.body_output import log_left_by
from jobguard.celery.task.guard import abandoning, verdict_of
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.shared_files import Activity, ActivityReport
from jobguard.celery.worker.shared import Shared
from jobguard.runs import claim_endings, claims
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.records.header import Header
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.state import RunState, Standing, reads, state_of
from jobguard.runs.transaction_parts import Seen, see
from jobguard.system.threads import AGAIN_S


def free_claim(
    shared: Shared, delivery: Delivery, report: ActivityReport, ending: Verdict, reason: str
) -> tuple[Death, Delivery]:
    """Free the claim of a dead pool process, if it has one. `report` is the last report of that process.

    Returns the moment at which the process died, and the delivery. That has `own_call` set if the run's
    record has.
    """
    if ending is Verdict.LOST and report.activity is Activity.CLAIMING:
        _give_back(shared, delivery, report.nonce)
    n = delivery.header.n
    state = state_of(shared.client.txn(success=reads(shared.keys, delivery.occurrence, n, delivery.r)))
    standing = state.standing(n, delivery.r)
    claim = _last_claim(state)
    done = state.done.record if state.done and not state.open else None
    if state.open and claim and claim.record.child == report.incarnation:
        done = _end_attempt(shared, state.open.record, claim, report, ending, reason)
    elif state.open and standing in (Standing.OPEN, Standing.EARLY):
        # A retry's header may lack the `own_call` that the record has.
        if state.open.record.own_call:
            return Death.BEFORE_BODY, delivery.with_header(own_call=True)
        # If it had a body, that ran without the store, and a beat sends the run again.
        return Death.NOT_NEEDED if report.has_body else Death.BEFORE_BODY, delivery
    elif standing is Standing.RUNNING:
        return Death.NOT_NEEDED, delivery
    has_verdict = done and done.n == n and done.verdict in (Verdict.RAN, Verdict.FAILED)
    return Death.AFTER_VERDICT if has_verdict else Death.OTHERWISE, delivery


def _give_back(shared: Shared, delivery: Delivery, nonce: str) -> None:
    """Take back the claim of a process that died before its body began, so that no attempt is lost."""
    keys = shared.keys
    run = delivery.occurrence
    claim = see(shared.client.get(keys.attempt(run, delivery.header.n, delivery.r)), Attempt)
    if claim is not None and claim.record.nonce == nonce:
        shared.send(claim_endings.give_back(keys, run, attempt=claim.record, lease=0, delete_child=False))


def _last_claim(state: RunState) -> Seen[Active] | Seen[Attempt] | None:
    """Return the claim that has no outcome yet. After its lease, only the attempt's record is left."""
    if state.active:
        return state.active
    return state.attempt if state.attempt and not state.attempt.record.outcome else None


def _end_attempt(
    shared: Shared,
    record: Open,
    claim: Seen[Active] | Seen[Attempt],
    report: ActivityReport,
    ending: Verdict,
    reason: str,
) -> Done | None:
    """Record that the attempt of a dead process is lost, or that its run has failed. Return that verdict."""
    keys = shared.keys
    run = record.occurrence
    active = claim.record
    token = int(claim.create_revision)
    log = log_left_by(shared.directory, active.pid, active.nonce)
    if ending is Verdict.LOST:
        killed = bool(shared.directory.why_killed(active.pid))
        shared.send(abandoning(keys, run, active, token, reason, log, killed=killed))
        return None
    done = verdict_of(record, active, token, Verdict.FAILED, reason=reason, error=reason)
    with_log = None if log is None else active.as_attempt(log=log)
    finish = partial(claim_endings.finish, keys, run, token=token, done=done, with_output=with_log)
    was_spared = report.sparing.keeps_claim
    shared.send(finish(attempt=active.as_attempt(), counts_late=True) if was_spared else finish())
    return done


def lose_unstarted(shared: Shared, header: Header, attempt: Attempt) -> float | None:
    """Claim a retry that no process can begin, and give it up as lost.

    Returns the seconds until the next try if the retry cannot be claimed yet.
    """
    keys = shared.keys
    run = header.occurrence
    lease = shared.lease.id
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
