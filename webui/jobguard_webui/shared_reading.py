"""Read the store once for all who look at the same page.

Each open page asks again every two seconds. So a reading serves all requests of the next second. After that
second, requests still get the last reading, while a thread reads anew for the next ones. A request waits for
a new reading only if the last one is older, as it is when a single page is open.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from threading import Lock, Thread
from typing import Any, Generic, TypeVar

from flask import current_app

from jobguard import Client, observe
from jobguard.errors import JobguardError
from jobguard.observe.health.overdue import Late, Lateness

T = TypeVar("T")

FRESH_S = 1.0
STILL_SHOWN_S = 2.0


class SharedReading(Generic[T]):
    """Calls `look(stale=…)` at most once a second."""

    def __init__(self, look: Callable[..., T]) -> None:
        self._look = look
        self._reading = Lock()
        self._last: dict[bool, tuple[float, T]] = {}  # by whether it was stale

    def __call__(self, *, stale: bool = False) -> T:
        age, value = self._known(stale)
        if value is not None and age < STILL_SHOWN_S:
            if age >= FRESH_S and self._reading.acquire(blocking=False):
                Thread(target=self._read_ahead, args=(stale,), daemon=True).start()
            return value
        with self._reading:
            age, value = self._known(stale)
            return value if value is not None and age < FRESH_S else self._read(stale)

    def _known(self, stale: bool) -> tuple[float, T | None]:
        at, value = self._last.get(stale, (float("-inf"), None))
        return time.monotonic() - at, value

    def _read(self, stale: bool) -> T:
        value = self._look(stale=stale)
        self._last = {stale: (time.monotonic(), value)}
        return value

    def _read_ahead(self, stale: bool) -> None:
        try:
            with suppress(JobguardError):  # the next request that waits for a reading answers with the error
                self._read(stale)
        finally:
            self._reading.release()


def shared(name: str, make: Callable[[], Callable[..., T]]) -> SharedReading[T]:
    """Return the reading of this name that all requests share. `make` returns its `look` at first."""
    # Two first requests may each make one. Then the later one stays.
    known = current_app.extensions.setdefault("jobguard_readings", {})
    if name not in known:
        known[name] = SharedReading(make())
    found: SharedReading[T] = known[name]
    return found


def late_runs(client: Client, **how: Any) -> observe.Page[Late]:
    return shared("late runs", lambda: Lateness(client).look)(**how)


def first_page(client: Client, **how: Any) -> observe.Overview:
    return shared("first page", lambda: observe.FirstPage(client).look)(**how)
