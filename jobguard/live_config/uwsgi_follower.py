"""Follow a prefix under uWSGI, which forks without Python's hooks unless an option says otherwise.

While the master loads a site, no thread may follow the store. Each read then asks the store, once a second at
most, and the callbacks are left to the workers.

So the master's copy gets old, and the workers keep theirs in shared memory. A new worker begins with that
copy, which matters if the store is down. If the copy differs from the master's, the worker waits briefly for
its callbacks before it serves.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable

from jobguard.errors import JobguardError
from jobguard.etcd.client import EtcdClient
from jobguard.live_config import follower
from jobguard.live_config.callbacks import Items, OnChange
from jobguard.live_config.follower import Follower, answers
from jobguard.live_config.reader import ConfigReader
from jobguard.live_config.workers_copy import WorkersCopy
from jobguard.system import uwsgi
from jobguard.system.threads import is_half_green

log = logging.getLogger("jobguard.mirror")

_CALLBACKS_S = 1.0
"""How long a new uWSGI worker waits for its callbacks, after its wait for the store."""


class UwsgiFollower(Follower):
    """A follower that has no thread in the master, and that inherits the other workers' items."""

    def __init__(
        self,
        client: EtcdClient,
        prefix: str | bytes,
        callbacks: list[OnChange],
        parent: Follower | None,
        reader: ConfigReader | None = None,
    ) -> None:
        super().__init__(client, prefix, callbacks, parent, reader)
        self._workers_copy: WorkersCopy | None = (
            parent._workers_copy if isinstance(parent, UwsgiFollower) else None
        )
        if self._workers_copy is None and uwsgi.is_loading_site():
            self._workers_copy = WorkersCopy()
        if self._workers_copy and (newer := self._workers_copy.read()) is not None:
            self.items = newer
        # This is set once the callbacks know the items with which this process began, or newer ones.
        self.has_caught_up = threading.Event()
        if self._callbacks.reported == self.items:
            self.has_caught_up.set()
        self._next_look_at = 0.0

    def _begin(self) -> None:
        if uwsgi.is_loading_site():
            self._look()
        else:
            super()._begin()

    def _look(self) -> None:
        """Read the prefix without a thread and without callbacks, unless that has just been done."""
        if time.monotonic() < self._next_look_at:
            return
        try:
            self._read_all()
        except JobguardError as error:
            if not self._revision:
                raise
            log.warning("mirror of %r cannot be read: %s", self._prefix, error)
        self._next_look_at = time.monotonic() + follower.RETRY_S

    def wait_for(self, revision: int, timeout: float) -> bool:
        if uwsgi.is_loading_site() and self._thread is None:
            self._next_look_at = 0.0
            self.start()
            return self._revision >= revision
        return super().wait_for(revision, timeout)

    def _follow(self, catch_up_s: float) -> None:
        callbacks_lag = bool(self._callbacks.functions) and not self.has_caught_up.is_set()
        if callbacks_lag and not is_half_green() and _is_silent(self._client, self._prefix, catch_up_s):
            # Reads now return the workers' copy, so the callbacks must not wait for the store either.
            self._report_differences()
        super()._follow(catch_up_s)

    def _report_differences(self) -> None:
        super()._report_differences()
        self.has_caught_up.set()

    def _publish(self, items: Items, revision: int) -> None:
        if self._workers_copy:
            self._workers_copy.keep(items)
        super()._publish(items, revision)


def catch_up(followers: Iterable[Follower], start_all: Callable[[], None]) -> None:
    """Start a new worker's followers in a thread, and wait briefly if the callbacks of any are behind."""
    caught_up = [new.has_caught_up for new in followers if isinstance(new, UwsgiFollower)]
    starting = threading.Thread(target=start_all, name="jobguard-mirror-start", daemon=True)
    starting.start()
    if all(event.is_set() for event in caught_up):
        return
    starting.join(follower.CATCH_UP_S)
    deadline = time.monotonic() + _CALLBACKS_S
    for event in caught_up:
        event.wait(max(deadline - time.monotonic(), 0.0))


def _is_silent(client: EtcdClient, key: str | bytes, wait_s: float) -> bool:
    """Whether a read takes longer than `wait_s`. The read continues, so a slow connection is not given up."""
    read = threading.Thread(target=answers, args=(client, key), name="jobguard-mirror-probe", daemon=True)
    read.start()
    read.join(wait_s)
    return read.is_alive()
