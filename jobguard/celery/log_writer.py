"""Keep a blocked log from holding up jobguard's own work in a beat or a worker.

If the reader of a log's pipe stalls, each thread that logs waits forever. It would then renew no lease, send
no alarm, and not resign for a hanging loop. So another thread writes our lines. The caller waits for it,
which keeps all lines in their order, but it waits only a second, and not at all while the log stays blocked.

A task's lines are written as usual, because the task's own lines would block it anyway. So are all lines
under gevent, where a blocked write stops every greenlet.
"""

import contextvars
import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial

from celery import current_task

from jobguard.system.forks import PerProcess
from jobguard.system.threads import green, start_without_signals

_WAIT_S = 1.0
_WAITING_MAX = 1000
"""While the log is blocked, this many of the latest lines are kept."""


class _Writer:
    """Writes lines in a thread, which runs only while there are any."""

    def __init__(self) -> None:
        self._waiting = deque[tuple[Callable[[], None], threading.Event]](maxlen=_WAITING_MAX)
        # This is held while the thread runs.
        self._writing = threading.Lock()
        self._is_blocked = False

    def write(self, line: Callable[[], None]) -> None:
        written = threading.Event()
        self._waiting.append((line, written))
        self._start()
        if not self._is_blocked and not written.wait(_WAIT_S):
            self._is_blocked = True

    def _start(self) -> None:
        if self._waiting and self._writing.acquire(blocking=False):
            try:
                start_without_signals(
                    threading.Thread(target=self._run, name="jobguard-log", daemon=True).start
                )
            # The process is exiting, or has too many threads.
            except RuntimeError:
                self._run()

    def _run(self) -> None:
        try:
            while self._waiting:
                line, written = self._waiting.popleft()
                line()
                self._is_blocked = False
                written.set()
        finally:
            self._writing.release()
            # A line may have come since the loop has ended.
            self._start()


_writer = PerProcess(_Writer)


def write_in_background(record: logging.LogRecord) -> bool:
    """A logger's filter, which takes a record from the logger, and has it written by another thread."""
    if current_task or green():
        return True
    to_handlers = logging.getLogger(record.name).callHandlers
    _writer.get().write(partial(contextvars.copy_context().run, to_handlers, record))
    return False
