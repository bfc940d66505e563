"""Deliver committed events to watchers, each revision whole, once and in order.

A subscription is live or behind:

- Live: its events are put into its queue as they are applied. If the queue is full, the subscription is
  behind.
- Behind: whenever its consumer asks for more, it reads the next part of history. When it has read the newest
  revision, it becomes live at once, without an `await` in between. So it misses no event.

So a slow watcher costs neither other watchers nor writers anything.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from jobguard_store.errors import Compacted, ServerStopped
from jobguard_store.machine.results import ChangeEvent
from jobguard_store.serving.history import History, Interest, weight

# This is an estimate in bytes. A short queue is enough, because a watcher finds further events in history.
QUEUE_WEIGHT_MAX = 4 << 20
# A busy watcher's events may wait this long, to be sent together with later ones.
GATHER_S = 0.02
# This keeps merged events far below the size that a client accepts in one message.
GATHERED_WEIGHT_MAX = 128 << 10
BATCH_EVENTS = 1000
# If a revision has more events than this, they are searched on another thread.
MANY_EVENTS = 10_000


@dataclass(frozen=True, slots=True)
class WatchBatch:
    """The events that a watcher wants from one or more revisions, in order. A revision is never split.

    `revision` is the store's revision when the batch was made. Each event has its own.
    """

    revision: int
    events: Sequence[ChangeEvent]


class Survey:
    """Finds quickly which watchers are concerned by a revision with very many events.

    Make it on a thread, because it sorts the keys of all events, and there may be a million.
    """

    def __init__(self, events: Sequence[ChangeEvent]) -> None:
        self.weight = weight(events)
        self._keys = sorted([event.record.key for event in events])

    def concerns(self, interest: Interest) -> bool:
        first = bisect_left(self._keys, interest.key)
        return first < len(self._keys) and interest.covers(self._keys[first])


class Subscription:
    """One watcher's events, as an async iterator of WatchBatch.

    It raises Compacted if a revision that it still has to read is compacted, and ServerStopped when the node
    stops.
    """

    def __init__(self, watchers: Watchers, interest: Interest, start: int) -> None:
        self.interest = interest
        self._watchers = watchers
        # All events before this revision are queued, delivered or not wanted.
        self.next = start
        self.live = False
        self._queue: deque[WatchBatch] = deque()
        self._queued_weight = 0
        self._waiting: asyncio.Future[None] | None = None
        self._closed = False
        self._error: Exception | None = None

    def __aiter__(self) -> Subscription:
        return self

    async def __anext__(self) -> WatchBatch:
        while True:
            if self._closed:
                raise StopAsyncIteration
            if self._queue:
                batch = self._queue.popleft()
                self._queued_weight -= weight(batch.events)
                return batch
            if self._error is not None:
                raise self._error
            if not self.live:
                caught = await self._catch_up()
                if caught is not None:
                    return caught
            else:
                await self._wait()

    async def gather(self) -> None:
        """If no events wait, let some gather for a moment. They become one batch, unless that is large."""
        if self.live and not self._queue:
            await asyncio.sleep(GATHER_S)
            if len(self._queue) > 1 and self._queued_weight <= GATHERED_WEIGHT_MAX:
                events = [event for batch in self._queue for event in batch.events]
                self._queue = deque([WatchBatch(self._queue[-1].revision, events)])

    def progress(self) -> int | None:
        """Return the store's revision, or None if the consumer has not got all events up to it yet."""
        if not self.live or self._queue or self._error is not None:
            return None
        return self._watchers.history.revision

    @property
    def pending(self) -> int:
        return sum(len(batch.events) for batch in self._queue)

    async def aclose(self) -> None:
        self._closed = True
        self._watchers.forget(self)
        self._wake()

    def push(self, revision: int, events: list[ChangeEvent]) -> None:
        added = weight(events)
        if self._queue and self._queued_weight + added > QUEUE_WEIGHT_MAX:
            self._fall_behind(revision)
        else:
            self._queue.append(WatchBatch(revision, events))
            self._queued_weight += added
            self._wake()

    def skipped(self, first: int, last: int) -> None:
        """Read the revisions from `first` to `last` from history, because they are not put into the queue."""
        if self.live and max(first, self.next) <= last:
            self._fall_behind(max(first, self.next))

    def _fall_behind(self, revision: int) -> None:
        self.live = False
        self.next = revision
        self._watchers.unsubscribe(self)
        self._wake()

    def end(self, error: Exception) -> None:
        self._error = error
        self._wake()

    async def _wait(self) -> None:
        self._waiting = asyncio.get_running_loop().create_future()
        try:
            await self._waiting
        finally:
            self._waiting = None

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    async def _catch_up(self) -> WatchBatch | None:
        """Read the next part of history, and return its matching events, or None if there are none."""
        history = self._watchers.history
        if self.next < history.compact_revision:
            raise Compacted(history.compact_revision)
        if self.next >= history.recent.first:
            revisions = history.recent.since(self.next)
            if revisions and len(revisions[0][1]) > MANY_EVENTS:
                return await self._search_on_thread(*revisions[0])
            return self._catch_up_from_memory(revisions)
        changes = await history.changes(self.interest, self.next, history.recent.first - 1, BATCH_EVENTS)
        self.next = changes.through + 1
        events = [event for event in changes.events if self.interest.wants_kind_of(event)]
        return WatchBatch(history.revision, events) if events else None

    async def _search_on_thread(self, revision: int, changes: Sequence[ChangeEvent]) -> WatchBatch | None:
        selected = await asyncio.to_thread(self._select, revision, changes)
        # Newer revisions may have been applied meanwhile, so this subscription keeps reading history.
        self.next = revision + 1
        return WatchBatch(self._watchers.history.revision, selected) if selected else None

    def _select(self, revision: int, changes: Sequence[ChangeEvent]) -> list[ChangeEvent]:
        selected = self.interest.select(changes)
        if revision <= self._watchers.history.compact_revision:
            # Their previous values are compacted, although they are still in memory.
            selected = [ChangeEvent(event.record, None) for event in selected]
        return selected

    def _catch_up_from_memory(self, revisions: list[tuple[int, Sequence[ChangeEvent]]]) -> WatchBatch | None:
        # There must be no `await` in here, or events that are applied meanwhile would be missed.
        history = self._watchers.history
        events: list[ChangeEvent] = []
        for revision, changes in revisions:
            if len(changes) > MANY_EVENTS:
                return WatchBatch(history.revision, events) if events else None
            selected = self._select(revision, changes)
            if events and len(events) + len(selected) > BATCH_EVENTS:
                return WatchBatch(history.revision, events)
            events += selected
            self.next = revision + 1
        self.go_live()
        return WatchBatch(history.revision, events) if events else None

    def go_live(self) -> None:
        """Get new events through the queue. The caller has just read all others, with no `await` since."""
        self.live = True
        self._watchers.subscribe(self)


