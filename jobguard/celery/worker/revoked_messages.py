"""End a run that has no claim, because its message expired or was revoked."""

from functools import partial

from celery.worker.state import revoked

from jobguard.celery.protocols import Context, Task
from jobguard.celery.task.delivered_message import Delivery
from jobguard.celery.worker.shared import Shared
from jobguard.host.background import AGAIN_S
from jobguard.runs import claims
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.state import RunState, Standing
from jobguard.runs.transaction_parts import see


def on_revoked(
    shared: Shared,
    sender: Task,
    request: Context,
    terminated: bool = False,
    expired: bool = False,
    by_jobguard: bool = False,
    **_: object,
) -> None:
    """Receive Celery's signal. With `terminated`, a process had the message, and Celery has ended it."""
    delivery = Delivery.of(sender, request)
    # If the body has begun under a claim, the store does not let us end the run here. Celery also sets
    # `terminated` for messages that were not revoked. They are delivered again, so their runs stay open.
    if delivery is None or by_jobguard or (terminated and request.id not in revoked):
        return
    why = "its message expired" if expired else "its task was revoked"
    verdict, reason = Verdict.EXPIRED, f"{why} before a worker started it"
    if terminated and any(each.runs_without_store for each in shared.reports()):  # it may have begun
        verdict, reason = Verdict.FAILED, "terminated by a revoke"
    done = delivery.done_without_claim(verdict, reason, nonce=f"{request.id}-expired")
    shared.background.add(partial(_settle, shared, delivery, done))


def _settle(shared: Shared, delivery: Delivery, done: Done) -> float | None:
    keys, run, n, r = shared.keys, delivery.occurrence, done.n, done.r
    # If the store was unreachable, the attempt that asked for this retry may have yet to hand over the run.
    opened = see(shared.client.get(keys.open(run)), Open)
    waits = RunState(opened).standing(n, r) is Standing.EARLY
    # Celery marks an expired retry as revoked. The attempt that asked for it may store "RETRY" later.
    retry = opened.record if opened and r else None
    at = claims.retry_to_settle(opened, n, r)
    step = claims.settle(keys, run, n, at, done, identity=delivery.header.identity, unanswered=retry)
    return None if shared.send(step) or not waits else AGAIN_S
