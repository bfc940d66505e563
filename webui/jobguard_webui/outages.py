"""Remember that the store has failed, so that no further request waits for it.

A site may have a single web worker, and its own visitors wait behind each request for our pages. So after one
failure, requests get that error at once. A thread finds out when the store is back.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Event, Lock, Thread

from jobguard import Client, observe
from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable

log = logging.getLogger(__name__)


_PAUSE_S = 0.2
# The thread ends when requests have stopped for this long. Prometheus asks at least every two minutes.
_WATCHED_S = 300.0
# Some servers run no threads between requests. There, an outage is forgotten this long after it was due for
# another look.
_GRACE_S = 5.0


class StillDown(Unavailable):
    """An earlier request has found the store down, so this one has not asked it."""


@dataclass(frozen=True, slots=True)
class StoreOutage:
    """The store confirms no read. Unless the outage `is_total`, single nodes still answer with old data."""

    why: str
    is_total: bool
    seen_at: float


class Store:
    """The store's client, and what this process knows about an outage."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._outage: StoreOutage | None = None
        self._asked_at = 0.0
        self._watcher: Thread | None = None
        self._starting = Lock()
        self._closed = Event()

    def outage(self) -> StoreOutage | None:
        self._asked_at = time.monotonic()
        last_seen = self._outage
        is_recent = last_seen and self._asked_at - last_seen.seen_at < 2 * self.client.timeout + _GRACE_S
        return last_seen if is_recent else None

    def refuse_if_down(self) -> None:
        """Raise Unavailable if not even a single node has answered lately."""
        if (outage := self.outage()) and outage.is_total:
            raise StillDown(outage.why)

    @contextmanager
    def with_leader(self) -> Iterator[Client]:
        """Lend the client for work that old data cannot serve. Raises Unavailable at once in an outage."""
        if outage := self.outage():
            raise StillDown(outage.why)
        try:
            yield self.client
        except (Unavailable, OutcomeUnknown) as error:
            self.note(error)
            raise

    def read[T](self, reading: Callable[..., T], on_stale: Callable[[str], object] = str) -> T:
        """Call `reading(client)`. Without a leader, call `on_stale(why)`, and read with `stale=True`."""
        try:
            with self.with_leader() as client:
                return reading(client)
        except (Unavailable, OutcomeUnknown) as error:
            if not self.client.endpoints.kind.has_nodes:
                raise
            on_stale(str(error))
        self.refuse_if_down()
        try:
            return reading(self.client, stale=True)
        except (Unavailable, OutcomeUnknown) as error:
            self.note(error, is_total=True)
            raise

    def note(self, error: JobguardError, *, is_total: bool = False) -> None:
        """Remember a failure, and begin to watch for the store's return."""
        if isinstance(error, StillDown) or (self.outage() and not is_total):
            return
        is_total = is_total or not self.client.endpoints.kind.has_nodes
        with self._starting:
            self._outage = StoreOutage(str(error), is_total, time.monotonic())
            if self._watcher is None or not self._watcher.is_alive():
                log.warning("jobguard: the web UI cannot use the store: %s", error)
                self._watcher = Thread(target=self._watch, name="jobguard-outage", daemon=True)
                self._watcher.start()

    def close(self) -> None:
        self._closed.set()

    def _watch(self) -> None:
        while outage := self._look():
            self._outage = outage
            if self._closed.wait(_PAUSE_S) or time.monotonic() - self._asked_at > _WATCHED_S:
                break
        with self._starting:
            self._outage = self._watcher = None

    def _look(self) -> StoreOutage | None:
        client = self.client
        if not (why := _failure(lambda: observe.confirm(client))):
            return None
        is_total = not client.endpoints.kind.has_nodes or bool(_failure(client.ping))
        return StoreOutage(why, is_total, time.monotonic())


def _failure(ask: Callable[[], None]) -> str:
    """Return why the store does not answer; empty if it does."""
    try:
        ask()
    except JobguardError as error:
        # A refusal is an answer, and comes at once. The next request gets it, and shows it.
        return str(error) if isinstance(error, Unavailable | OutcomeUnknown) else ""
    return ""
