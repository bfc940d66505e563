"""Decide what happens to a delivery whose claim was rejected, and to the Celery result that callers wait for.

Celery acknowledges the message when we raise `Ignore`, and stores no result. What we do before that depends
on whether another delivery will give this task id a result:

    another delivery runs it, or will      only Ignore: the result belongs to that delivery
    this attempt has completed             only Ignore, if Celery has stored its result; otherwise return
                                           the result from our store, so that links and chains go on
    no delivery will give it a result      mark the task as revoked, so that callers do not wait for ever
      (skipped, late, lost, superseded)
    another store's beat planned the run   send the message on, for a worker that uses that store
    no beat has planned the run yet        send the message on, if it was sent without the store
    it is of another namespace             only Ignore, because that namespace's beat sends it again; but send
                                           it on if perhaps no beat will
"""

import logging
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NoReturn

from celery.exceptions import Ignore, Reject
from celery.utils.log import get_logger

from jobguard.celery.task import resend
from jobguard.celery.task.delivered_message import Delivery
from jobguard.celery.task.pool_process import HOST, PoolProcess
from jobguard.celery.task.saved_results import (
    awaits_retry,
    decode_result,
    is_readable,
    is_settled,
    store_revoked,
)
from jobguard.errors import JobguardError, OutcomeUnknown, ServerError, Unavailable
from jobguard.etcd.txn import get_op
from jobguard.runs import claims
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Attempt, Done, Open, Outcome, Verdict
from jobguard.runs.records.worker import RejectedDelivery
from jobguard.runs.restore import is_of_former_store
from jobguard.runs.transaction_parts import Seen, first

logger = get_logger(__name__)

_SETTLES_S = 3.0
"""How long after our verdict Celery may take to store the result, if the process lives."""
_PAUSE_FIRST_S = 0.005
_PAUSE_MAX_S = 0.25
_PASSED_ON_MAX = 3000  # about a day, at one in half a minute
_PASSED_ON_S = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0, resend.LATER_S)  # the pause before each time
_PASSED_ON_OLDER = 10  # two minutes
_NOTHING_FOLLOWS = (Outcome.LOST, Outcome.RELEASED)  # after RETRY the same task id comes again


class RunFailed(JobguardError):
    """The recorded error of an attempt that failed, but whose process died before Celery stored the error."""


@dataclass(frozen=True, slots=True)
class Recorded:
    """The recorded outcome of a completed attempt whose result Celery has not stored."""

    done: Done

    def give(self) -> Any:
        if self.done.verdict is Verdict.FAILED:
            raise RunFailed(self.done.error)
        return decode_result(self.done.result)


def reject_other_namespace(process: PoolProcess, delivery: Delivery) -> None:
    theirs, ours = delivery.header.ns, process.settings.namespace
    if theirs == ours:
        return
    text = (
        f"it is of namespace {theirs!r}, and this worker serves {ours!r}: "
        "set jobguard_namespace to the same for both, or let them use queues of their own"
    )
    logger.error("%s[%s] not run: %s", delivery.task.name, delivery.request.id, text)
    _report(process, delivery, Rejected(RejectionReason.NAMESPACE, text))
    reason = f"it belongs to jobguard namespace {theirs!r}"
    # A redelivery may have to give a recorded result. It goes round only briefly: its namespace may be gone.
    may_give_result = delivery.is_redelivery and delivery.header.passed_on < _PASSED_ON_OLDER
    if delivery.is_unknown_to_beats or may_give_result:
        _pass_on(delivery, reason)
    raise Ignore(reason)


