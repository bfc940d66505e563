"""What locks, semaphores and elections share: `with`, `async with`, decorators and callbacks.

Each of them says only how a thread enters and leaves. For asyncio a thread of its own does the same.
"""

import inspect
import logging
import math
import numbers
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from functools import lru_cache, partial
from types import FrameType
from typing import Any, ClassVar, Self

from jobguard.errors import ConfigurationError
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.locking.decorators import in_async_block, in_block
from jobguard.locking.held_places import (
    HeldPlace,
    places_of_this_loop,
    waiting_on_this_loop,
    would_block_a_loop,
)
from jobguard.locking.lock_queue import Place
from jobguard.session import Callback, Session
from jobguard.system.event_loops import AwaitedCallback

log = logging.getLogger("jobguard.lock")


class Wait:
    """A wait for a turn, which another thread or a signal handler may cancel.

    The waiters of one lock first queue inside their process, at its `Gate` (gate.py):

    1. The gate completes `admitted` when this waiter may ask the store.
    2. The waiter asks, and calls `on_entry` with the store's error, or with None.
    3. After None, the gate sets `is_patient` on the waits behind it. Those then outlast an outage, unless
       they have a timeout.

    `place` is the latest one that this wait has taken in the store's queue.
    """

    def __init__(self, timeout: float | None = None, on_entry: Callable[[Any], None] | None = None) -> None:
        self.timeout = timeout
        self.on_entry = on_entry or (lambda _: None)
        self.deadline = math.inf if timeout is None else time.monotonic() + timeout
        self.cancelled = self.is_patient = False
        self.place: Place | None = None
        self.admitted: Future[Exception | None] = Future()
        if on_entry is None:
            self.admitted.set_result(None)
        self._stop: Callable[[], object] = lambda: None

    def left_s(self, at_most: float = math.inf) -> float | None:
        left = min(max(self.deadline - time.monotonic(), 0.0), at_most)
        return left if left < threading.TIMEOUT_MAX else None

    def stop_with(self, stop: Callable[[], object]) -> None:
        """Have `cancel` call `stop` from now on, which must make the waiting thread continue."""
        # `cancel` sets its flag and then reads `_stop`, while this does the opposite. So at least one of them
        # sees the other.
        self._stop = stop
        if self.cancelled:
            stop()

    def cancel(self) -> None:
        self.cancelled = True
        self._stop()


async def in_own_thread[R](
    work: Callable[[], R], wait: Wait | None = None, undo: Callable[[R], object] | None = None
) -> R:
    """Call `work` in a new thread, because asyncio's few threads might all wait for the holder of one lock.

    If the caller is cancelled, so is `wait`. CancelledError is raised only after `work` has ended, so that
    never continues behind the caller's back. If it has succeeded all the same, `undo` gets its result.
    """
    # The import is late, so that programs without asyncio start faster.
    import asyncio

    loop = asyncio.get_running_loop()
    ended: asyncio.Future[R | BaseException] = loop.create_future()

    def run() -> None:
        try:
            outcome: R | BaseException = work()
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            outcome = error
        # If the loop was closed, its task no longer waits.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(ended.set_result, outcome)

    threading.Thread(target=isolation.kept(run), name="jobguard-await", daemon=True).start()
    cancelled: asyncio.CancelledError | None = None
    while not ended.done():
        try:
            # Unlike a plain `await`, this leaves `ended` as it is if this task is cancelled.
            await asyncio.wait([ended])
        except asyncio.CancelledError as error:
            cancelled = error
            if wait:
                wait.cancel()
    if isinstance(outcome := ended.result(), BaseException):
        raise cancelled or outcome
    if cancelled and undo:
        await in_own_thread(partial(undo, outcome))
    if cancelled:
        raise cancelled
    return outcome


async def _wait_at_gate(wait: Wait) -> None:
    """Return when `wait` is admitted or has timed out."""
    import asyncio

    loop = asyncio.get_running_loop()
    admitted = loop.create_future()

    # `asyncio.wrap_future` would not wake the loop from a greenlet, which runs in the loop's own thread.
    def wake(_: object) -> None:
        # If the loop was closed, its task no longer waits.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(admitted.set_result, None)

    wait.admitted.add_done_callback(wake)
    await asyncio.wait([admitted], timeout=wait.left_s())


def refuse_generator(function: Callable[..., Any]) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function.__qualname__} is a generator: its body runs after the call has returned")


def check_arguments(what: str, name: object, ttl: object = 1, timeout: object = None) -> None:
    """Raise ConfigurationError if a lock, for example, cannot have this name, TTL or timeout."""
    if not name:
        raise ConfigurationError(f"{what} {name!r}: a name is needed")
    if not isinstance(name, str | bytes):
        raise ConfigurationError(f"{what} {name!r}: its name must be a string, not {type(name).__name__}")
    if isinstance(name, str) and any("\ud800" <= character <= "\udfff" for character in name):
        raise ConfigurationError(f"{what} {name!r}: its name must be valid UTF-8")
    for option, value in (("ttl", ttl), ("timeout", 0 if timeout is None else timeout)):
        if (
            not isinstance(value, numbers.Real)
            or math.isnan(value)
            or (option == "ttl" and math.isinf(value))
        ):
            raise ConfigurationError(f"{what} {name!r}: {option} must be a number of seconds, not {value!r}")


def warn_of_odd_timeout(timeout: float | None) -> None:
    """Warn of the arguments with which `threading.Lock.acquire` waits forever, and ours does not."""
    if timeout is True:
        _warn_once("a timeout of True waits for one second: the argument is not `blocking`")
    elif timeout is not None and timeout < 0:
        _warn_once("a negative timeout does not wait at all")


