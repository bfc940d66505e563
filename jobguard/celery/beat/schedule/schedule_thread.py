"""Ask a project's own schedule class in a thread, so that a class that hangs stops only its own jobs.

Such a class may read a database or call a service. Each class has one thread, which ends when no more
questions come, and closes its connections then.
"""

import contextvars
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import cache, partial
from queue import Empty, SimpleQueue
from threading import Lock, Thread
from typing import Any

from jobguard.celery.scheduler_tables import close_django_connections

IS_DUE_MAX_S = 10.0
_IDLE_S = 0.1


def settle[T](future: Future[T], function: Callable[[], T]) -> None:
    """Call `function` for the thread that waits for `future`, unless that has cancelled it."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001 - the waiting thread gets it
            future.set_exception(error)


class ScheduleThread:
    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._lock = Lock()
        self._is_serving = False
        self._overdue: Future[Any] | None = None

    def call[T](self, function: Callable[[], T]) -> T:
        """Return what `function` returns. Raises TimeoutError if it hangs, or an earlier call still does."""
        if self._overdue is None or self._overdue.done():
            future: Future[T] = Future()
            self._submit(partial(contextvars.copy_context().run, settle, future, function))
            if wait([future], IS_DUE_MAX_S).done:
                return future.result()
            self._overdue = future
        raise TimeoutError(f"{self._name}.is_due has not returned within {IS_DUE_MAX_S:g} s")

    def _submit(self, call: Callable[[], None]) -> None:
        with self._lock:
            self._calls.put(call)
            if not self._is_serving:
                self._is_serving = True
                Thread(target=self._serve, name="jobguard-schedule", daemon=True).start()

    def _serve(self) -> None:
        is_serving = True
        while is_serving:
            with suppress(Empty):
                self._calls.get(timeout=_IDLE_S)()
                continue
            with self._lock:
                is_serving = self._is_serving = not self._calls.empty()
        close_django_connections()


@cache
def thread_of(class_name: str) -> ScheduleThread:
    return ScheduleThread(class_name)
