"""A fair lock across hosts, with a fencing token; and `holders`, which lists who holds and waits for locks.

Each held lock has a lease of its own. If its renewals fail for a TTL, `check()` raises and `is_valid()`
returns False *before* the store gives the lock to the next contender. A holder that is paused, or in a long C
call, cannot notice this in time. Use the fencing token so that your database refuses its writes.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from urllib.parse import unquote

import msgspec

from jobguard.errors import LockLost, NotAcquired, NotHolder, OutcomeUnknown, Unavailable
from jobguard.etcd import wire
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import segment
from jobguard.etcd.wire import Compare, KeyValue
from jobguard.locking.blocks import Block, Wait, check_arguments
from jobguard.locking.lock_queue import Contender, Kind, Place
from jobguard.session import Session, State

log = logging.getLogger("jobguard.lock")

_ROOT: dict[Kind, str] = {"lock": "locks", "election": "elections"}


def root(client: EtcdClient, kind: Kind, name: str) -> str:
    """Return the path below which the contenders for `name` have their keys."""
    return client.key(_ROOT[kind], name)


_blocks: dict[Place, tuple[int, object]] = {}
"""The places held by `with` blocks, with the process id and the thread, greenlet or asyncio task of each
block. The process id matters because a forked child holds nothing."""


def enter_block(place: Place, owner: object = None) -> None:
    """Note that this thread holds a lock or leadership in a `with` block, so it must not wait for it.

    `owner` is the asyncio task instead, if one holds it.
    """
    _blocks[place] = os.getpid(), owner or threading.current_thread()


def leave_block(place: Place | None) -> None:
    _blocks.pop(place, None)  # type: ignore[arg-type]


def refuse_endless_wait(
    client: EtcdClient, kind: Kind, name: str, held: Place | None = None, owner: object = None
) -> None:
    """Raise RuntimeError if this thread would wait for itself, because it holds `name` in a `with` block.

    `owner` is the asyncio task instead, if one would wait.
    """
    here, queue = (os.getpid(), owner or threading.current_thread()), f"{root(client, kind, name)}/"
    for place, where in _blocks.copy().items():
        same_queue = place.key.startswith(queue) and not set(place.client.urls).isdisjoint(client.urls)
        # A block that has lost its lease is no obstacle, because the store lets the thread queue again. But
        # if the block holds the caller's own Lock object, whose place is `held`, that object cannot be taken
        # before its release.
        if where == here and same_queue and (place is held or place.is_in_queue):
            raise RuntimeError(
                f"{kind} {name!r} is held by a `with` block around this one, so this thread would wait for "
                f"itself forever: enter it once, or set a timeout"
            )


class _Gate:
    """A mutex whose waiters can be cancelled."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._taken = False

    def acquire(self, deadline: float, wait: Wait) -> bool:
        """Take it. Returns False at the deadline, or if the wait was cancelled."""
        wait.stop_with(self._wake)
        with self._changed:
            left = None if deadline == math.inf else max(deadline - time.monotonic(), 0)
            self._changed.wait_for(lambda: wait.cancelled or not self._taken, left)
            if self._taken or wait.cancelled:
                return False
            self._taken = True
            return True

    def release(self) -> None:
        self._taken = False
        self._wake()

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()


def take_place(
    client: EtcdClient, contender: Contender, ttl: float, wait: Wait, deadline: float, *, only_if_free: bool
) -> Place | None:
    """Wait for a turn in the queue of a lock or semaphore. Returns None at the deadline, or if cancelled."""
    place = Place.enter(
        client, root(client, "lock", contender.name), contender, ttl, only_if_free=only_if_free
    )
    if place is None:
        return None
    try:
        wait.stop_with(place.cancel)
        if place.wait(deadline):
            return place
    except BaseException:
        # After any exception, even a signal handler's, leave the queue, or others would wait for this lease.
        place.discard()
        raise
    place.leave_quietly()
    return None