@lru_cache
def _warn_once(surprise: str) -> None:
    log.warning("In jobguard, %s. To wait until a lock is free, leave the timeout out", surprise)


class Block(ABC):
    """Something that is held during a `with` or `async with` block, or during a decorated function."""

    _ASYNC_CALL: ClassVar[str]
    _client: EtcdClient

    def __init__(self) -> None:
        self._on_suspect: list[Callback] = []
        self._on_lost: list[Callback] = []

    @property
    @abstractmethod
    def _title(self) -> str:
        """What messages call this object."""

    @property
    @abstractmethod
    def _queue(self) -> str:
        """The path below which the contenders have their keys."""

    @abstractmethod
    def _waits_behind(self, contenders: int) -> bool:
        """Whether a new block must wait if so many contenders are ahead of it."""

    @abstractmethod
    def _before_block(self) -> None:
        """Prepare a wait, or raise if the caller must not wait. This runs in the caller's own thread."""

    @abstractmethod
    def _new_wait(self, timeout: float | None = None) -> AbstractContextManager[Wait]:
        """Begin a wait, in the caller's own thread. None means the object's default timeout."""

    @abstractmethod
    def _enter(self, wait: Wait, frame: FrameType) -> HeldPlace:
        """Wait until this is held for the block that `frame` runs. Raises an exception if it is not."""

    @abstractmethod
    def _leave(self, failed: bool, frame: FrameType) -> None:
        """Give it up. `failed` says that the body of the block raised an exception."""

    @abstractmethod
    def _sessions(self) -> Iterable[Session]:
        """Return the sessions of what is held now."""

    def _hand_out(self, hold: HeldPlace) -> Self:
        """Give a block its hold, and return what its `as` gets."""
        hold.give_to_caller()
        return self

    def _abandon(self, place: Place | None) -> None:
        """Give up a place that an exception has left without an owner.

        A signal handler may raise between any two steps, as Celery's soft time limit does. The place's lease
        would then be renewed for as long as the process lives.
        """
        # The lease of a place that has left may already serve another lock.
        if place and place.is_in_queue:
            place.discard()

    def _must_wait(self) -> bool:
        """Ask the store whether a new block would have to wait."""
        keys = f"{self._queue}/"
        return self._waits_behind(self._client.range(keys, prefix_end(keys), count_only=True).count)

    def _refuse_to_freeze_loop(self, wait: Wait) -> None:
        """Raise RuntimeError if a plain call would wait forever for tasks that it keeps from running."""
        stops_loop = wait.left_s() is None and would_block_a_loop()
        if stops_loop and self._waits_behind(places_of_this_loop(self._client, self._queue)):
            raise RuntimeError(
                f"{self._title} is held or awaited by a task of this event loop, which this call would block "
                f"forever: write `async with` or `await {self._ASYNC_CALL}()`, or put the decorator directly "
                "above an `async def`"
            )

    async def _wait_in_thread[R](self, take: Callable[[], R], wait: Wait, undo: Callable[[R], object]) -> R:
        with waiting_on_this_loop(self._client, self._queue):
            # A task needs no thread while it waits at the gate.
            if not wait.admitted.done():
                await _wait_at_gate(wait)
            return await in_own_thread(take, wait, undo)

    def __enter__(self) -> Self:
        self._before_block()
        wait = None
        try:
            with self._new_wait() as wait:
                self._refuse_to_freeze_loop(wait)
                return self._hand_out(self._enter(wait, sys._getframe(1)))
        except BaseException:
            self._abandon(wait.place if wait else None)
            raise

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        self._leave(failure is not None, sys._getframe(1))

    async def __aenter__(self) -> Self:
        self._before_block()
        with self._new_wait() as wait:
            enter = partial(self._enter, wait, frame := sys._getframe(1))
            hold = await self._wait_in_thread(enter, wait, undo=lambda _: self._leave(True, frame))
            return self._hand_out(hold)

    async def __aexit__(self, failure: type[BaseException] | None, *_: object) -> None:
        await in_own_thread(partial(copy_context().run, self._leave, failure is not None, sys._getframe(1)))

    def __call__[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function, also an `async def`, so that each of its calls is such a block."""
        refuse_generator(function)
        if inspect.iscoroutinefunction(function):
            return in_async_block(self, function)
        return in_block(self, function)

    def on_suspect[C: Callback](self, callback: C) -> C:
        """Call `callback` in a new thread each time half a TTL has passed without a renewal.

        Do not start new work after that. The callback also applies to later `with` blocks of this object.
        """
        self._on_suspect.append(AwaitedCallback(callback))
        for session in self._sessions():
            session.on_suspect(callback)
        return callback

    def on_lost[C: Callback](self, callback: C) -> C:
        """Call `callback` in a new thread if the lease ends, or an operator releases it, during the block.

        Use it to stop the work that relies on the lease. The callback applies to all blocks of this object,
        also to later ones. An `async def` runs on the event loop that added it, so it may cancel a task.
        A lost lease is renewed for at most two more TTLs, and then the next holder may start.

        >>> with client.lock("reports") as lock:
        ...     stop = threading.Event()
        ...     _ = lock.on_lost(stop.set)
        """
        self._on_lost.append(AwaitedCallback(callback))
        for session in self._sessions():
            session.on_lost(callback)
        return callback

    def _watch_over(self, session: Session) -> None:
        for callback in self._on_suspect:
            session.on_suspect(callback)
        for callback in self._on_lost:
            session.on_lost(callback)
