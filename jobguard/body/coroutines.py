"""Find where the coroutine of a body waits. Its thread's stack shows only asyncio's event loop.

asyncio has no public way to find the loop of another thread. So this reads local variables and attributes of
asyncio itself. If a later Python renames one, the stack only ends sooner.
"""

from collections.abc import Iterator
from inspect import CO_COROUTINE
from itertools import islice
from types import FrameType
from typing import Any

# The functions that run a loop, each with its variable for the task. uvloop has a frame only for the first.
_RUNNERS = {("asyncio.runners", "run"): "task", ("asyncio.base_events", "run_until_complete"): "future"}
# Tasks may wait for each other in a circle.
_AWAITS_MAX = 60


def with_awaits(frames: list[FrameType]) -> list[FrameType]:
    """Return a thread's frames, the most recent last, with the awaiting coroutines in place of the loop."""
    for position, frame in reversed(list(enumerate(frames))):
        # A coroutine is running, perhaps in a blocking call, so the thread's own stack shows the place.
        if frame.f_code.co_flags & CO_COROUTINE:
            break
        name = _RUNNERS.get((frame.f_globals.get("__name__", ""), frame.f_code.co_name))
        if name and (awaits := list(islice(_awaits_of(frame.f_locals.get(name)), _AWAITS_MAX))):
            return [*frames[: position + 1], *awaits]
    return frames


def _awaits_of(future: Any) -> Iterator[FrameType]:
    """Yield the frames of a task, and then those of the first unfinished task that it waits for."""
    last = None
    coroutine: Any = future.get_coro() if hasattr(future, "get_coro") else None
    while frame := getattr(coroutine, "cr_frame", None):
        yield (last := frame)
        coroutine = coroutine.cr_await
    for awaited in _awaited(future, last):
        if (hasattr(awaited, "get_coro") or hasattr(awaited, "_children")) and not awaited.done():
            yield from _awaits_of(awaited)
            return


def _awaited(future: Any, last: FrameType | None) -> list[Any]:
    """Return what a task awaits directly or through `gather`, `wait_for`, `wait` or a TaskGroup."""
    futures = [getattr(future, "_fut_waiter", None), *getattr(future, "_children", ())]
    if last and last.f_globals.get("__name__") in ("asyncio.tasks", "asyncio.taskgroups"):
        names = last.f_locals
        futures += [names.get("fut"), *names.get("fs", ()), *getattr(names.get("self"), "_tasks", ())]
    return futures
