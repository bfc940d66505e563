"""Find the Celery request of a task that the library celery-aio-pool runs.

That pool traces a task in one thread and calls its body in another, where the task's stack of requests is
empty. So we take the request from the task object, where the pool leaves it. That is safe, because the pool
runs one delivery at a time.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from jobguard.celery import compat
from jobguard.celery.protocols import Context, Task
from jobguard.celery.task import notes

LIBRARY = "celery_aio_pool"


def request_left_by_pool(task: Task) -> Context | None:
    """Return the request of the message that celery-aio-pool is about to run, or None for a direct call."""
    left = compat.default_request(task)
    if left is None or left.called_directly or _delivery_noted(left) is left.delivery_info:
        return None
    return left


def _delivery_noted(request: Context) -> object:
    found = notes.noted(request)
    return found and found.aio_delivery


def call_with_request(task: Task, request: Context, call: Callable[[], Any]) -> Any:
    # One object serves all deliveries of a task, so it still has our notes on the last one.
    setattr(request, notes.NAME, notes.Notes(aio_delivery=request.delivery_info))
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
        return sys.modules[LIBRARY].AsyncIOPool.run_in_pool(result)

    return wait
