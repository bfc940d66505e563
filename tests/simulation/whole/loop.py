"""The event loop of one simulated process, in virtual time.

It runs one callback whenever the world says so, and never blocks. Work that is meant for a thread is done on
the loop, a little later.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from itertools import count
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.simulation.whole.world import World

THREAD_S = 0.002  # the longest that work on a thread takes


class Task(asyncio.Task[Any]):
    """A task whose hash is its number, so that sets of tasks have the same order in every run."""

    def __init__(self, coro: Any, *, number: int, **how: Any) -> None:
        self._number = number
        super().__init__(coro, **how)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def _outside_the_current_task() -> Iterator[None]:
    """Let another loop run its tasks. A thread has only one current task for all loops."""
    loop = asyncio._get_running_loop()
    if loop is None or (task := asyncio.current_task(loop)) is None:
        yield
        return
    asyncio._leave_task(loop, task)
    try:
        yield
    finally:
        asyncio._enter_task(loop, task)


class Loop(asyncio.AbstractEventLoop):
    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = Random(world.random.random())  # its own, so that a dead process changes no other
        self.free_at = 0.0  # until then its process is busy or paused
        self.dead = False
        self.surprises: list[dict[str, Any]] = []
        self._events: list[tuple[float, int, asyncio.Handle]] = []
        self._numbers = count()
        self._ahead = 0.0  # of the world's time, once its process is dead

    # -- The world's side

    @property
    def next_at(self) -> float:
        """The world's time at which this loop has something to do."""
        while self._events and self._events[0][2].cancelled():
            heapq.heappop(self._events)
        return max(self._events[0][0] - self._ahead, self.free_at) if self._events else inf

    def run_next(self) -> None:
        _, _, handle = heapq.heappop(self._events)
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            handle._run()
        finally:
            asyncio._set_running_loop(before)

    def run_dead(self, last: asyncio.Task[None]) -> None:
        """Run until `last` is done, although the process is dead. No other process notices anything of it."""
        self.dead = True
        with _outside_the_current_task():
            while not last.done():
                self._ahead += max(self.next_at - self.world.now, 0.0)
                self.run_next()

    # -- asyncio's side

    def time(self) -> float:
        return self.world.now + self._ahead

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self._push(self.time(), asyncio.Handle(callback, args, self, context))

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._push(when, timer)
        return timer

    def _push(self, when: float, handle: asyncio.Handle) -> asyncio.Handle:
        heapq.heappush(self._events, (when, next(self._numbers), handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, because `next_at` skips cancelled timers."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **how: Any) -> asyncio.Task[Any]:
        return Task(coro, number=next(self._numbers), loop=self, **how)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                if not future.done():
                    future.set_exception(error)
            else:
                if not future.done():
                    future.set_result(result)

        self.call_later(self.random.uniform(0, THREAD_S), work)
        return future

    async def create_connection(self, factory: Any, host: Any = None, *_: Any, **__: Any) -> Any:
        return await self.world.network.connect(self, factory, host)

    async def create_server(self, factory: Any, *_: Any, **__: Any) -> Any:
        return self.world.network.listen(self, factory)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.dead:
            self.surprises.append(context)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False
