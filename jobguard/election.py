"""Leader election: candidates queue as for a lock, and any program can ask who leads."""

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from types import FrameType

from jobguard.errors import Compacted, NotHolder
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import Compare
from jobguard.lock import Seat
from jobguard.locking.blocks import Block, Wait, check_arguments
from jobguard.locking.held_places import HeldPlace, refuse_endless_wait
from jobguard.locking.late_settings import warn_if_made_too_early
from jobguard.locking.lock_queue import Contender, Place, root
from jobguard.locking.waiting import take_turn
from jobguard.session import Session
from jobguard.system.forks import this_process
from jobguard.watch import Watch


class Election(Block):
    """A candidate in a leader election. One thread campaigns. Any thread may call `is_leader` or `resign`.

    If the lease expires, `is_leader()` returns False before the store lets the next candidate lead.

    >>> election = client.election("importer")
    >>> election.campaign("host-7", timeout=10)
    True
    >>> election.resign()
    """

    def __init__(self, client: EtcdClient, name: str, ttl: float = 15.0) -> None:
        check_arguments("election", name, ttl)
        super().__init__()
        self.name = name
        self.ttl = ttl
        self._client = client
        self._root = root(client, "election", name)
        self._pid = this_process()
        self._campaigning = threading.Lock()
        # `_waiting` is set during a campaign, and `_elected` once the candidate leads.
        self._waiting: Wait | None = None
        self._elected: Place | None = None
        self._block: HeldPlace | None = None
        # The candidate's earlier keys may still be in the queue.
        self._earlier_keys: list[str] = []

    def _before_block(self) -> None:
        if not self.is_leader():
            refuse_endless_wait(self._client, "election", self.name)

    def _new_wait(self, timeout: float | None = None) -> AbstractContextManager[Wait]:
        warn_if_made_too_early(self._client, f"election {self.name!r}")
        return nullcontext(Wait(timeout))

    def _enter(self, wait: Wait, frame: FrameType) -> HeldPlace:
        if not self._campaign("", wait) or (place := self._elected) is None:
            raise NotHolder(f"not the leader of {self.name!r}: resign() was called during the campaign")
        self._end_block()
        self._block = block = HeldPlace(place, frame)
        return block

    def _leave(self, failed: bool, frame: FrameType) -> None:
        self._end_block()
        self.resign()

    def _end_block(self) -> None:
        if block := self._block:
            block.end()

    def _sessions(self) -> Iterable[Session]:
        place = self._elected
        return () if place is None else (place.session,)

    def campaign(self, value: str = "", timeout: float | None = None) -> bool:
        """Wait until this candidate leads. Returns False after `timeout` seconds, or if `resign` was called.

        Other programs can read the leader's `value`.

        Without a timeout, the wait outlasts any outage of the store. Only this object's first campaign raises
        Unavailable or OutcomeUnknown, if the store does not answer at the start. With a timeout, every
        campaign does, and raises LeaseExpired if its lease ends during the wait.

        Raises RuntimeError if the call would never return, because a `with` block around it holds the same
        leadership through another Election.
        """
        if timeout is None:
            self._before_block()
        with self._new_wait(timeout) as wait:
            return self._campaign(value, wait)

    def _campaign(self, value: str, wait: Wait) -> bool:
        self._after_fork()
        if not self._campaigning.acquire(blocking=False):
            raise RuntimeError(f"election {self.name!r}: this candidate is campaigning already")
        try:
            return self.is_leader() or self._wait_for_turn(value, wait)
        finally:
            self._campaigning.release()

    def _wait_for_turn(self, value: str, wait: Wait) -> bool:
        # Any earlier leadership has ended.
        self._waiting = wait
        self._elected = None
        contender = Contender.ours("election", self.name, value)
        place = None
        try:
            place = take_turn(self._client, contender, self.ttl, wait, self._earlier_keys)
            if place is None:
                return False
            self._elected = place
            if not wait.cancelled:
                self._watch_over(place.session)
                return True
            # resign() was called in between, perhaps before it could see the place.
            self._elected = None
        except BaseException:
            if place is not None:
                place.discard()
            raise
        finally:
            self._waiting = None
        place.leave_quietly()
        return False

    def resign(self, timeout: float | None = None) -> None:
        """Stop leading or campaigning. A signal handler may call this, even twice.

        If the store does not answer, this raises Unavailable or OutcomeUnknown, and the leadership ends
        within the TTL.
        """
        self._after_fork()
        # Cancel first, because a campaign sets `_elected` and then looks whether it was cancelled.
        if (waiting := self._waiting) is not None:
            waiting.cancel()
        place = self._elected
        self._elected = None
        if place is not None:
            place.leave(timeout)

    def is_leader(self) -> bool:
        """Whether this candidate leads, as of the last renewal. Does not ask the store."""
        # In a forked child, the parent's place counts as lost.
        place = self._elected
        return place is not None and not place.is_lost

    def check(self) -> None:
        """Raise NotHolder unless this candidate leads. Does not ask the store."""
        if not self.is_leader():
            raise NotHolder(f"not the leader of {self.name!r}")

    @property
    def key(self) -> str:
        """The leader's key in the store. Key and `create_revision` together identify a leadership."""
        return self._leading_place().key

    @property
    def create_revision(self) -> int:
        """The create_revision of the leader's key, which is also the fencing token."""
        return self._leading_place().create_revision

    fencing_token = create_revision

    @property
    def guard(self) -> Compare:
        """A compare for the leader's own transactions, which is true while this leadership lasts."""
        return self._leading_place().guard

    @property
    def session(self) -> Session:
        """The session that renews this leadership's lease. Each campaign has a new one."""
        return self._leading_place().session

    @property
    def cluster_id(self) -> int:
        """The id of the cluster that issued the fencing token. Only tokens of one cluster can be compared."""
        place = self._elected
        return place.cluster_id if place is not None else self._client.cluster_id()

    def proclaim(self, value: str) -> None:
        """Replace the `value` that other programs read. Raises NotHolder if this candidate does not lead."""
        if not self._leading_place().update(value=value):
            raise NotHolder(f"not the leader of {self.name!r} any more")

    def leader(self) -> Seat | None:
        """Read who leads from the store; None if there is no leader. Any program may ask.

        >>> with client.election("importer"):
        ...     client.election("importer").leader().contender.host == socket.gethostname()
        True
        """
        return self._read_leader()[1]

    def observe(self) -> Iterator[Seat | None]:
        """Yield the current leader or None, and again after each change of the leader or its value.

        Changes that follow one another quickly may be skipped, except for the last.
        """
        revision, seat = self._read_leader()
        while True:
            yield seat
            before = _token_and_value(seat)
            while _token_and_value(seat) == before:
                with (
                    # After a compaction, changes may have been missed, so the leader is read again.
                    suppress(Compacted),
                    Watch(self._client, f"{self._root}/", start_revision=revision + 1) as watch,
                ):
                    watch.poll(60.0)
                revision, seat = self._read_leader()

    def _read_leader(self) -> tuple[int, Seat | None]:
        queue = f"{self._root}/"
        answer = self._client.range(
            queue, prefix_end(queue), limit=1, sort_target="CREATE", sort_order="ASCEND"
        )
        return answer.revision, Seat.read(answer.kvs[0]) if answer.kvs else None

    def _leading_place(self) -> Place:
        place = self._elected
        if place is None or self._pid != this_process():
            raise NotHolder(f"not the leader of {self.name!r}")
        return place

    def _after_fork(self) -> None:
        if self._pid != this_process():
            self._pid = this_process()
            self._campaigning = threading.Lock()
            self._waiting = self._elected = None
            self._earlier_keys = []


def _token_and_value(leader: Seat | None) -> tuple[int, str] | None:
    """Return the fields whose change `observe` reports. A leader also rewrites its key after a long wait."""
    return None if leader is None else (leader.token, leader.contender.value)
