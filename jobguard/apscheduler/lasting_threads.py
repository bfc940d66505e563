"""Call the program's functions and listeners in a few threads that last.

Django and SQLAlchemy keep a database connection for each thread. If each run of a minutely job had a new
thread, it would open a new connection each minute. Here the thread that was used last is used again.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

# The threads of a pool have this name.
POOL_THREAD = "jobguard-pool"


class LastingThreads:
    """Up to `size` lasting threads. A ThreadPoolExecutor would refuse work once the main thread has ended."""

    def __init__(self, size: int) -> None:
        self._places = threading.Semaphore(size)
        self._idle: list[SimpleQueue[Callable[[], None] | None]] = []

    def call(self, work: Callable[[], None]) -> None:
        """Call `work` in the thread that was used last, if that is idle, and wait for its end."""
        with self._places:
            try:
                inbox = self._idle.pop()
            except IndexError:
                inbox = SimpleQueue()
                threading.Thread(target=_serve, args=[inbox], name=POOL_THREAD, daemon=True).start()
            ended = threading.Event()
            inbox.put(work)
            inbox.put(ended.set)
            ended.wait()
            self._idle.append(inbox)

    def end_threads(self) -> None:
        while self._idle:
            self._idle.pop().put(None)


def _serve(inbox: SimpleQueue[Callable[[], None] | None]) -> None:
    while work := inbox.get():
        # A listener may raise SystemExit, which must not end this thread.
        with suppress(SystemExit):
            work()
