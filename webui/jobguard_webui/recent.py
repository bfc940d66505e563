"""Keep what was read from the store for a while, because every request needs it to admit a visitor."""

import time
from collections.abc import Callable
from contextlib import suppress
from threading import Lock

from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.observe.reader import Reader
from jobguard_webui.outages import Store

KEPT_S = 30.0
"""Each server process reads this often, so a change takes effect within a minute."""


class RecentReading[T]:
    """The latest result of `read`. While the store does not answer, the last one counts."""

    def __init__(self, store: Store, read: Callable[[Reader], T]) -> None:
        self._store = store
        self._read = read
        self._read_at = float("-inf")
        self._reading = Lock()
        # This is None until the store has answered once.
        self.last: T | None = None

    def get(self, age: float) -> T | None:
        """Return the result as it was at most `age` seconds ago, if the store answers."""
        never = self._read_at == float("-inf")
        if time.monotonic() - self._read_at > age and self._reading.acquire(blocking=never):
            try:
                with suppress(Unavailable, OutcomeUnknown):
                    self.last = self._store.read(
                        lambda client, stale=False: self._read(Reader(client, stale))
                    )
            finally:
                self._read_at = time.monotonic()
                self._reading.release()
        return self.last
