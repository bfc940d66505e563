"""A semaphore across hosts: at most so many holders at the same time."""

from jobguard.errors import ConfigurationError, LockLost
from jobguard.etcd.client import EtcdClient
from jobguard.locking.lock_queue import Contender
from jobguard.locking.places import Places


class Semaphore(Places):
    """A semaphore like threading.Semaphore that works across hosts, for at most `limit` holders at a time.

    It has no fencing token, so use it for a limit that may be exceeded briefly, such as concurrent API
    requests. A holder that was paused for longer than its lease keeps running alongside the next ones, and no
    token can tell them apart, because an older holder may still be legitimate. Use a lock to protect data.

    Several threads may hold one object at the same time. Each of them has its own place. A lock of the same
    name would wait in the same queue, so choose another name.

    >>> @client.semaphore("geocoder", 5)
    ... def find(address: str) -> str:
    ...     return f"the place of {address}"
    >>> find("Oslo")
    'the place of Oslo'
    """

    _WHAT = "semaphore"
    _BUSY = "had no room"

    def __init__(
        self, client: EtcdClient, name: str, limit: int, ttl: float = 15.0, *, timeout: float | None = None
    ) -> None:
        super().__init__(client, name, ttl, timeout)
        if not isinstance(limit, int) or limit < 1:
            raise ConfigurationError(f"semaphore {name!r}: a limit of 1 or more is needed, not {limit!r}")
        self.limit = limit

    def __repr__(self) -> str:
        return f"<Semaphore {self.name!r}, at most {self.limit}>"

    def _contender(self) -> Contender:
        return Contender.ours("lock", self.name, most=self.limit)

    def acquire(self, timeout: float | None = None) -> bool:
        """Take one of the `limit` places. Returns False if none was free within `timeout` seconds.

        None means the semaphore's default `timeout`. It treats an outage of the store as `Lock.acquire` does.
        """
        return self._acquire(timeout)

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """Like `acquire`, for asyncio. A call that is cancelled holds nothing, and has left the queue."""
        return await self._acquire_async(timeout)

    def locked(self) -> bool:
        """Ask the store whether all places are taken. Raises Unavailable."""
        return self._must_wait()

    def release(self) -> None:
        """Give one place back. Raises NotHolder if this object has none, and LockLost if it was lost.

        That is the caller's own place, if the calling thread or task has taken one.
        """
        self._release()

    def is_valid(self) -> bool:
        """Whether the caller has a place and has lost none. Does not ask the store."""
        holds = self._meant_holds()
        return bool(holds) and not any(hold.place.report_loss() for hold in holds)

    def check(self) -> None:
        """Raise LockLost if the caller may have lost a place, and NotHolder if it has none."""
        for hold in self._meant_holds_or_raise():
            if hold.place.report_loss():
                raise LockLost(f"a place of semaphore {self.name!r} is lost: {hold.place.why_lost}")
