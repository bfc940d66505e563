"""Read the store for the pages: once for all who look, and from a single node if there is no leader.

Invariant: no stale answer is shown as a current one.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from threading import Lock, Thread
from typing import Any

from flask import Flask, current_app, g
from werkzeug.wrappers import Response

from jobguard import Client, observe
from jobguard.errors import JobguardError
from jobguard.inputs.urls import DATABASE_SCHEME
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.jobs.lateness import Late, Lateness
from jobguard.operate.audited import changes_made
from jobguard_webui.outages import Store

FRESH_S = 1.0
STILL_SHOWN_S = 2.0


def store() -> Store:
    shared: Store = current_app.extensions["jobguard_store"]
    return shared


def read[T](reading: Callable[..., T], *args: Any, **how: Any) -> T:
    """Call a function of jobguard.observe, with `stale=True` if the store has no leader."""
    return store().read(lambda client, **stale: reading(client, *args, **how, **stale), _mark_as_stale)


def _mark_as_stale(why: str) -> None:
    g.stale_because = sentence(why)


def stale_because() -> str:
    return str(g.get("stale_because", ""))


def sentence(text: str) -> str:
    text = text.strip() or "the store did not answer"
    end = "" if text.endswith("?") else "."
    first = text[0] if text.startswith(("http", DATABASE_SCHEME)) else text[0].upper()
    return first + text[1:].rstrip(".") + end


class SharedReading[T]:
    """Calls `look(stale=…)` at most once a second, for all who look at the same page.

    Each open page asks again every two seconds. So a reading serves all requests of the next second. After
    that second, requests still get the last reading, while a thread reads again for the next ones. A request
    waits for a new reading only if the last one is older, as it is when a single page is open.
    """

    def __init__(self, look: Callable[..., T]) -> None:
        self._look = look
        self._reading = Lock()
        # The key says whether the reading was stale. The value has its start, its end and its result.
        self._last: dict[bool, tuple[float, float, T]] = {}
        self._expired_at = float("-inf")

    def __call__(self, *, stale: bool = False) -> T:
        age, value = self._known(stale)
        if value is not None and age < STILL_SHOWN_S:
            if age >= FRESH_S and self._reading.acquire(blocking=False):
                Thread(target=self._read_ahead, args=(stale,), daemon=True).start()
            return value
        with self._reading:
            age, value = self._known(stale)
            return value if value is not None and age < FRESH_S else self._read(stale)

    def expire(self) -> None:
        """Make the next request wait for a reading that begins after this call."""
        self._expired_at = time.monotonic()

    def _known(self, stale: bool) -> tuple[float, T | None]:
        began, ended, value = self._last.get(stale, (0.0, 0.0, None))
        return time.monotonic() - ended, value if began > self._expired_at else None

    def _read(self, stale: bool) -> T:
        began = time.monotonic()
        value = self._look(stale=stale)
        self._last = {stale: (began, time.monotonic(), value)}
        return value

    def _read_ahead(self, stale: bool) -> None:
        try:
            # An error can be dropped here, because the next request that waits for a reading gets it again.
            with suppress(JobguardError):
                self._read(stale)
        finally:
            self._reading.release()


def _shared[T](name: str, make: Callable[[], Callable[..., T]]) -> SharedReading[T]:
    """Return the shared reading of this name. On first use, `make` builds its `look` function."""
    # Two first requests may each make a reading. Then the later one stays.
    known = current_app.extensions.setdefault("jobguard_readings", {})
    if name not in known:
        known[name] = SharedReading(make())
    reading: SharedReading[T] = known[name]
    return reading


def expire_all(app: Flask) -> None:
    for reading in list(app.extensions.get("jobguard_readings", {}).values()):
        reading.expire()


def expire_after_change(response: Response) -> Response:
    """Let the page that follows a form show what the form has changed."""
    if changes_made():
        expire_all(current_app)
    return response


def late_runs(client: Client, **how: Any) -> observe.Page[Late]:
    return _shared("late runs", lambda: Lateness(client).look)(**how)


def jobs_health(client: Client, **how: Any) -> observe.Page[JobHealth]:
    return _shared("health of jobs", lambda: HealthCheck(client).look)(**how)


def first_page(client: Client, **how: Any) -> observe.Overview:
    return _shared("first page", lambda: observe.FirstPage(client).look)(**how)
