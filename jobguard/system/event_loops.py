"""Run a program's `async def` callback on its event loop, although one of our threads calls it.

asyncio is imported late, so that programs without it start faster.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from jobguard.system.forks import this_process

if TYPE_CHECKING:
    import asyncio

log = logging.getLogger("jobguard.client")

Ended = Callable[[BaseException | None], None]
"""Is called when a callback has ended, with its error if it has raised one."""

# A loop keeps only weak references to its tasks.
_tasks: set[asyncio.Task[Exception | None]] = set()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller, if any."""
    get_running_loop = getattr(sys.modules.get("asyncio"), "get_running_loop", lambda: None)
    try:
        return get_running_loop()
    except RuntimeError:
        return None


class AwaitedCallback:
    """Calls a function. If that returns a coroutine, it runs on the loop on which this object was made.

    The calling thread does not wait for that loop, because the loop may be waiting for the thread. If there
    was no loop, or it is closed or belongs to a parent process, the thread runs the coroutine on a new loop.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._loop = running_loop()
        self._pid = this_process()
        self._latest: asyncio.Task[Exception | None] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return AwaitedCallback, (self._function,)

    def __call__(self, *args: object, ended: Ended = lambda _: None) -> None:
        try:
            body = self._function(*args)
            if not inspect.iscoroutine(body):
                error = None
            elif self._hand_to_loop(body, ended):
                return
            else:
                import asyncio

                error = asyncio.run(_run_after(None, body))
        except BaseException as raised:
            ended(raised)
            raise
        ended(error)

    def _hand_to_loop(self, body: Coroutine[Any, Any, object], ended: Ended) -> bool:
        if self._loop is not None and self._pid == this_process():
            # A closed loop raises this error.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._start, self._loop, body, ended)
                return True
        return False

    def _start(
        self, loop: asyncio.AbstractEventLoop, body: Coroutine[Any, Any, object], ended: Ended
    ) -> None:
        self._latest = task = loop.create_task(_run_after(self._latest, body))
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        # At the loop's shutdown, the task may be cancelled before the body has begun.
        task.add_done_callback(lambda _: body.close())
        task.add_done_callback(lambda _: ended(_error_of(task)))


def _error_of(task: asyncio.Task[Exception | None]) -> BaseException | None:
    import asyncio

    return asyncio.CancelledError() if task.cancelled() else task.exception() or task.result()


async def _run_after(
    previous: asyncio.Task[Exception | None] | None, body: Coroutine[Any, Any, object]
) -> Exception | None:
    """Keep the calls in order, so that a slow one never applies an old value after a newer one."""
    import asyncio

    if previous is not None:
        await asyncio.wait([previous])
    try:
        await body
    except Exception as error:
        log.exception("an async callback failed")
        return error
    return None
