"""Claim an attempt of a scheduled run, before the task's body may start.

If there is no claim, message_fate.py decides what happens to the message.
"""

import logging
import math
import time
from dataclasses import dataclass
from typing import NoReturn

from celery.exceptions import SoftTimeLimitExceeded

from jobguard.celery.task.body_end import How, how_of
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import CannotClaim, Delivery, Dropped
from jobguard.celery.task.messages.message_fate import Callers, NotRun
from jobguard.celery.task.options.call_limit_option import OPTION
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import NOT_SPARED, Activity, Rival, Sparing, WorkerLease
from jobguard.celery.task.rejected import reject, reject_other_namespace
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.errors import LeaseNotFound, OutcomeUnknown, ServerError, Unavailable
from jobguard.etcd.probe import probe_store
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.policy import is_set
from jobguard.runs import checkpoints, claim_endings, claims
from jobguard.runs.claims import Claimed, Rejected, RejectionReason
from jobguard.runs.holds import HoldState
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.failover import JournalEntry
from jobguard.runs.records.run import Attempt, Checkpoint, Done, Open
from jobguard.runs.recovery import is_last
from jobguard.runs.restore import is_from_backup
from jobguard.runs.transaction_parts import Seen
from jobguard.system.clock import boottime

# A claim that is rejected for these reasons may succeed a moment later. CHILD means that the process's name
# has expired with the worker's lease, and by then the worker has a new lease.
_PASSING = (RejectionReason.PREDECESSOR, RejectionReason.CHILD)
_PAUSE_FIRST_S = 0.005
_PAUSE_MAX_S = 0.25
_ASK_MAX_S = 1.0
# After an outage, the main process has a new lease within this time.
_NEW_LEASE_S = 3.0


@dataclass(frozen=True, slots=True)
class Claim:
    """The right to run one attempt of a scheduled run. It ends with the worker's lease.

    `may_stop` is set if the job's policy `on_suspect` lets jobguard stop the body. `sent_at` is the
    `boottime` at which the claim was sent, and `checkpoint` is the one that it found. `entry` is None unless
    the worker keeps a journal of its claims.
    """

    attempt: Attempt
    token: int
    opened: Seen[Open]
    lease: WorkerLease
    stoppable: StoppableBody
    may_stop: bool
    sent_at: float
    checkpoint: KeyValue | None = None
    entry: JournalEntry | None = None


def claim(process: PoolProcess, delivery: Delivery) -> Claim | Done | RunWithoutStore:
    """Claim the attempt that a delivery asks for. Raises Ignore or Reject if its body must not run.

    If the attempt has completed before, but Celery has not stored its result, returns the run's verdict.
    """
    reject_other_namespace(process, delivery)
    # A worker with greenlets takes messages for seconds after SIGTERM, also of runs that it has handed over.
    if delivery.header.n > 1 and process.directory.is_shutting_down():
        resend.drop(
            delivery, delivery.fate(NotRun.CANNOT_CLAIM), "left to a worker that is not shutting down"
        )
    earlier_retry: Seen[Open] | None = None
    past_hold: HoldState | None = None
    claiming = delivery
    pause = _PAUSE_FIRST_S
    try:
        give_up_at = time.monotonic() + process.settings.claim_timeout
        while True:
            answer = _send_claim(process, claiming, give_up_at, earlier_retry, past_hold)
            if isinstance(answer, Claim | RunWithoutStore):
                return answer
            may_pass_hold = answer.hold is not None and not answer.hold.active(process.client.store_time())
            past_hold = answer.hold or past_hold
            if not (answer.reason in _PASSING or may_pass_hold) or time.monotonic() >= give_up_at:
                return reject(process, delivery, answer)
            if answer.reason is RejectionReason.CHILD:
                process.take_new_incarnation()
            if earlier_retry := answer.earlier_retry:
                # With `own_call`, the next claim tells the beats not to send this retry. The mark stays even
                # if that claim is taken back.
                claiming = delivery.with_header(own_call=True)
            time.sleep(pause)
            pause = min(2 * pause, _PAUSE_MAX_S)
    except SoftTimeLimitExceeded as limit:
        if resend.carry_out(claiming, claiming.fate(NotRun.SOFT_LIMIT)).callers is Callers.WAIT:
            # The next delivery gives the callers their result.
            raise Dropped("left unclaimed at its soft time limit") from limit
        raise
    except BaseException as error:
        # This is gevent's hard time limit. In the prefork pool, the main process handles that limit.
        if how_of(error) is How.TIMED_OUT:
            # Before 5.7, Celery never returns the message to the broker at gevent's limit.
            requeues = delivery.task.acks_late and getattr(delivery.task, "acks_on_timeout", None) is False
            resend.carry_out(claiming, claiming.fate(NotRun.HARD_LIMIT, celery_requeues=requeues))
        raise


