"""Find out what a rejected claim means for its message, and record the rejection for operators.

What then happens to the message, and to the callers who wait for its result, is in message_fate.py.
"""

import logging
import time
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any

from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601
from msgspec.structs import replace

from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import Callers, MessageAction, NotRun
from jobguard.celery.task.messages.saved_results import (
    awaits_retry,
    decode_result,
    is_readable,
    is_settled,
    kept_result,
)
from jobguard.celery.task.pool.pool_process import HOST, PoolProcess
from jobguard.errors import JobguardError
from jobguard.runs import claims
from jobguard.runs.backlog import Backlog, backlog_of
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Attempt, Done, Ground, Open, Outcome, Verdict
from jobguard.runs.records.worker import RejectedDelivery
from jobguard.runs.restore import is_of_former_store
from jobguard.runs.state import Phase, reads, state_of
from jobguard.runs.transaction_parts import Seen

logger = get_logger(__name__)

_SETTLES_S = 3.0
"""How long after our verdict Celery may take to store the result, if the process lives."""
_PAUSE_FIRST_S = 0.005
_PAUSE_MAX_S = 0.25
_BY_REASON = {
    RejectionReason.CHILD: NotRun.CANNOT_CLAIM,
    RejectionReason.ELSEWHERE: NotRun.OTHER_STORE,
    RejectionReason.UNKNOWN: NotRun.NOT_PLANNED,
    RejectionReason.PREDECESSOR: NotRun.IN_USE,
    RejectionReason.OVERLAP: NotRun.MUST_WAIT,
    RejectionReason.HELD: NotRun.HELD,
}
_BY_OUTCOME: dict[str, NotRun] = {
    # The retry has the same task id, and will give the result.
    Outcome.RETRY: NotRun.ANSWERED,
    Outcome.REPLACED: NotRun.ANSWERED,
    Outcome.LOST: NotRun.OVER,
    Outcome.RELEASED: NotRun.OVER,
    Outcome.HANDED_OVER: NotRun.OVER,
}


class RunFailed(JobguardError):
    """The recorded error of an attempt that failed, but whose process died before Celery stored the error."""


def recorded_result(done: Done, delivery: Delivery) -> Any:
    """Return the result, or raise the error, of a completed attempt whose outcome Celery has not stored."""
    if done.verdict is Verdict.FAILED:
        raise RunFailed(done.error)
    return decode_result(kept_result(done, delivery.header.result_key))


def reject_other_namespace(process: PoolProcess, delivery: Delivery) -> None:
    theirs = delivery.header.ns
    ours = process.settings.namespace
    if theirs == ours:
        return
    text = (
        f"it belongs to namespace {theirs!r}, and this worker serves {ours!r}: "
        "set jobguard_namespace to the same for both, or let them use queues of their own"
    )
    level = logging.INFO if delivery.header.passed_on else logging.ERROR
    logger.log(level, "%s[%s] not run: %s", delivery.task.name, delivery.request.id, text)
    _report(process, delivery, Rejected(RejectionReason.NAMESPACE, text))
    why = f"it belongs to jobguard namespace {theirs!r}"
    resend.drop(delivery, delivery.fate(NotRun.OTHER_NAMESPACE), why)


def reject(process: PoolProcess, delivery: Delivery, refused: Rejected) -> Done:
    """Drop a delivery whose claim was rejected, by raising Ignore or Reject.

    If the attempt has completed, but Celery has not stored its result, this returns the run's verdict. The
    caller passes that to `recorded_result`.
    """
    # If the message was sent without the store, another beat may have planned the run to wait for its turn.
    overlap = refused.waiting.record.overlap if refused.waiting else delivery.header.overlap
    may_skip = refused.reason is RejectionReason.OVERLAP and overlap == "skip"
    backlog = _backlog_to_join(process, refused) if may_skip else None
    if may_skip and backlog is None:
        # If this skips the run, it raises. The verdict then has the reason, so no report is needed.
        _skip_if_in_the_way(process, delivery, refused)
    _report(process, delivery, refused)
    if refused.reason is RejectionReason.CHILD:
        process.take_new_incarnation()
    event, why = _event(process, delivery, refused)
    fate = delivery.fate(event)
    if fate.callers is Callers.RECORDED and refused.done:
        logger.info("%s not run: %s; returning the recorded outcome", delivery, why)
        return refused.done
    # A beat may have sent this copy just after the run ended, and taken a library's lock for it.
    if refused.done and event is NotRun.ANSWERED:
        resend.free_send_lock(delivery)
    if refused.reason is RejectionReason.ELSEWHERE and fate.action is MessageAction.RESEND:
        logger.log(
            logging.INFO if delivery.header.passed_on else logging.WARNING,
            "%s was planned in another store than %s, and is sent on: "
            "set jobguard_endpoints to one store for all beats and workers",
            *(delivery, ", ".join(process.settings.endpoints)),
        )
    wait = partial(_wait_for_turn, process, delivery, refused.waiting, backlog)
    return resend.drop(delivery, fate, why, notify_beat=wait)


