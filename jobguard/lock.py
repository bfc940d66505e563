"""A fair lock across hosts, with a fencing token; and `holders`, which lists who holds and waits for locks.

Each held lock has a lease of its own. If its renewals fail for a TTL, `check()` raises and `is_valid()`
returns False *before* the store gives the lock to the next contender. A holder that is paused, or in a long C
call, cannot notice this in time. Use the fencing token so that your database refuses its writes.

If an operator releases the lock, its holder learns of that at the next renewal, within a third of the TTL.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from urllib.parse import unquote

import msgspec

from jobguard.errors import LockLost
from jobguard.etcd import wire
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import segment
from jobguard.etcd.wire import Compare, KeyValue
from jobguard.locking.held_places import refuse_endless_wait
from jobguard.locking.lock_queue import Contender, Kind, root
from jobguard.locking.places import Places
from jobguard.session import RELEASED


class Lock(Places):
    """A lock like threading.Lock that works across hosts, and also between threads that share it.

    `with lock:` raises NotAcquired if the lock was not free within `timeout` seconds; by default it waits
    forever. At the end of the block it raises LockLost if the lock was lost meanwhile.

    Threads and tasks that share the object queue inside their process, and each gets its own token. If one
    has lost the lock and another holds it, `check()` raises only in the first.

    >>> lock = client.lock("reports")
    >>> if lock.acquire(timeout=0):  # only if it is free
    ...     lock.release()
    """

    _WHAT = "lock"
    _BUSY = "was not free"

    def __init__(
        self, client: EtcdClient, name: str, ttl: float = 15.0, *, timeout: float | None = None
    ) -> None:
        super().__init__(client, name, ttl, timeout)

    def __repr__(self) -> str:
        holds = self._meant_holds()
        return f"<Lock {self.name!r} {'held' if holds and not holds[0].place.is_lost else 'not held'}>"

    def _contender(self) -> Contender:
        return Contender.ours("lock", self.name)

    def _before_block(self) -> None:
        super()._before_block()
        if self._timeout is None:
            refuse_endless_wait(self._client, "lock", self.name)

    def acquire(self, timeout: float | None = None) -> bool:
        """Take the lock. Returns False if other holders kept it for `timeout` seconds.

        None means the lock's default `timeout`. With 0 the lock is taken only if it is
        free. The store may need up to `Client.timeout` more to answer.

        Raises Unavailable or OutcomeUnknown if the store does not answer at the start. After that, a wait
        without a timeout outlasts any outage. A wait with a timeout raises LeaseExpired if its lease ends.
        Raises RuntimeError if there is no timeout, and a `with` block around the call holds the lock, or a
        task of the caller's event loop does.
        """
        if timeout is None:
            self._before_block()
        return self._acquire(timeout)

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """Like `acquire`, for asyncio. A call that is cancelled holds nothing, and has left the queue."""
        if timeout is None:
            self._before_block()
        return await self._acquire_async(timeout)

    def locked(self) -> bool:
        """Ask the store whether any process holds the lock. Raises Unavailable."""
        return self._must_wait()

    def release(self) -> None:
        """Release the lock. Raises NotHolder if this object does not hold it, and LockLost if it was lost.

        If the store does not answer, this raises Unavailable or OutcomeUnknown, and the lock is free within
        the TTL.
        """
        self._release()

    def is_valid(self) -> bool:
        """Whether the caller holds the lock, as of the last renewal. Does not ask the store."""
        holds = self._meant_holds()
        return bool(holds) and not holds[0].place.report_loss()

    def check(self) -> None:
        """Raise LockLost if the lock may be lost, NotHolder if it was not taken. Does not ask the store."""
        if (place := self._meant_holds_or_raise()[0].place).report_loss():
            raise LockLost(f"lock {self.name!r} (token {place.create_revision}) is lost: {place.why_lost}")

    def _is_released(self) -> bool:
        """Whether an operator has taken the lock from the caller."""
        return self._meant_holds_or_raise()[0].place.why_lost == RELEASED

    @property
    def fencing_token(self) -> int:
        """A number larger than the token of every earlier holder, for jobguard.fencing or your own checks."""
        # Both holders may be asking. If both got the lost token, fencing would refuse neither.
        if len(self._holds) > 1 and not self._callers_holds():
            self.check()
        return self._meant_holds_or_raise()[0].place.create_revision

    @property
    def cluster_id(self) -> int:
        """The id of the cluster that issued the fencing token. Only tokens of one cluster can be compared."""
        holds = self._meant_holds()
        return holds[0].place.cluster_id if holds else self._client.cluster_id()

    @property
    def guard(self) -> Compare:
        """A compare for your own transactions in the store, true while the caller holds the lock."""
        return self._meant_holds_or_raise()[0].place.guard

    def seconds_left(self) -> float:
        """Return in how many seconds the lease expires unless it is renewed; 0 if the lock is not held."""
        holds = self._meant_holds()
        return holds[0].place.session.seconds_left() if holds else 0.0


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
    def read(cls, kv: KeyValue) -> Seat:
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
    above = root(client, kind, "")
    kvs = client.prefix(above + segment(prefix)).kvs
    for name, group in groupby(kvs, key=lambda kv: kv.key[len(above) :].split(b"/")[0]):
        seats = sorted((Seat.read(kv) for kv in group), key=lambda seat: seat.token)
        # A task with a `limit` may have several holders.
        most = max(seats[0].contender.most, 1)
        for holder in seats[:most]:
            yield Queue(unquote(name.decode()), holder, tuple(seats[most:]))
