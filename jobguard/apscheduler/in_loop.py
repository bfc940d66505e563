"""Run a job's coroutine in the scheduler's event loop, while the job's thread keeps its run."""

import asyncio
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from jobguard.errors import JobguardError

_LOOK_S = 0.05


class Interrupted(JobguardError):
    """This process has given up a run, for example at shutdown. A standby process runs it again."""


def run_in_loop(
    coroutine: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop | None, stopping: threading.Event
) -> Any:
    """Return the coroutine's result. Once `stopping` is set, cancel it and raise Interrupted.

    It waits until the coroutine has ended or cannot continue, so no successor overlaps with its cleanup.
    """
    if loop is None:
        coroutine.close()
        raise TypeError("the job is a coroutine, which needs an AsyncIOScheduler")
    tasks: list[asyncio.Task[Any]] = []
    ended, cancelled = threading.Event(), False

    def begin() -> None:
        tasks.append(loop.create_task(coroutine))
        tasks[0].add_done_callback(lambda _: ended.set())

    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(begin)
        while not ended.wait(_LOOK_S) and not loop.is_closed():
            if stopping.is_set() and not cancelled:
                loop.call_soon_threadsafe(lambda: tasks[0].cancel())
                cancelled = True
            elif cancelled and not loop.is_running():
                break
    if not tasks:
        coroutine.close()
    if not tasks or not tasks[0].done() or tasks[0].cancelled():
        raise Interrupted("it was cancelled, and is left to a standby process")
    return tasks[0].result()
