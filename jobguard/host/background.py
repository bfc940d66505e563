"""Repeat work in a thread, for which neither a beat's tick nor a worker's event loop waits.

Invariant: `add` and `close` never wait for a lock. Signal handlers call `close`, and the code that the signal
has interrupted might hold that lock.
"""

import heapq
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from jobguard.errors import JobguardError

logger = logging.getLogger("jobguard.background")

Work = Callable[[], float | None]
"""Does a piece of work. Returns in how many seconds to call it again, or None when it is done."""

LOOK_S = 0.5  # between two looks at whether there is something to do
AGAIN_S = 1.0
AFTER_BUG_S = 10.0
_TOGETHER_S = 0.5
"""Repeated work is due at whole multiples of this time, so that an idle process seldom wakes."""


class BackgroundWork:
    """A thread that calls functions, and repeats a call after a second if it raises JobguardError."""

    def __init__(self, name: str = "background") -> None:
        self._name = f"jobguard-{name}"
        self._added: deque[tuple[float, Work]] = deque()  # each with the seconds until its first call
        self._due: list[tuple[float, int, Work]] = []  # a heap, which only the thread uses
        self._number = itertools.count()
        self._asleep = threading.Lock()
        self._closed = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    def add(self, work: Work, after_s: float = 0.0) -> None:
        self._added.append((after_s, work))
        self._wake()

    def every(self, seconds: float, work: Work, *, first_s: float | None = None) -> Self:
        """Call `work` every `seconds`, or after the pause that it returns, and first after `first_s`.

        A store that is down only postpones the work, without a warning.
        """

        def once() -> float:
            try:
                pause = work()
            except JobguardError as error:
                logger.debug("jobguard: work in %s is postponed: %r", self._name, error)
                return seconds
            return seconds if pause is None else pause

        self.add(once, seconds if first_s is None else first_s)
        return self

    def close(self) -> None:
        """Start no more work."""
        self._closed = True
        self._wake()

    def stop(self, patience_s: float) -> None:
        """Start no more work, and wait up to `patience_s` seconds for the work that is being done."""
        self.close()
        if self._thread is not None:
            self._thread.join(patience_s)

    def _wake(self) -> None:
        with suppress(RuntimeError):  # it is awake already
            self._asleep.release()

    def _run(self) -> None:
        while (work := self._next()) is not None:
            try:
                again = work()
            except JobguardError as error:
                logger.warning("jobguard: %s; trying again", error)
                again = AGAIN_S
            except Exception:
                # A bug must end neither the thread nor this work, which may keep a lease or send the alarms.
                logger.exception("jobguard: work in %s failed; trying again in %d s", self._name, AFTER_BUG_S)
                again = AFTER_BUG_S
            if again is not None:
                when = time.monotonic() + again
                self._plan(round(when / _TOGETHER_S) * _TOGETHER_S if again >= _TOGETHER_S else when, work)

    def _plan(self, when: float, work: Work) -> None:
        heapq.heappush(self._due, (when, next(self._number), work))

    def _next(self) -> Work | None:
        while True:
            # A new lock each time, because gevent may have patched `threading` since the last one. It is in
            # place before the thread looks for news, so news that comes later releases it.
            asleep = threading.Lock()
            asleep.acquire()
            self._asleep = asleep
            if self._closed:
                return None
            while self._added:
                after_s, work = self._added.popleft()
                self._plan(time.monotonic() + after_s, work)
            if not self._due:
                asleep.acquire()
            elif (wait := self._due[0][0] - time.monotonic()) > 0:
                asleep.acquire(timeout=wait)
            else:
                return heapq.heappop(self._due)[2]