def _send_claim(
    process: PoolProcess,
    delivery: Delivery,
    give_up_at: float,
    earlier_retry: Seen[Open] | None,
    past_hold: HoldState | None,
) -> Claim | Rejected | RunWithoutStore:
    while True:
        try:
            lease = process.lease_to_claim_on(_wait_until(process, delivery, process.lease(), give_up_at))
        except (Unavailable, ServerError) as error:
            return _without_store(process, delivery, error)
        spared_s = lease.spared_s if _may_spare(process, delivery, lease) else 0.0
        attempt = delivery.attempt(process.pid, process.incarnation, spared_s)
        # Report the nonce before the claim is sent. The worker's main process frees every claim whose nonce
        # no process reports.
        process.report(Activity.CLAIMING, attempt.nonce, lease.id)
        sent_at = boottime()
        step = claims.claim(
            process.keys,
            delivery.occurrence,
            attempt,
            lease=lease.id,
            overlap=delivery.header.overlap,
            earlier_retry=earlier_retry,
            identity=delivery.header.identity,
            past_hold=past_hold,
        )
        try:
            answer = process.send(step, _wait_until(process, delivery, lease, give_up_at))
        except LeaseNotFound as error:
            if time.monotonic() >= give_up_at:
                _leave_unclaimed(delivery, error)
            # The lease was revoked before it expired. Wait until the main process has a new one.
            time.sleep(_PAUSE_MAX_S)
            continue
        except (Unavailable, ServerError) as error:
            return _without_store(process, delivery, error)
        except BaseException as error:
            # The claim was sent, and its outcome is unknown: no answer came, or a soft time limit or the end
            # of the process struck before it.
            _take_back(process, delivery, attempt, lease.id)
            if isinstance(error, OutcomeUnknown):
                return _without_store(process, delivery, error)
            raise
        if isinstance(answer, Rejected):
            return answer
        entry = _enter_in_journal(process, delivery, attempt, answer, lease.id)
        checkpoint = checkpoints.of_run(answer.checkpoint, answer.open.create_revision)
        # A task with a `jobguard` option is spared only later, once it has its key.
        is_spared = spared_s and not _has_option(delivery)
        sparing = _sparing(process, answer.open.record, checkpoint) if is_spared else NOT_SPARED
        body = StoppableBody(attempt.nonce, sparing=sparing, may_be_spared=spared_s > 0)
        may_stop = process.policy(delivery.header.job).on_suspect == "stop"
        # The lease is ending, so the attempt would be lost as soon as it began.
        if not process.may_start_on(lease, may_stop=may_stop):
            _take_back(process, delivery, attempt, lease.id, entry)
            _leave_unclaimed(delivery, Unavailable("the worker's lease ended while it waited for the store"))
        return Claim(
            attempt, int(answer.token), answer.open, lease, body, may_stop, sent_at, answer.checkpoint, entry
        )


def _enter_in_journal(
    process: PoolProcess, delivery: Delivery, attempt: Attempt, claimed: Claimed, lease: int
) -> JournalEntry | None:
    """Note a claim in the worker's journal. Raises Ignore if the run is of a former cluster.

    Another worker may have started that run, and has yet to replay its claim. The leading beat will decide.
    """
    if process.journal is None:
        return None
    run = claimed.open.record
    cluster = cluster_name(process.client.cluster_id())
    if is_from_backup(run, cluster):
        step = claim_endings.give_back(
            process.keys, run.occurrence, attempt=attempt, lease=lease, delete_child=False
        )
        process.send_briefly(attempt.nonce, step, time.monotonic() + _ASK_MAX_S)
        _leave_unclaimed(delivery, Unavailable("the database has lost writes, so the run may have started"))
    entry = JournalEntry(cluster=cluster, token=int(claimed.token), run=run, attempt=attempt)
    process.journal.note(entry)
    return entry


def _has_option(delivery: Delivery) -> bool:
    return getattr(delivery.task, OPTION, None) is not None


