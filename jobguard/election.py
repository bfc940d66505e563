"""Leader election: candidates queue as for a lock, and any program can ask who leads."""

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from types import FrameType

from jobguard.errors import Compacted, NotHolder
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import Compare
from jobguard.lock import Seat
from jobguard.locking.blocks import Block, Wait, check_arguments, in_own_thread, warn_of_odd_timeout
from jobguard.locking.held_places import HeldPlace, callers_holds, refuse_endless_wait
from jobguard.locking.late_settings import refuse_if_made_too_early
from jobguard.locking.lock_queue import Contender, Place, root
from jobguard.locking.waiting import take_turn
from jobguard.session import Session
from jobguard.system.forks import this_process
from jobguard.watch import Watch


class Election(Block):
    """A candidate in a leader election. One thread campaigns. Any thread may call `is_leader` or `resign`.

    If the lease expires, `is_leader()` returns False before the store lets the next candidate lead.

    While it leads, further blocks and decorated calls share the leadership. It resigns when the last ends.

    >>> election = client.election("importer")
    >>> election.campaign("host-7", timeout=10)
    True
    >>> election.resign()
    """

    _ASYNC_CALL = "campaign_async"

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
        # These are the open blocks, oldest first. Each has the leadership that it works under.
        self._blocks: list[HeldPlace] = []
        self._block_campaigns = False
        # This mutex keeps a block from joining a leadership that the last block is just giving up.
        self._counting = threading.RLock()
        self._awaited: HeldPlace | None = None
        # The candidate's earlier keys may still be in the queue.
        self._earlier_keys: list[str] = []

    @property
    def _title(self) -> str:
        return f"election {self.name!r}"

    @property
    def _queue(self) -> str:
        return self._root

    def _waits_behind(self, contenders: int) -> bool:
        return contenders > 0 and not self.is_leader()

    def _before_block(self) -> None:
        if not self.is_leader():
            refuse_endless_wait(self._client, "election", self.name)

    def _new_wait(self, timeout: float | None = None) -> AbstractContextManager[Wait]:
        refuse_if_made_too_early(self._client, self._title)
        warn_of_odd_timeout(timeout)
        return nullcontext(Wait(timeout))

    def _enter(self, wait: Wait, frame: FrameType) -> HeldPlace:
        self._after_fork()
        with self._counting:
            if self.is_leader():
                return self._open_block(frame)
        with self._only_campaign():
            try:
                with self._counting:
                    self._block_campaigns = True
                if not self.is_leader():
                    self._wait_for_turn("", wait)
                return self._open_block(frame)
            finally:
                self._block_campaigns = False

    def _open_block(self, frame: FrameType) -> HeldPlace:
        with self._counting:
            if (place := self._elected) is None:
                raise NotHolder(f"not the leader of {self.name!r}: resign() was called during the campaign")
            self._blocks.append(block := HeldPlace(place, frame))
        return block

    def _leave(self, failed: bool, frame: FrameType) -> None:
        self._after_fork()
        with self._counting:
            self._end_block(frame)
            place = None if self._is_needed_by_blocks() else self._step_down()
        if place is None:
            return
        if failed:
            # The body's exception may be a shutdown, which a caller that handles outages would swallow.
            place.leave_quietly()
        else:
            place.leave()

    def _end_block(self, frame: FrameType) -> None:
        newest_first = self._blocks[::-1]
        # The frames differ if the block is in an ExitStack.
        own = [block for block in newest_first if block.frame is frame]
        if meant := own or self._callers_blocks() or newest_first:
            self._blocks.remove(meant[0])
            meant[0].end()

    def _callers_blocks(self) -> list[HeldPlace]:
        return [hold for hold in callers_holds() if hold in self._blocks]

    def _is_needed_by_blocks(self) -> bool:
        """A block that has lost an earlier leadership does not count, because it may be stuck for good."""
        return self._block_campaigns or any(block.place is self._elected for block in self._blocks)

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
        leadership through another Election, or a task of the caller's event loop does.
        """
        if timeout is None:
            self._before_block()
        with self._new_wait(timeout) as wait:
            self._refuse_to_freeze_loop(wait)
            return self._campaign(value, wait, self._callers_blocks())

    async def campaign_async(self, value: str = "", timeout: float | None = None) -> bool:
        """Like `campaign`, for asyncio. A call that is cancelled has won nothing, and has left the queue."""
        if self.is_leader():
            return True
        if timeout is None:
            self._before_block()
        with self._new_wait(timeout) as wait:
            campaign = partial(self._campaign, value, wait, self._callers_blocks())
            has_won = await self._wait_in_thread(campaign, wait, self._undo_campaign)
        if has_won and (place := self._elected):
            if self._awaited:
                self._awaited.end()
            self._awaited = HeldPlace(place)
            self._awaited.give_to_caller(was_awaited=True)
        return has_won

    def _undo_campaign(self, has_won: bool) -> None:
        with self._counting:
            place = self._step_down() if has_won and not self._is_needed_by_blocks() else None
        if place is not None:
            place.leave_quietly()

    def _campaign(self, value: str, wait: Wait, blocks_around: Iterable[HeldPlace]) -> bool:
        self._after_fork()
        with self._only_campaign():
            leads = self.is_leader() or self._wait_for_turn(value, wait)
        # A block that campaigns again after a loss continues under the new leadership.
        if leads and (place := self._elected):
            for block in blocks_around:
                block.place = place
        return leads

    @contextmanager
    def _only_campaign(self) -> Iterator[None]:
        if not self._campaigning.acquire(blocking=False):
            raise RuntimeError(f"election {self.name!r}: this candidate is campaigning already")
        try:
            yield
        finally:
            self._campaigning.release()

    def _contender(self, value: str) -> Contender:
        return Contender.ours("election", self.name, value)

    def _wait_for_turn(self, value: str, wait: Wait) -> bool:
        # Any earlier leadership has ended.
        self._waiting = wait
        self._elected = None
        contender = self._contender(value)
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
        if (place := self._step_down()) is not None:
            place.leave(timeout)

    async def resign_async(self, timeout: float | None = None) -> None:
        """Like `resign`, for asyncio. If the task is cancelled meanwhile, it still resigns first."""
        await in_own_thread(partial(self.resign, timeout))

    def _step_down(self) -> Place | None:
        """Stop leading or campaigning in this process. Returns the place that the caller must leave."""
        # Cancel first, because a campaign sets `_elected` and then looks whether it was cancelled.
        if (waiting := self._waiting) is not None:
            waiting.cancel()
        place = self._elected
        self._elected = None
        return place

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
            self._blocks = []
            self._block_campaigns = False
            self._counting = threading.RLock()


def _token_and_value(leader: Seat | None) -> tuple[int, str] | None:
    """Return the fields whose change `observe` reports. A leader also rewrites its key after a long wait."""
    return None if leader is None else (leader.token, leader.contender.value)