def reject(process: PoolProcess, delivery: Delivery, refused: Rejected) -> Recorded:
    """Drop a delivery whose claim was rejected, by raising Ignore or Reject.

    If the attempt has completed, but Celery has not stored its result, this returns the recorded outcome
    instead.
    """
    done, holder, text, revoke = refused.done, refused.holder, refused.text, False
    header = delivery.header
    # If the message was sent without the store, another beat may have planned the run to wait for its turn.
    overlap = refused.waiting.record.overlap if refused.waiting else header.overlap
    skips = refused.reason is RejectionReason.OVERLAP and overlap == "skip"
    if not skips:  # a skipped run gets a verdict of its own, with the reason
        _report(process, delivery, refused)
    match refused.reason:
        case RejectionReason.DONE if done is not None and done.n == header.n:
            return _complete(delivery, done)
        case RejectionReason.OVERLAP if skips:
            text = _running_instead(process, refused)
            _log_first_skip(header.job)
            _skip(process, delivery, text, refused.waiting)
            text, revoke = f"skipped: {text}", True
        case RejectionReason.OVERLAP if not header.own_call:
            _wait_for_turn(process, delivery, refused.waiting)
        case RejectionReason.RUNNING:
            text, revoke = f"second delivery, {text}", holder is None or holder.task_id != delivery.request.id
        case RejectionReason.CLAIMED:
            ended = isinstance(holder, Attempt) and holder.outcome in _NOTHING_FOLLOWS
            text, revoke = f"second delivery, {text}", ended
        case RejectionReason.UNKNOWN if header.without_store and header.passed_on < _PASSED_ON_OLDER:
            logger.info("%s not run yet: it was sent without the store, and no beat has planned it", delivery)
            _pass_on(delivery, "no beat has planned it yet")
        case RejectionReason.SUPERSEDED | RejectionReason.DONE | RejectionReason.UNKNOWN:
            revoke = True
        case RejectionReason.CHILD:
            process.take_new_incarnation()
            resend.send_unclaimed(delivery)
            drop(delivery, text, revoke=False)
        case RejectionReason.ELSEWHERE:
            _send_on(process, delivery, refused.since)
    if not revoke and getattr(holder, "outcome", "") != Outcome.RETRY:
        # Also if the attempt is claimed, because that claim may be about to be taken back.
        resend.send_own_call(delivery)
    return drop(delivery, text, revoke=revoke)


def drop(delivery: Delivery, reason: str, *, revoke: bool) -> NoReturn:
    """Raise Ignore. With `revoke`, first mark the task as revoked, so that callers do not wait for ever."""
    logger.info("%s not run: %s", delivery, reason)
    if revoke:
        store_revoked(delivery.task, delivery.request, reason)
    raise Ignore(reason)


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
    process.directory.leave_rejected(delivery.nonce, encode(record))


def _send_on(process: PoolProcess, delivery: Delivery, namespace_began: datetime | None) -> NoReturn:
    """Publish a message again, because the beat that sent it uses another store than this worker.

    Workers of both stores consume this queue. So sooner or later a worker of the beat's store gets the
    message.
    """
    header, nominal = delivery.header, delivery.occurrence.nominal
    replaced_at, stray = process.client.store_replaced_at, header.passed_on >= _PASSED_ON_OLDER
    if is_of_former_store(nominal, replaced_at=replaced_at, began=namespace_began, stray=stray):
        # If its store comes back, its beat sends the run again.
        drop(delivery, "it was planned in the store that was here before", revoke=True)
    logger.log(
        logging.INFO if header.passed_on else logging.WARNING,
        "%s was planned in another store than %s, and is sent on: "
        "set jobguard_endpoints to one store for all beats and workers",
        *(delivery, ", ".join(process.settings.endpoints)),
    )
    _pass_on(delivery, "it was planned in another store")


def _pass_on(delivery: Delivery, reason: str) -> NoReturn:
    """Publish a message again that only a worker of another store or namespace can run."""
    passed_on = delivery.header.passed_on + 1
    # After a day, the beat that planned the run has ended it.
    if passed_on > _PASSED_ON_MAX:
        drop(delivery, f"{reason}, and no worker there took it", revoke=True)
    header = delivery.to_send_again().with_header(passed_on=passed_on).header
    pause = _PASSED_ON_S[min(passed_on, len(_PASSED_ON_S)) - 1]
    sent = resend.send(
        delivery.task, delivery.request, header, after_s=pause, patience_s=resend.BROKER_PATIENCE_S
    )
    if not sent and delivery.task.acks_late:
        raise Reject(reason, requeue=True)
    raise Ignore(f"{reason}, and sent on")


