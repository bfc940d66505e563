"""A semaphore across hosts: at most so many holders at the same time."""

import logging
import math
import os
import time
from collections.abc import Iterable

from jobguard.errors import (
    ConfigurationError,
    LockLost,
    NotAcquired,
    NotHolder,
    OutcomeUnknown,
    Unavailable,
)
from jobguard.etcd.client import EtcdClient
from jobguard.lock import take_place
from jobguard.locking.blocks import Block, Wait, check_arguments
from jobguard.locking.lock_queue import Contender, Place
from jobguard.session import Session, State

log = logging.getLogger("jobguard.lock")


class Semaphore(Block):
    """A semaphore like threading.Semaphore that works across hosts, for at most `limit` holders at a time.

    It has no fencing token, so use it for a limit that may be exceeded briefly, such as concurrent API
    requests. A holder that was paused for longer than its lease keeps running alongside the next ones, and no
    token can tell them apart, because an older holder may still be legitimate. Use a lock to protect data.

    Several threads may hold one object at the same time. Each of them counts. A lock of the same name would
    wait in the same queue, so choose another name.

    >>> @client.semaphore("geocoder", 5)
    ... def find(address: str) -> str:
    ...     return f"the place of {address}"
    >>> find("Oslo")
    'the place of Oslo'
    """

    def __init__(
        self, client: EtcdClient, name: str, limit: int, ttl: float = 15.0, *, timeout: float | None = None
    ) -> None:
        check_arguments("semaphore", name, ttl, timeout)
        if not isinstance(limit, int) or limit < 1:
            raise ConfigurationError(f"semaphore {name!r}: a limit of 1 or more is needed, not {limit!r}")
        super().__init__()
        self.name = name
        self.limit = limit
        self.ttl = ttl
        self._client = client
        self._timeout = timeout
        self._pid = os.getpid()
        # It does not matter which holder gives back which place.
        self._places: list[Place] = []

    def __repr__(self) -> str:
        return f"<Semaphore {self.name!r}, at most {self.limit}>"

    def _enter(self, wait: Wait) -> None:
        if not self._acquire(None, wait):
            raise NotAcquired(f"semaphore {self.name!r} had no room within {self._timeout} s")

    def _leave(self, failed: bool) -> None:
        try:
            self.release()
        except (Unavailable, OutcomeUnknown) as error:
            log.warning("semaphore %r was not released, and expires: %s", self.name, error)
        except LockLost as error:
            if not failed:
                raise
            log.warning("%s", error)

    def _sessions(self) -> Iterable[Session]:
        return [place.session for place in self._places]

    def acquire(self, timeout: float | None = None) -> bool:
        """Take one of the `limit` places. Returns False if none was free within `timeout` seconds.

        None means the semaphore's default `timeout`. Raises the same errors as
        `Lock.acquire`.
        """
        return self._acquire(timeout, Wait())

    def _acquire(self, timeout: float | None, wait: Wait) -> bool:
        self._after_fork()
        limit = self._timeout if timeout is None else timeout
        deadline = math.inf if limit is None else time.monotonic() + limit
        contender = Contender.ours("lock", self.name, most=self.limit)
        place = take_place(self._client, contender, self.ttl, wait, deadline, only_if_free=False)
        if place is None:
            return False
        self._places.append(place)
        self._watch_over(place.session)
        return True

    def release(self) -> None:
        """Give one place back. Raises NotHolder if this object has none, and LockLost if it was lost."""
        self._after_fork()
        try:
            place = self._places.pop()
        except IndexError:
            raise NotHolder(f"semaphore {self.name!r} is not held by this object") from None
        try:
            left = place.leave()
        except BaseException:
            # After any exception, even a signal handler's, give up the lease, or it would be renewed forever.
            place.discard()
            raise
        if not left:
            raise LockLost(
                f"semaphore {self.name!r} was lost before its release; others may have had its place"
            )

    def is_valid(self) -> bool:
        """Whether this object has a place and has lost none, by this host's clock. Does not ask the store."""
        places = self._places if self._pid == os.getpid() else []
        return bool(places) and all(place.session.state is not State.LOST for place in places)

    def check(self) -> None:
        """Raise LockLost if a place may be lost, NotHolder if there is none. Does not ask the store."""
        if not self.is_valid():
            if not self._places or self._pid != os.getpid():
                raise NotHolder(f"semaphore {self.name!r} is not held by this object")
            raise LockLost(f"a place of semaphore {self.name!r} is lost: its lease ended")

    def _after_fork(self) -> None:
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._places = []
