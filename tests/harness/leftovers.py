"""Clean up after each test, so that no test depends on which others have run in its process.

A beat, a lease or a mirror ends with its process, and a command may change that process as it likes. Here one
process runs hundreds of them. A thread that is left would log into the next test, and call that test's fakes.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from jobguard.history.summarise import Summariser

_PATIENCE_S = 10.0
_LOGGERS = ("", "celery", "jobguard", "jobguard_store")
_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


@contextmanager
def threads_ended() -> Iterator[None]:
    """End the threads that jobguard has started in the block, and wait for them. A slow one fails no test."""
    seen = set(threading.enumerate())
    with _summarisers_closed():
        yield
    deadline = time.monotonic() + _PATIENCE_S
    while ours := [each for each in set(threading.enumerate()) - seen if each.name.startswith("jobguard-")]:
        seen.update(ours)  # they may start others before they end
        ending = [thread for thread in ours if _ask_to_end(thread)]
        for thread in filter(threading.Thread.is_alive, ending):
            thread.join(max(deadline - time.monotonic(), 0))


@contextmanager
def _summarisers_closed() -> Iterator[None]:
    """Close the summarisers that the block starts. Each has a loop of its own, which `_ask_to_end` misses."""
    start = Summariser.start

    def start_and_close_later(summariser: Summariser) -> None:
        later.callback(summariser.close)
        start(summariser)

    with ExitStack() as later, patch.object(Summariser, "start", start_and_close_later):
        yield


def _ask_to_end(thread: threading.Thread) -> bool:
    """Close the object whose loop a thread runs. Return whether the thread will end."""
    owner = getattr(getattr(thread, "_target", None), "__self__", None)
    # To close a session would ask the store, which may be gone.
    if end := getattr(owner, "abandon", None) or getattr(owner, "close", None):
        end()
    return bool(end) or thread.name == "jobguard-workers"  # which ends after one question


@contextmanager
def process_restored() -> Iterator[None]:
    """Restore the environment, the levels of loggers and the handlers of signals after the block."""
    environment = dict(os.environ)
    levels = {logger: logger.level for logger in map(logging.getLogger, _LOGGERS)}
    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    yield
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - os.environ.items())
    for logger, level in levels.items():
        if logger.level != level:
            logger.setLevel(level)
    for number, handler in handlers.items():
        if signal.getsignal(number) is not handler:
            signal.signal(number, handler)