def _event(process: PoolProcess, delivery: Delivery, refused: Rejected) -> tuple[NotRun, str]:
    """Return which `NotRun` a rejection means, with a text for the log and the callers."""
    holder = refused.holder
    text = refused.text
    nominal = delivery.occurrence.nominal
    match refused.reason:
        case RejectionReason.DONE if refused.done is not None and refused.done.n == delivery.header.n:
            return _completed(delivery, refused.done)
        case RejectionReason.DONE | RejectionReason.SUPERSEDED:
            return NotRun.OVER, text
        case RejectionReason.RUNNING:
            is_copy = holder is not None and holder.task_id == delivery.request.id
            return NotRun.IN_USE if is_copy else NotRun.OVER, f"second delivery, {text}"
        case RejectionReason.CLAIMED:
            outcome = holder.outcome if isinstance(holder, Attempt) else ""
            return _BY_OUTCOME.get(outcome, NotRun.IN_USE), f"second delivery, {text}"
        case RejectionReason.ELSEWHERE:
            replaced_at = process.client.store_replaced_at
            stray = delivery.message.is_stray
            if is_of_former_store(nominal, replaced_at=replaced_at, began=refused.since, stray=stray):
                return NotRun.FORMER_STORE, "it was planned in the store that was here before"
    return _BY_REASON[refused.reason], text


def _report(process: PoolProcess, delivery: Delivery, refused: Rejected) -> None:
    """Record a rejected delivery for operators. The worker's main process writes the record to the store."""
    holder = (refused.holder or refused.done) if refused.token else None
    record = RejectedDelivery(
        job=delivery.header.job,
        nominal=delivery.occurrence.nominal,
        n=delivery.header.n,
        r=delivery.r,
        task_id=delivery.request.id,
        reason=refused.reason,
        text=refused.text,
        at=datetime.now(UTC),
        worker=delivery.request.hostname or "",
        host=HOST,
        pid=process.pid,
        token=int(refused.token),
        holder_host=holder.host if holder else "",
        holder_pid=holder.pid if holder else 0,
        holder_worker=holder.worker if holder else "",
    )
    process.directory.leave_rejected(encode(record))


def _completed(delivery: Delivery, done: Done) -> tuple[NotRun, str]:
    if done.verdict not in (Verdict.RAN, Verdict.FAILED):
        return NotRun.OVER, f"{done.verdict}: {done.reason}"
    why = f"this attempt {done.verdict} already"
    if _is_settled_soon(delivery, done):
        return NotRun.ANSWERED, why
    if done.verdict is Verdict.RAN and kept_result(done, delivery.header.result_key) is None:
        return NotRun.OVER, f"{why}, and its result was not kept"
    return NotRun.RESULT_MISSING, why


def _is_settled_soon(delivery: Delivery, done: Done) -> bool:
    """Wait until Celery has stored the result of a completed attempt. Returns False if it does not."""
    # A result can be missing only if a process died, and then this is a redelivery. Any other copy of the
    # message may arrive after the stored result has expired, and must not call the task's links again.
    if not delivery.message.is_redelivery:
        # There is one exception. A worker without jobguard may have run a copy, asked for this retry, and
        # overwritten the result.
        return delivery.r <= done.r or not awaits_retry(delivery.task, delivery.request)
    if not is_readable(delivery.task, delivery.request):
        return is_settled(delivery.task, delivery.request)
    # `finished` may be by another host's clock, and so in our future.
    ago = max((datetime.now(UTC) - done.finished).total_seconds(), 0.0)
    until = time.monotonic() + _SETTLES_S - ago
    pause = _PAUSE_FIRST_S
    # The process that ran the body first calls the task's links, and then stores the result. If we did not
    # wait, we might call the links a second time.
    while not is_settled(delivery.task, delivery.request):
        if time.monotonic() >= until:
            return False
        time.sleep(pause)
        pause = min(2 * pause, _PAUSE_MAX_S)
    return True