class CheckedSubscription(Subscription):
    """A subscription that calls `check` before it returns events. `check` raises if they are forbidden."""

    def __init__(self, watchers: Watchers, interest: Interest, start: int, check: Callable[[], None]) -> None:
        super().__init__(watchers, interest, start)
        self._check = check

    async def __anext__(self) -> WatchBatch:
        batch = await super().__anext__()
        self._check()
        return batch


class Watchers:
    def __init__(self, history: History) -> None:
        self.history = history
        self._all: set[Subscription] = set()
        # These find live subscriptions by the key, the prefix or the start of the range that they watch.
        # Nearly all ranges are prefixes. To find those that match a key, the key is cut to each length in
        # `_prefix_lengths`, which counts the prefixes of each length.
        self._by_key: dict[bytes, set[Subscription]] = {}
        self._by_prefix: dict[bytes, set[Subscription]] = {}
        self._prefix_lengths: dict[int, int] = {}
        self._by_range: dict[bytes, set[Subscription]] = {}

    def watch(
        self, interest: Interest, start_revision: int, check: Callable[[], None] | None = None
    ) -> Subscription:
        """Subscribe from `start_revision` on, which may lie in the future. 0 means from now on."""
        start = start_revision or self.history.revision + 1
        if check is None:
            subscription = Subscription(self, interest, start)
        else:
            subscription = CheckedSubscription(self, interest, start, check)
        self._all.add(subscription)
        if start > self.history.revision:
            subscription.go_live()
        return subscription

    def __len__(self) -> int:
        return len(self._all)

    @property
    def behind(self) -> int:
        return sum(not subscription.live for subscription in self._all)

    @property
    def pending(self) -> int:
        return sum(subscription.pending for subscription in self._all)

    def publish(self, revision: int, events: Sequence[ChangeEvent]) -> None:
        self.history.recent.append(revision, events, weight(events))
        if not self._all:
            return
        for subscription in self._concerned(events):
            selected = subscription.interest.select(events)
            if selected and revision >= subscription.next:
                subscription.push(revision, selected)

    def publish_many(self, revision: int, events: Sequence[ChangeEvent], survey: Survey) -> None:
        """Publish a revision with very many events. Watchers read them from history, not from queues."""
        self.history.recent.append(revision, events, survey.weight)
        for subscription in tuple(self._all):
            if subscription.live and survey.concerns(subscription.interest):
                subscription.skipped(revision, revision)

    def skipped_to(self, revision: int, since: int) -> None:
        """Have watchers read the revisions after `since` from history, because they came in a snapshot."""
        self.history.recent.restart(revision)
        for subscription in tuple(self._all):
            subscription.skipped(since + 1, revision)

    def subscribe(self, subscription: Subscription) -> None:
        group, key = self._group_of(subscription.interest)
        if key not in group:
            group[key] = set()
            self._count(group, len(key), 1)
        group[key].add(subscription)

    def unsubscribe(self, subscription: Subscription) -> None:
        group, key = self._group_of(subscription.interest)
        there = group.get(key)
        if there is not None:
            there.discard(subscription)
            if not there:
                del group[key]
                self._count(group, len(key), -1)

    def _count(self, group: dict[bytes, set[Subscription]], length: int, change: int) -> None:
        if group is self._by_prefix:
            self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + change
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]

    def forget(self, subscription: Subscription) -> None:
        self.unsubscribe(subscription)
        self._all.discard(subscription)

    def stop(self) -> None:
        for subscription in tuple(self._all):
            self.forget(subscription)
            subscription.end(ServerStopped())

    def _group_of(self, interest: Interest) -> tuple[dict[bytes, set[Subscription]], bytes]:
        if not interest.range_end:
            return self._by_key, interest.key
        if interest.range_end == prefix_end(interest.key):
            return self._by_prefix, interest.key
        return self._by_range, interest.key

    def _concerned(self, events: Sequence[ChangeEvent]) -> set[Subscription]:
        concerned: set[Subscription] = set()
        for event in events:
            key = event.record.key
            concerned |= self._by_key.get(key, NO_SUBSCRIPTIONS)
            for length in self._prefix_lengths:
                concerned |= self._by_prefix.get(key[:length], NO_SUBSCRIPTIONS)
            for start, there in self._by_range.items():
                if start <= key:
                    concerned |= there
        return concerned


NO_SUBSCRIPTIONS: frozenset[Subscription] = frozenset()


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that makes a range of all keys with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