def _may_spare(process: PoolProcess, delivery: Delivery, lease: WorkerLease) -> bool:
    """Whether the body may outlive its lease: see worker/leases/spared_time.py."""
    job = delivery.header.job
    must_stop = process.policy(job).on_suspect == "stop" and is_set(process.settings.jobs, job, "on_suspect")
    # The key of a `jobguard` option, such as `lock`, outlives the lease only on a lock lease.
    return delivery.header.asks and not must_stop and (lease.lock_lease != 0 or not _has_option(delivery))


def _sparing(process: PoolProcess, run: Open, checkpoint: Checkpoint | None) -> Sparing:
    """Say which other start this body could overlap, if it kept running after its lease has expired.

    That is a rerun if the run may have one, and otherwise the job's next run.
    """
    if not is_last(run, checkpoint):
        return Sparing(Rival.RERUN)
    # The next run does not wait for this one, so it is never a rival.
    if run.overlap == "allow":
        return Sparing(Rival.NEXT_RUN, math.inf)
    if not run.period_s:
        return Sparing(Rival.NEXT_RUN)
    now = boottime()
    age = process.client.store_time() - run.nominal
    return Sparing(Rival.NEXT_RUN, now - age.total_seconds() + run.period_s)


def _wait_until(process: PoolProcess, delivery: Delivery, lease: WorkerLease, give_up_at: float) -> float:
    """Return until when to wait for the store. The time for which the worker has already waited counts.

    Otherwise each message would hold up this process, and all tasks behind it, for the whole claim timeout.
    """
    left_s = lease.answer_due_at + process.settings.claim_timeout - boottime()
    if delivery.header.without_store and not delivery.r and _may_run_without_store(process, delivery):
        # The beat that sent this message could not reach the store either, so do not wait.
        left_s = 0.0
    # A beat has just sent this message, so the store may be back, and a new lease may be a moment away. Wait
    # for it, but seldom, because perhaps only this worker is cut off.
    elif left_s <= 0 and not (lease.id or delivery.message.handed_on) and boottime() >= process.may_wait_at:
        left_s = _NEW_LEASE_S
        process.may_wait_at = boottime() + 10 * _NEW_LEASE_S
    # While the lease lives, a claim is worth a try. Perhaps only the main process hangs.
    return min(give_up_at, time.monotonic() + max(left_s, _ASK_MAX_S if lease.may_start() else 0.0))


def _take_back(
    process: PoolProcess, delivery: Delivery, attempt: Attempt, lease: int, entry: JournalEntry | None = None
) -> None:
    """Have the worker's main process undo a claim that was answered too late, or not at all."""
    # The claim may still be on its way to the store. `delete_child` also deletes this process's name there,
    # so a claim that arrives later is rejected.
    step = claim_endings.give_back(
        process.keys, delivery.occurrence, attempt=attempt, lease=lease, delete_child=True
    )
    if entry:
        process.note_ending(entry, step, is_given_back=True)
    process.leave_unsent(attempt.nonce, step)
    process.take_new_incarnation()


def _without_store(process: PoolProcess, delivery: Delivery, error: Exception) -> RunWithoutStore:
    """Raise Ignore, unless the job's `no_quorum` policy lets the body run without a claim."""
    # If the store answers now, perhaps only this process had been suspended, and the store was never down.
    if (
        not _may_run_without_store(process, delivery)
        or isinstance(error, ServerError)
        or _store_answers(process)
    ):
        _leave_unclaimed(delivery, error)
    return RunWithoutStore(
        process, delivery.as_own_call() if delivery.header.own_call else delivery, str(error)
    )


def _may_run_without_store(process: PoolProcess, delivery: Delivery) -> bool:
    # A task with a `jobguard` option, such as `lock`, needs the store, because its lock is kept there.
    return process.policy(delivery.header.job).no_quorum != "skip" and not _has_option(delivery)


def _store_answers(process: PoolProcess) -> bool:
    timeout_s = min(process.settings.claim_timeout / 2, _ASK_MAX_S)
    try:
        probe_store(process.client, timeout_s)
    except Unavailable:
        return False
    # The store has answered, although it does not let us read the key.
    except ServerError:
        pass
    return True


def _leave_unclaimed(delivery: Delivery, error: Exception) -> NoReturn:
    """Raise Ignore and leave the run open. Its message is published again, from here or else by a beat."""
    why = f"left unclaimed, to be published again: {error}"
    level = logging.INFO if delivery.message.handed_on else logging.WARNING
    resend.drop(delivery, delivery.fate(NotRun.CANNOT_CLAIM), why, level=level, error=CannotClaim(why, error))
