"""Keep a blocked log from holding up jobguard's own work in a beat or a worker.

If the reader of a log's pipe stalls, each thread that logs waits forever. It would then renew no lease, send
no alarm, and not resign for a hanging loop. So another thread writes our lines. The caller waits for it,
which keeps all lines in their order, but it waits only a second, and not at all while the log stays blocked.

A task's lines are written as usual, because the task's own lines would block it anyway. So are all lines
under gevent, where a blocked write stops every greenlet.
"""

import atexit
import contextvars
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import dropwhile

from celery import current_task, signals

from jobguard.celery.scheduler_tables import close_broken_django_connections, close_django_connections
from jobguard.system.forks import PerProcess
from jobguard.system.threads import green, start_without_signals

_WAIT_S = 1.0
_EXIT_S = 10.0
"""An exiting process waits this long for the lines that a slow handler has not taken yet."""
_IDLE_S = 60.0
"""The thread ends after this long without a line, which is before a firewall forgets an idle connection."""
_WAITING_MAX = 1000
"""While the log is blocked, this many of the latest lines are kept."""


class _Writer:
    """Writes lines in one thread, because a handler may open a database connection for each thread.

    If a handler raises, Python reports the error, and a new thread continues, with a new connection.
    A new thread also follows a quiet time. On a forgotten connection, the next line would hang while it holds
    the handler's lock, and so would each thread of Celery that logs.

    Invariant: `write` never waits for a lock, because signal handlers log, too.
    """

    def __init__(self) -> None:
        self._waiting = deque[tuple[Callable[[], None], threading.Event]](maxlen=_WAITING_MAX)
        # This is held while the thread runs.
        self._writing = threading.Lock()
        # The idle thread waits for this lock, so releasing it wakes the thread.
        self._asleep = threading.Lock()
        self._thread: threading.Thread | None = None
        self._is_blocked = False
        self._is_closed = False
        self.has_given_up = False

    def write(self, line: Callable[[], None]) -> None:
        written = self._add(line)
        if not self._is_blocked and not written.wait(_WAIT_S):
            self._is_blocked = True

    def close(self) -> None:
        """Wait up to `_EXIT_S` until the waiting lines are written, and the thread has ended.

        A running thread would keep the app's objects from being finalized. So from now on, it ends whenever
        no line is waiting.
        """
        self._is_closed = True
        if self._thread is None or self.has_given_up:
            return
        deadline = time.monotonic() + _EXIT_S
        if self._add(lambda: None).wait(_EXIT_S):
            self._thread.join(max(deadline - time.monotonic(), 0.0))
        else:
            self.has_given_up = True

    def _add(self, line: Callable[[], None]) -> threading.Event:
        written = threading.Event()
        self._waiting.append((line, written))
        self._wake()
        self._start()
        return written

    def _wake(self) -> None:
        # The lock may be released already.
        with suppress(RuntimeError):
            self._asleep.release()

    def _start(self) -> None:
        if self._waiting and self._writing.acquire(blocking=False):
            thread = threading.Thread(target=self._run, name="jobguard-log", daemon=True)
            try:
                start_without_signals(thread.start)
            # The process is exiting, or has too many threads.
            except RuntimeError:
                self._run(stays=False)
            else:
                self._thread = thread

    def _run(self, *, stays: bool = True) -> None:
        try:
            self._write_waiting()
            if stays:
                while not self._is_closed and self._asleep.acquire(timeout=_IDLE_S):
                    # A handler that catches its errors would keep a dead connection while lines keep coming.
                    close_broken_django_connections()
                    self._write_waiting()
                # Django would leave this thread's connections open until the next full garbage collection.
                close_django_connections()
        finally:
            self._writing.release()
            # A line may have come since the loop has ended.
            self._start()

    def _write_waiting(self) -> None:
        while self._waiting:
            line, written = self._waiting.popleft()
            try:
                line()
            finally:
                self._is_blocked = False
                written.set()


_writer = PerProcess(_Writer)


def _close(**_: object) -> None:
    _writer.get().close()


@atexit.register
def _at_exit() -> None:
    _close()
    if _writer.get().has_given_up:
        _skip_blocked_handlers()


def _skip_blocked_handlers() -> None:
    """Keep `logging.shutdown` from waiting forever for the lock of a handler that is stuck in a write."""
    to_shut_down = logging._handlerList  # type: ignore[attr-defined]
    for reference in list(to_shut_down):
        handler = reference()
        if handler is None or handler.lock is None:
            continue
        if handler.lock.acquire(timeout=_WAIT_S):
            handler.lock.release()
        else:
            to_shut_down.remove(reference)


# A pool process ends without `atexit`, and so does a worker that restarts itself at SIGHUP.
signals.worker_process_shutdown.connect(_close)
signals.worker_shutdown.connect(_close)


def write_in_background(record: logging.LogRecord) -> bool:
    """A logger's filter, which takes a record from the logger, and has it written by another thread."""
    if current_task or green():
        return True
    logger = logging.getLogger(record.name)
    if passed := _after_later_filters(logger, record):
        _writer.get().write(partial(contextvars.copy_context().run, logger.callHandlers, passed))
    return False


def _after_later_filters(logger: logging.Logger, record: logging.LogRecord) -> logging.LogRecord | None:
    """Apply the filters that were added after ours, because the logger stops at a filter that says no."""
    later = logging.Filterer()
    later.filters = list(dropwhile(lambda added: added is not write_in_background, logger.filters))[1:]
    result = later.filter(record)
    return result if isinstance(result, logging.LogRecord) else None
