"""Delay forks while another thread may hold a lock that its child would need.

A forked child has only the thread that forked. A lock that another thread held stays locked there, and the
child hangs as soon as it needs it. One child in two thousand hung in its first TLS handshake. Others hung
when they looked up the store's host name, or wrote their first line into the log.

Python itself makes new locks for the child's log handlers, but not for the files that they write to.
"""

import logging
import os
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

DELAY_MAX_S = 0.5
"""How long a fork waits for threads in a `no_fork` block. A longer block mostly waits for the network."""

_blocks = 0
_changed = threading.Condition()
# These locks of `logging` are held during a fork.
_log_locks: list[Any] = []


@contextmanager
def no_fork() -> Iterator[None]:
    """Delay forks until the end of the `with` block, for `DELAY_MAX_S` at most."""
    global _blocks
    with _changed:
        _blocks += 1
    try:
        yield
    finally:
        with _changed:
            _blocks = max(_blocks - 1, 0)
            _changed.notify_all()


def allow_forks_beside_threads() -> None:
    """Switch off Python's warning against forks in a process with threads, which our own threads would cause.

    If warnings are errors, Python 3.15 raises it, and a worker would end when it replaces a pool process.
    """
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)


def _before_fork() -> None:
    until = time.monotonic() + DELAY_MAX_S
    # Holding this lock keeps any block from beginning before the fork is over.
    _changed.acquire()
    _changed.wait_for(lambda: _blocks == 0, DELAY_MAX_S)
    # While a handler writes, it holds its own lock, too. The lock of `logging` comes first, as `dictConfig`
    # takes them in that order.
    if _take(logging._lock, until):  # type: ignore[attr-defined]
        loggers = (logging.root, *tuple(logging.root.manager.loggerDict.values()))
        for handler in {each for logger in loggers for each in getattr(logger, "handlers", ())}:
            _take(handler.lock, until)


def _take(lock: Any, until: float) -> bool:
    taken = lock is not None and lock.acquire(timeout=max(until - time.monotonic(), 0.0))
    if taken:
        _log_locks.append(lock)
    return taken


def _in_parent() -> None:
    while _log_locks:
        _log_locks.pop().release()
    _changed.release()


def _in_child() -> None:
    global _blocks, _changed
    _blocks, _changed = 0, threading.Condition()
    # Python has given the child new locks.
    _log_locks.clear()


os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
