"""Run the main process's calls to the store in a thread, and repeat each until it is done.

The worker's event loop must not wait for the store, because it also sends the heartbeats to the broker.
"""

import heapq
import itertools
import threading
import time
from collections.abc import Callable

from celery.utils.log import get_logger

from jobguard.errors import JobguardError

logger = get_logger(__name__)

Work = Callable[[], float | None]
"""Does a piece of work. Returns in how many seconds to call it again, or None when it is done."""

LOOK_S = 0.5  # between two looks at whether there is something to do
AGAIN_S = 1.0
AFTER_BUG_S = 10.0
_TOGETHER_S = 0.5
"""Repeated work is due at whole multiples of this time, so that an idle worker seldom wakes."""


class BackgroundWork:
    """A thread that calls functions, and repeats a call after a second if it raises JobguardError."""

    def __init__(self) -> None:
        self._due: list[tuple[float, int, Work]] = []
        self._number = itertools.count()
        self._changed = threading.Condition()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="jobguard-background", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def add(self, work: Work, after_s: float = 0.0) -> None:
        self._add_at(time.monotonic() + after_s, work)

    def _add_at(self, when: float, work: Work) -> None:
        with self._changed:
            heapq.heappush(self._due, (when, next(self._number), work))
            self._changed.notify()

    def stop(self, patience_s: float) -> None:
        """Start no more work, and wait up to `patience_s` seconds for the work that is being done."""
        with self._changed:
            self._stopped = True
            self._changed.notify()
        self._thread.join(patience_s)

    def _run(self) -> None:
        while (work := self._next()) is not None:
            try:
                again = work()
            except JobguardError as error:
                logger.warning("jobguard: %s; trying again", error)
                again = AGAIN_S
            except Exception:
                # A bug must not end the thread, because other work in it keeps the lease. Nor must it end
                # this work, which may be just that.
                logger.exception("jobguard: background work failed; trying again in %d s", AFTER_BUG_S)
                again = AFTER_BUG_S
            if again is not None:
                self._add_at(round((time.monotonic() + again) / _TOGETHER_S) * _TOGETHER_S, work)

    def _next(self) -> Work | None:
        with self._changed:
            while not self._stopped:
                wait = self._due[0][0] - time.monotonic() if self._due else None
                if wait is not None and wait <= 0:
                    return heapq.heappop(self._due)[2]
                self._changed.wait(wait)
        return None