def _backlog_to_join(process: PoolProcess, refused: Rejected) -> Backlog | None:
    """Return the job's backlog if the run in the way belongs to one, so that this run is not skipped."""
    assert refused.waiting is not None, "only an open run overlaps"
    step = backlog_of(process.keys, refused.waiting.record.job)
    try:
        backlog = step.read(process.client.txn(success=step.success))
    except JobguardError:
        return None
    admitted = backlog.admit(refused.waiting.record, process.client.store_time())
    return backlog if admitted and admitted.takes_turns else None


def _running_instead(process: PoolProcess, refused: Rejected) -> tuple[str, str] | None:
    """Describe the run that keeps this one from starting: in a few words, and in full.

    Returns None if that run has ended since, or may be dead. This run then waits until the beat knows.
    """
    other = refused.other
    claim = refused.holder
    assert other is not None, "it overlaps with something"
    assert claim is not None, "which has begun"
    running = f"running on {claim.holder}"
    try:
        state = state_of(process.client.txn(success=reads(process.keys, other, claim.n, claim.r)))
        if not state.open or state.phase is Phase.LAPSED:
            return None
        # The other run waits for a rerun, a retry or its subtasks, and still counts as running.
        if not state.active:
            how = "waiting for the subtasks of" if state.open.record.waiting else "to run again, last on"
            return f"{how} {claim.holder}", claims.overlap_text(other, claim, how)
        lease = process.client.time_to_live(state.active.lease)
    except JobguardError:
        return running, refused.text
    return running, refused.text + (
        f", renewed {lease.grantedTTL - lease.TTL} s ago" if lease.TTL >= 0 else ""
    )


# The cache makes this log only once for each job.
@cache
def _log_first_skip(job: str) -> None:
    logger.warning(
        "jobguard: a run of %s is skipped, because the one before has not ended. Celery's own beat would "
        "start both; here the policy `overlap` decides",
        job,
    )


def _wait_for_turn(
    process: PoolProcess, delivery: Delivery, opened: Seen[Open] | None, backlog: Backlog | None
) -> None:
    """Leave a run to the leading beat, which publishes it again when it may start."""
    until = time.monotonic() + process.settings.timeout
    while opened is not None and (opened.record.n, opened.record.r) == (delivery.header.n, delivery.r):
        # If the beat has sent another copy since, that one may still be in the queue. Without this check,
        # copies would pile up there.
        if opened.record.published > delivery.header.published + 1:
            return
        expires = maybe_iso8601(getattr(delivery.request, "expires", None))
        joined = backlog.admit(opened.record, process.client.store_time(), expires) if backlog else None
        opened = process.send_briefly(delivery.nonce, claims.wait(process.keys, opened, joined), until)


def _skip_if_in_the_way(process: PoolProcess, delivery: Delivery, refused: Rejected) -> None:
    header = delivery.header
    blocked_by = refused.other and refused.other.nominal
    skipped = delivery.done_without_claim(Verdict.SKIPPED, "", pid=process.pid, blocked_by=blocked_by)
    # This may take seconds, which is why the verdict above is dated first.
    if not (other := _running_instead(process, refused)):
        return
    _log_first_skip(header.job)
    detail, reason = other
    done = replace(skipped, reason=reason, ground=Ground.IN_THE_WAY, detail=detail)
    at = claims.retry_to_settle(refused.waiting, header.n, delivery.r)
    step = claims.settle(process.keys, delivery.occurrence, header.n, at, done, identity=header.identity)
    process.send_briefly(delivery.nonce, step, time.monotonic() + process.settings.timeout)
    resend.drop(delivery, delivery.fate(NotRun.OVER), f"skipped: {reason}")
