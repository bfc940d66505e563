"""Guard the tasks of libraries that call a body in their own way: celery-batches and celery-aio-pool.

With celery-batches, the body gets a list of requests, so several scheduled runs may share one call. Each run
is claimed before the call, and its outcome is recorded after it. A request whose run cannot be claimed is
taken out of the list.

celery-aio-pool traces a task in one thread and calls its body in another, where the task's stack of requests
is empty. So we take the request from the task object, where the pool leaves it. That is safe, because the
pool runs one delivery at a time.
"""

import dataclasses
import inspect
import secrets
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from celery.app.task import Context as CeleryContext
from celery.exceptions import Ignore, Reject
from celery.utils.log import get_logger

from jobguard.celery import compat
from jobguard.celery.compat import Context, Task
from jobguard.celery.task import body_end
from jobguard.celery.task.body_end import BodyEnd
from jobguard.celery.task.claiming import Claim, claim
from jobguard.celery.task.guard import ClaimedRun, claim_tokens
from jobguard.celery.task.messages import delivery
from jobguard.celery.task.messages.delivery import Delivery, noted, notes_of
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.errors import LockLost
from jobguard.runs.records.header import HEADER

logger = get_logger(__name__)

AIO_POOL = "celery_aio_pool"

BatchedRun = ClaimedRun | RunWithoutStore


# --- celery-batches ---


def takes_batches(cls: type) -> bool:
    return any(base.__module__ == "celery_batches" for base in cls.__mro__)


def run_batch(task: Task, previous: Callable[..., Any], /, requests: Any, *args: Any, **kwargs: Any) -> Any:
    def body(accepted: Any) -> Any:
        return previous(task, accepted, *args, **kwargs)

    # In a plain call `requests` may be anything.
    if not isinstance(requests, list) or not any(map(_is_ours, requests)):
        return body(requests)
    # All claims of a batch have the same nonce, because a process can report only one nonce at a time to the
    # worker's main process.
    process = task._jobguard_guard.own_process()
    nonce = secrets.token_hex(16)
    process.mark_guarded(task.name)
    # All runs of the batch share this, because they have one body. The dicts below are by position in
    # `requests`, and `gone` has the reason why each of its claims is gone.
    stoppable = StoppableBody(nonce)
    runs: dict[int, BatchedRun | None] = {}
    gone: dict[int, tuple[ClaimedRun, str]] = {}
    seen = set()
    try:
        for at, request in enumerate(requests):
            if _is_ours(request):
                notes_of(request).passed = True
                # A second copy in the same batch has the same nonce. The store would accept its claim as the
                # first one sent again, so it is left out here.
                name = request.id, request.request_dict.get("retries")
                runs[at] = None if name in seen else _claim_run(process, task, request, stoppable, at)
                seen.add(name)
        claimed = {at: run for at, run in runs.items() if isinstance(run, ClaimedRun)}
        # This process may have been frozen since its claims.
        tokens = claim_tokens(process, [run.claim for run in claimed.values()], process.keys.prefix("active"))
        gone = {at: (run, why) for at, run in claimed.items() if (why := run.why_gone(tokens))}
        runs |= dict.fromkeys(gone)
        accepted = [request for position, request in enumerate(requests) if runs.get(position, True)]
        started = [run for run in runs.values() if run]
        call = partial(_call_batch, body, accepted)
        # The body is called under the first run's claim.
        if started:
            failing = partial(body_end.failing_at_exit, call, in_pool_process=process.report_file is not None)
            guarded = partial(started[0].call, failing)
            return body_end.run(process, guarded, partial(_record_all, started))
        return call() if accepted else None
    finally:
        # These are abandoned only after the body, because each may have to wait for the store.
        for run, reason in gone.values():
            run.abandon(reason)
        process.report_end(nonce)


def _is_ours(request: Any) -> bool:
    return (getattr(request, "request_dict", None) or {}).get(HEADER) is not None and not noted(request)


def _claim_run(
    process: PoolProcess, task: Task, request: Any, stoppable: StoppableBody, at: int
) -> BatchedRun | None:
    context = CeleryContext(request.request_dict, args=request.args, kwargs=request.kwargs)
    try:
        delivery = Delivery.read(task, context, getattr(context, HEADER))
        # Runs of one job in one batch do not overlap, because one body takes them all.
        delivery = dataclasses.replace(delivery.with_header(overlap="allow"), nonce=stoppable.nonce)
        claimed = claim(process, delivery)
        if isinstance(claimed, Claim):
            claimed = dataclasses.replace(claimed, stoppable=stoppable)
            run = ClaimedRun.start(process, claimed, delivery, f"{stoppable.nonce}-{at}")
            return dataclasses.replace(run, in_batch=True)
    except Ignore, Reject:
        return None
    # A recorded result is not returned, because a batch has no result for a single message.
    return claimed if isinstance(claimed, RunWithoutStore) else None


def _call_batch(body: Callable[[Any], Any], requests: list[Any]) -> Any:
    try:
        return body(requests)
    except Reject as reject:
        # celery-batches takes Reject for an error, and acknowledges all messages. So none is delivered again.
        raise RuntimeError(f"a batch cannot be rejected: {reject.reason}") from reject


def _record_all(runs: Sequence[BatchedRun], end: BodyEnd) -> None:
    for run in runs:
        try:
            run.record(end)
        except LockLost as lost:
            logger.warning("a run of a batch does not count: %s", lost)
    if end.how is body_end.How.STOPPED:
        raise LockLost(f"the batch was stopped, because {end.value}")


# --- celery-aio-pool ---


def request_left_by_pool(task: Task) -> Context | None:
    """Return the request of the message that celery-aio-pool is about to run, or None for a direct call."""
    left = compat.default_request(task)
    if left is None or left.called_directly or _delivery_noted(left) is left.delivery_info:
        return None
    return left


def _delivery_noted(request: Context) -> object:
    notes = noted(request)
    return notes and notes.aio_delivery


def call_with_request(task: Task, request: Context, call: Callable[[], Any]) -> Any:
    # One object serves all deliveries of a task, so it still has our notes on the last one.
    setattr(request, delivery.NAME, delivery.Notes(aio_delivery=request.delivery_info))
    task.request_stack.push(request)
    try:
        return call()
    finally:
        task.request_stack.pop()


def awaiting_coroutines(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a task's `__call__` so that it returns the result of a coroutine, not the coroutine."""

    def wait(self: Task, *args: Any, **kwargs: Any) -> Any:
        result = call(self, *args, **kwargs)
        if not inspect.isawaitable(result) or _delivery_noted(self.request_stack.top) is None:
            return result
        # Wait here for the coroutine, because jobguard's claim on the run must last until it has ended.
        return sys.modules[AIO_POOL].AsyncIOPool.run_in_pool(result)

    return wait
