"""Run a body without a claim, because the store is away and the job's `no_quorum` policy is `run-unguarded`.

Such a run has no fencing token, so a system that checks tokens rejects its writes. If the message is
delivered twice, the body may run twice. Once the store answers again, the main process records the outcome.
"""

import secrets
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from celery.exceptions import Ignore, Reject
from celery.utils.log import get_logger

from jobguard.celery import current
from jobguard.celery.task import resend
from jobguard.celery.task.call_limit import REPLACED, RETRIED
from jobguard.celery.task.delivered_message import Delivery
from jobguard.celery.task.message_fate import Event
from jobguard.celery.task.pool_process import PoolProcess
from jobguard.celery.task.stopping import GREEN_LIMIT
from jobguard.celery.task.worker_directory import Activity
from jobguard.runs import claims
from jobguard.runs.masking import error_text, kept_text
from jobguard.runs.records.run import Verdict

logger = get_logger(__name__)

REASON = "unguarded, as the store was away"


def run(process: PoolProcess, delivery: Delivery, store_error: str, body: Callable[[], Any]) -> Any:
    logger.warning("%s runs unguarded: %s", delivery, store_error)
    started = datetime.now(UTC)
    # If the process dies now, the main process knows that the body had begun.
    process.report(Activity.UNSTOPPABLE, delivery.nonce, 0)

    def leave_verdict(verdict: Verdict, error: str = "") -> None:
        if hasattr(delivery.request, RETRIED):  # the run goes on, however the body has ended
            return
        with process.recording():
            done = delivery.done_without_claim(
                verdict, f"{REASON}: {store_error}", started=started, error=error
            )
            header, occurrence = delivery.header, delivery.occurrence
            step = claims.record_unguarded(
                process.keys, occurrence, header.n, delivery.r, done, identity=header.identity
            )
            # All runs of a batch have the same nonce.
            process.leave_unsent(f"{delivery.nonce}-unguarded-{secrets.token_hex(4)}", step)

    run = current.Run(
        job=delivery.header.job,
        nominal_time=delivery.occurrence.nominal,
        attempt=delivery.header.n,
        fencing_token=0,
        cluster_id=0,
        check_held=lambda: None,
    )
    try:
        with current.within(current.RUN, run):
            result = body()
    except Ignore:
        if not hasattr(delivery.request, REPLACED):
            leave_verdict(Verdict.RAN)
        raise
    except Reject as reject:
        if reject.requeue:
            resend.carry_out(delivery, delivery.fate(Event.HANDED_BACK))
        else:
            leave_verdict(Verdict.FAILED, kept_text(f"rejected: {reject.reason}"))
        raise
    except Exception as error:
        leave_verdict(Verdict.FAILED, error_text(error))
        raise
    except BaseException as error:
        if type(error).__name__ == GREEN_LIMIT:  # the main process records the hard limit of a pool process
            leave_verdict(Verdict.FAILED, error_text(error))
        raise
    leave_verdict(Verdict.RAN)
    return result