class Lock(Block):
    """A lock like threading.Lock that works across hosts, and also between threads that share it.

    `with lock:` raises NotAcquired if the lock was not free within `timeout` seconds; by default it waits
    forever. At the end of the block it raises LockLost if the lock was lost meanwhile.

    >>> lock = client.lock("reports")
    >>> if lock.acquire(timeout=0):  # only if it is free
    ...     lock.release()
    """

    def __init__(
        self, client: EtcdClient, name: str, ttl: float = 15.0, *, timeout: float | None = None
    ) -> None:
        check_arguments("lock", name, ttl, timeout)
        super().__init__()
        self.name = name
        self.ttl = ttl
        self._client = client
        self._timeout = timeout
        self._pid = os.getpid()
        # The thread that holds or wants the lock takes the gate, because one object has only one place.
        self._gate = _Gate()
        self._place: Place | None = None

    def __repr__(self) -> str:
        return f"<Lock {self.name!r} {'held' if self.is_valid() else 'not held'}>"

    def _enter(self, wait: Wait) -> None:
        if not self._acquire(None, wait):
            raise NotAcquired(f"lock {self.name!r} was not free within {self._timeout} s")
        if (place := self._place) is not None:
            enter_block(place, wait.owner)

    def _leave(self, failed: bool) -> None:
        try:
            self.release()
        except (Unavailable, OutcomeUnknown) as error:
            log.warning("lock %r was not released, and expires within %d s: %s", self.name, self.ttl, error)
        except LockLost as error:
            if not failed:
                raise
            # Only log the loss, because the body's exception is more useful to the caller.
            log.warning("%s", error)

    def _sessions(self) -> Iterable[Session]:
        place = self._place
        return () if place is None else (place.session,)

    def acquire(self, timeout: float | None = None) -> bool:
        """Take the lock. Returns False if other holders kept it for `timeout` seconds.

        None means the lock's default `timeout`. With 0 the lock is taken only if it is
        free. The store may need up to `Client.timeout` more to answer.

        Raises Unavailable or OutcomeUnknown if the store does not answer, and LeaseExpired if the lease ended
        during the wait. Raises RuntimeError if there is no timeout, and a `with` block of this thread already
        holds the lock.
        """
        return self._acquire(timeout, Wait())

    def _acquire(self, timeout: float | None, wait: Wait) -> bool:
        self._after_fork()
        limit = self._timeout if timeout is None else timeout
        if limit is None:
            refuse_endless_wait(self._client, "lock", self.name, self._place, wait.owner)
        deadline = math.inf if limit is None else time.monotonic() + limit
        if not self._gate.acquire(deadline, wait):
            return False
        try:
            contender, at_once = Contender.ours("lock", self.name), limit is not None and limit <= 0
            self._place = place = take_place(
                self._client, contender, self.ttl, wait, deadline, only_if_free=at_once
            )
        finally:
            if self._place is None:
                self._gate.release()
        if place is not None:
            self._watch_over(place.session)
        return place is not None

    def release(self) -> None:
        """Release the lock. Raises NotHolder if this object does not hold it, and LockLost if it was lost.

        If the store does not answer, this raises Unavailable or OutcomeUnknown, and the lock is free within
        the TTL.
        """
        self._after_fork()
        place, self._place = self._place, None
        if place is None:
            raise NotHolder(f"lock {self.name!r} is not held by this object")
        leave_block(place)
        try:
            left = place.leave()
        except BaseException:
            # After any exception, even a signal handler's, give up the lease, or it would be renewed forever.
            place.discard()
            raise
        finally:
            self._gate.release()
        if not left:
            raise LockLost(
                f"lock {self.name!r} was lost before its release; another process may have held it"
            )

    def is_valid(self) -> bool:
        """Whether this object holds the lock, by this host's clock. Does not ask the store."""
        place = self._place
        return place is not None and self._pid == os.getpid() and place.session.state is not State.LOST

    def check(self) -> None:
        """Raise LockLost if the lock may be lost, NotHolder if it was not taken. Does not ask the store."""
        if not self.is_valid():
            place = self._held_place()
            raise LockLost(f"lock {self.name!r} (token {place.create_revision}) is lost: its lease ended")

    @property
    def fencing_token(self) -> int:
        """A number larger than the token of every earlier holder, for jobguard.fencing or your own checks."""
        return self._held_place().create_revision

    @property
    def cluster_id(self) -> int:
        """The id of the cluster that issued the fencing token. Only tokens of one cluster can be compared."""
        place = self._place
        return place.cluster_id if place is not None else self._client.cluster_id()

    @property
    def guard(self) -> Compare:
        """A compare for your own transactions in the store, true while this object holds the lock."""
        return self._held_place().guard

    def seconds_left(self) -> float:
        """Return in how many seconds the lease expires unless it is renewed; 0 if the lock is not held."""
        place = self._place
        return place.session.seconds_left() if place is not None else 0.0

    def _held_place(self) -> Place:
        place = self._place
        if place is None or self._pid != os.getpid():
            raise NotHolder(f"lock {self.name!r} is not held by this object")
        return place

    def _after_fork(self) -> None:
        if self._pid != os.getpid():
            self._pid = os.getpid()
            # Another thread of the parent may have held the old gate.
            self._gate = _Gate()
            self._place = None


# --- who holds and waits ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Seat:
    """A contender in a queue, as read from the store. `token` is its fencing token."""

    key: str
    lease: int
    token: int
    mod_revision: int
    contender: Contender

    @classmethod
    def read(cls, kv: KeyValue) -> "Seat":
        try:
            contender = wire.decode(kv.value, Contender)
        except msgspec.DecodeError:
            # Another program wrote this key.
            contender = Contender()
        return cls(kv.key.decode(errors="replace"), kv.lease, kv.create_revision, kv.mod_revision, contender)


@dataclass(frozen=True, slots=True)
class Queue:
    """A lock or leadership, with its holder and the contenders that wait, in order."""

    name: str
    holder: Seat
    waiters: tuple[Seat, ...]


def holders(client: EtcdClient, prefix: str = "", *, kind: Kind = "lock") -> list[Queue]:
    """List the held locks or leaderships whose names begin with `prefix`, by name, as of one revision.

    >>> with client.lock("reports/monthly"):
    ...     [queue.name for queue in jobguard.holders(client, "reports/")]
    ['reports/monthly']
    """
    return sorted(_queues(client, prefix, kind), key=lambda queue: queue.name)


def _queues(client: EtcdClient, prefix: str, kind: Kind) -> Iterator[Queue]:
    above = client.key(_ROOT[kind], "")
    found = client.prefix(above + segment(prefix)).kvs
    for name, group in groupby(found, key=lambda kv: kv.key[len(above) :].split(b"/")[0]):
        seats = sorted((Seat.read(kv) for kv in group), key=lambda seat: seat.token)
        # A task with a `limit` may have several holders.
        most = max(seats[0].contender.most, 1)
        for holder in seats[:most]:
            yield Queue(unquote(name.decode()), holder, tuple(seats[most:]))