def _complete(delivery: Delivery, done: Done) -> Recorded:
    """Drop the delivery of a completed attempt. If Celery lacks the result, return the recorded outcome."""
    reason = f"this attempt {done.verdict} already"
    if done.verdict not in (Verdict.RAN, Verdict.FAILED):
        drop(delivery, f"{done.verdict}: {done.reason}", revoke=True)
    if _is_settled_soon(delivery, done):
        drop(delivery, reason, revoke=False)
    if done.verdict is Verdict.RAN and done.result is None:
        drop(delivery, f"{reason}, and its result was not kept", revoke=True)
    logger.info("%s not run: %s; giving the recorded outcome", delivery, reason)
    return Recorded(done)


def _is_settled_soon(delivery: Delivery, done: Done) -> bool:
    """Wait until Celery has stored the result of a completed attempt. Returns False if it does not."""
    # A result can be missing only if a process died, and then this is a redelivery. Any other copy of the
    # message may arrive after the stored result has expired, and must not call the task's links again.
    if not delivery.is_redelivery:
        # Unless a worker without jobguard has run a copy, asked for this retry, and overwritten the result.
        return delivery.r <= done.r or not awaits_retry(delivery.task, delivery.request)
    if not is_readable(delivery.task, delivery.request):
        return is_settled(delivery.task, delivery.request)
    ago = max((datetime.now(UTC) - done.finished).total_seconds(), 0.0)  # by another host's clock, perhaps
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


def _running_instead(process: PoolProcess, refused: Rejected) -> str:
    """Describe the run that keeps this one from starting, and when its worker last renewed its lease."""
    other, keys = refused.other, process.keys
    assert other is not None, "it overlaps with something"
    try:
        answer = process.client.txn(success=(get_op(keys.active(other)), get_op(keys.running(other))))
        claim, running = first(answer, 0), first(answer, 1)
        if running is None:  # it has ended since
            return refused.text
        if claim is None:  # lost, or between two tries: it counts as running
            return refused.text.replace(" is running on ", " is to run again, last on ")
        lease = process.client.time_to_live(claim.lease)
    except JobguardError:
        return refused.text
    return refused.text + (f", renewed {lease.grantedTTL - lease.TTL} s ago" if lease.TTL >= 0 else "")


_skipped: set[str] = set()
"""Jobs for which this process has logged that `overlap` skips runs."""


def _log_first_skip(job: str) -> None:
    if job not in _skipped:
        _skipped.add(job)
        logger.warning(
            "jobguard: a run of %s is skipped, because the one before has not ended. Celery's own beat would "
            "start both; here the policy `overlap` decides",
            job,
        )


def _wait_for_turn(process: PoolProcess, delivery: Delivery, opened: Seen[Open] | None) -> None:
    """Leave a run to the leading beat, which publishes it again when no other run of its job is going on."""
    until = time.monotonic() + process.settings.timeout
    # If the beat has sent another copy since, that one may still be in the queue. Without this check, copies
    # would pile up there.
    while opened is not None and _is_last_message(delivery, opened.record):
        step = claims.wait(process.keys, opened)
        try:
            opened = process.send(step, until)
        except (Unavailable, OutcomeUnknown, ServerError):
            process.leave_unsent(delivery.nonce, step)
            return


def _is_last_message(delivery: Delivery, record: Open) -> bool:
    same = (record.n, record.r) == (delivery.header.n, delivery.r)
    return same and record.published <= delivery.header.published + 1


def _skip(process: PoolProcess, delivery: Delivery, reason: str, opened: Seen[Open] | None) -> None:
    done = delivery.done_without_claim(Verdict.SKIPPED, reason)
    header = delivery.header
    at = claims.retry_to_settle(opened, header.n, delivery.r)
    step = claims.settle(process.keys, delivery.occurrence, header.n, at, done, identity=header.identity)
    try:
        process.send(step, time.monotonic() + process.settings.timeout)
    except (Unavailable, OutcomeUnknown, ServerError):
        process.leave_unsent(delivery.nonce, step)
