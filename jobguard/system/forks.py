"""Notice that this is a new process, and delay forks while another thread may hold a lock.

A process is new if its pid has changed. So code that keeps a connection, a lock or a thread asks
`this_process` before it uses it, or keeps it in a `PerProcess`. Python's fork hook only makes us notice
sooner, because servers such as uWSGI fork without it.

A forked child has only the thread that forked. A lock that another thread held stays locked there, and the
child hangs as soon as it needs it. One child in two thousand hung in its first TLS handshake. Others hung
when they looked up the store's host name, or wrote their first line into the log. Python itself makes new
locks for the child's log handlers, but not for the files that they write to.
"""

import logging
import os
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from jobguard.system.posix import IS_POSIX

DELAY_MAX_S = 0.5
"""How long a fork waits for threads in a `no_fork` block. A longer block mostly waits for the network."""


_pid = os.getpid()
# This counts the forks that have led to this process. A pid would not do, as it may be a dead ancestor's.
_generation = 0
_forked_at = time.monotonic()
_after_fork: list[Callable[[], None]] = []


# --- a new process ------------------------------------------------------------------------------------------


def this_process() -> int:
    """Return the pid. In a new process, the first call runs the functions of `after_fork`."""
    global _pid, _generation, _forked_at
    pid = os.getpid()
    if pid != _pid:
        _generation += 1
        _forked_at = time.monotonic()
        _pid = pid
        for function in _after_fork:
            function()
    return pid


def forked_at() -> float:
    """Return when this process was noticed to be new, by the monotonic clock."""
    this_process()
    return _forked_at


def _this_generation() -> int:
    this_process()
    return _generation


def after_fork(function: Callable[[], None]) -> Callable[[], None]:
    """Have each new process call `function` once. The process's other threads may be working by then."""
    _after_fork.append(function)
    return function


class PerProcess[T]:
    """A value that each process makes for itself when it first needs it. A pickled copy begins empty, too."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[int, T] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return PerProcess, (self._make,)

    def get(self) -> T:
        generation = _this_generation()
        if generation not in self._values:
            # If two threads get here, both use the first value.
            self._values.setdefault(generation, self._make())
        return self._values[generation]

    def pop_inherited(self) -> list[T]:
        """Remove and return the values of this process's ancestors."""
        own = _this_generation()
        return [self._values.pop(generation) for generation in list(self._values) if generation != own]


# --- delaying a fork ----------------------------------------------------------------------------------------


class _NoForkBlocks:
    """Counts the threads that are in a `no_fork` block."""

    def __init__(self) -> None:
        self.count = 0
        self.changed = threading.Condition()
        # These locks of `logging` are held during a fork.
        self.log_locks: list[Any] = []


_blocks = PerProcess(_NoForkBlocks)


@contextmanager
def no_fork() -> Iterator[None]:
    """Delay forks until the end of the `with` block, for `DELAY_MAX_S` at most."""
    blocks = _blocks.get()
    with blocks.changed:
        blocks.count += 1
    try:
        yield
    finally:
        # A child that was forked inside the block must not wait for its parent's lock.
        if blocks is _blocks.get():
            with blocks.changed:
                blocks.count -= 1
                blocks.changed.notify_all()


def allow_forks_beside_threads() -> None:
    """Switch off Python's warning against forks in a process with threads, which our own threads would cause.

    If warnings are errors, Python raises it, and a worker would end when it replaces a pool process.
    """
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)


def _before_fork() -> None:
    blocks = _blocks.get()
    until = time.monotonic() + DELAY_MAX_S
    # Holding this lock keeps any block from beginning before the fork is over.
    blocks.changed.acquire()
    blocks.changed.wait_for(lambda: blocks.count == 0, DELAY_MAX_S)
    # While a handler writes, it holds its own lock, too. The lock of `logging` comes first, as `dictConfig`
    # takes them in that order.
    if _take(logging._lock, until):  # type: ignore[attr-defined]
        loggers = (logging.root, *tuple(logging.root.manager.loggerDict.values()))
        for handler in {own for logger in loggers for own in getattr(logger, "handlers", ())}:
            _take(handler.lock, until)


def _take(lock: Any, until: float) -> bool:
    taken = lock is not None and lock.acquire(timeout=max(until - time.monotonic(), 0.0))
    if taken:
        _blocks.get().log_locks.append(lock)
    return taken


def _in_parent() -> None:
    blocks = _blocks.get()
    while blocks.log_locks:
        blocks.log_locks.pop().release()
    blocks.changed.release()


if IS_POSIX:
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=this_process)
