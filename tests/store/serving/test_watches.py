"""Watchers get each revision whole, once and in order, from any start. A slow one hurts only itself."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NoReturn, cast

import pytest

from jobguard_store.errors import Compacted, ServerStopped
from jobguard_store.machine.results import ChangeEvent, Record, tombstone
from jobguard_store.serving import history, watches
from jobguard_store.serving.history import EVENT_WEIGHT, History, Interest, RecentEvents, weight
from jobguard_store.serving.watches import Subscription, Watchers, prefix_end
from jobguard_store.storage.history import Changes
from tests.harness.members import soon

pytestmark = pytest.mark.covers("E10", "E11")


@dataclass
class Past:
    """In place of the history in the file."""

    revision: int = 1
    compact_revision: int = -1
    revisions: dict[int, list[ChangeEvent]] = field(default_factory=dict)
    reads: int = 0
    compact_during_read: int | None = None
    recent: RecentEvents = field(default_factory=lambda: RecentEvents(1))

    async def changes(self, interest: Interest, start: int, end: int, limit: int) -> Changes:
        self.reads += 1
        await asyncio.sleep(0)
        if self.compact_during_read is not None:
            self.compact_revision = self.compact_during_read
        if start < self.compact_revision:
            raise Compacted(self.compact_revision)
        found: list[ChangeEvent] = []
        for revision in range(start, end + 1):
            found += [e for e in self.revisions.get(revision, []) if interest.covers(e.record.key)]
            if len(found) >= limit:
                return Changes(found, revision)
        return Changes(found, end)


@dataclass
class World:
    past: Past = field(default_factory=Past)

    def __post_init__(self) -> None:
        self.watchers = Watchers(cast(History, self.past))

    def change(self, *keys: str, delete: bool = False, value: bytes = b"v", indexed: bool = True) -> int:
        revision = self.past.revision = self.past.revision + 1
        records = [
            tombstone(key.encode(), revision)
            if delete
            else Record(key.encode(), value, revision, revision, 1, 0)
            for key in keys
        ]
        events = [ChangeEvent(record, None) for record in records]
        self.past.revisions[revision] = events
        self.watchers.publish(revision, events)
        if indexed:
            self.past.recent.indexed(revision)
        return revision


async def take(watch: Subscription, count: int) -> list[int]:
    """Return the revisions of the next `count` events."""
    seen: list[int] = []
    while len(seen) < count:
        batch = await soon(anext(watch))
        seen += [event.revision for event in batch.events]
    return seen


def prefix(text: str) -> Interest:
    return Interest(text.encode(), prefix_end(text.encode()))


@pytest.mark.parametrize(
    ("value", "batches"), [(b"v", [[2, 3, 4]]), (b"v" * (64 << 10), [[2], [3], [4]])], ids=["small", "large"]
)
async def test_gathered_events_become_one_batch_unless_that_is_large(
    value: bytes, batches: list[list[int]]
) -> None:
    world = World()
    watch = world.watchers.watch(Interest(b"a"), 0)
    gathering = asyncio.create_task(watch.gather())
    asyncio.get_running_loop().call_soon(lambda: [world.change("a", value=value) for _ in range(3)])
    await soon(gathering)
    assert watch.progress() is None, "it would pass the events that wait"
    for revisions in batches:
        batch = await soon(anext(watch))
        assert (batch.revision, [event.revision for event in batch.events]) == (revisions[-1], revisions)
    assert watch.progress() == 4


async def test_from_now_on_means_after_this_moment() -> None:
    world = World()
    world.change("a")
    watch = world.watchers.watch(Interest(b"a"), 0)
    revision = world.change("a")
    world.change("b")
    assert await take(watch, 1) == [revision]
    assert watch.progress() == world.past.revision
    assert world.past.reads == 0


@pytest.mark.covers("S5")
async def test_a_watch_goes_from_history_to_live_without_a_gap_or_a_repeat(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(history, "RECENT_WEIGHT", 10 * EVENT_WEIGHT)
    monkeypatch.setattr(watches, "BATCH_EVENTS", 7)
    world = World()
    expected = [world.change(f"a/{number}") for number in range(50)]
    watch = world.watchers.watch(prefix("a/"), 2)
    seen: list[int] = []
    while len(seen) < 100:
        assert watch.progress() is None or len(seen) == len(expected)
        seen += await take(watch, 1)
        if len(expected) < 100:
            expected.append(world.change(f"a/{len(expected)}"))
    assert seen == expected
    assert world.past.reads > 0


async def test_a_future_start_is_silent_until_then() -> None:
    world = World()
    watch = world.watchers.watch(Interest(b"a"), 4)
    assert [world.change("a") for _ in range(3)] == [2, 3, 4]
    assert await take(watch, 1) == [4]


async def test_the_events_of_a_revision_come_together_and_in_order() -> None:
    world = World()
    watch = world.watchers.watch(prefix("a/"), 0)
    world.change("a/2", "b", "a/1", "a/3")
    batch = await soon(anext(watch))
    assert [event.record.key for event in batch.events] == [b"a/2", b"a/1", b"a/3"]


@pytest.mark.parametrize("start", [0, 2])
async def test_filters_hold_live_and_in_history(start: int) -> None:
    world = World()
    no_put = world.watchers.watch(Interest(b"a", no_put=True), start)
    no_delete = world.watchers.watch(Interest(b"a", no_delete=True), start)
    put, delete = world.change("a"), world.change("a", delete=True)
    assert await take(no_put, 1) == [delete]
    assert await take(no_delete, 1) == [put]


async def test_a_slow_watcher_reads_history_instead_of_holding_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watches, "QUEUE_WEIGHT_MAX", 5 * EVENT_WEIGHT)
    monkeypatch.setattr(history, "RECENT_WEIGHT", 20 * EVENT_WEIGHT)
    world = World()
    slow, quick = world.watchers.watch(prefix("a"), 0), world.watchers.watch(prefix("a"), 0)
    expected = []
    for _ in range(200):
        expected.append(world.change("a", value=b""))
        assert await take(quick, 1) == expected[-1:]
    assert slow.progress() is None
    assert await take(slow, 200) == expected
    assert slow.progress() == world.past.revision
    expected = [world.change("a")]
    assert await take(slow, 1) == expected


def test_what_the_file_has_not_indexed_stays_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "RECENT_WEIGHT", 0)
    world = World()
    world.change("a")
    assert world.past.recent.first == 3
    kept = [world.change("b", indexed=False), world.change("c", indexed=False)]
    assert world.past.recent.first == kept[0]
    assert [event.revision for event in world.past.recent.unindexed(world.past.revision)] == kept
    world.past.recent.indexed(kept[0])
    assert [event.revision for event in world.past.recent.unindexed(world.past.revision)] == kept[1:]


async def test_a_watch_may_begin_at_the_compacted_revision_but_not_before() -> None:
    world = World()
    for _ in range(5):
        world.change("a")
    world.past.compact_revision = 4
    early = world.watchers.watch(Interest(b"a"), 3)
    with pytest.raises(Compacted) as compacted:
        await soon(anext(early))
    assert compacted.value.compact_revision == 4
    assert await take(world.watchers.watch(Interest(b"a"), 4), 3) == [4, 5, 6]


async def test_a_watch_that_compaction_overtakes_raises_compacted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "RECENT_WEIGHT", 0)
    world = World()
    for _ in range(5):
        world.change("a")
    watch = world.watchers.watch(Interest(b"a"), 2)
    world.past.compact_during_read = 5
    with pytest.raises(Compacted):
        await soon(anext(watch))


async def test_only_watchers_of_a_changed_key_are_woken() -> None:
    world = World()
    interests = {
        "key": Interest(b"a/1"),
        "prefix": prefix("a/"),
        "longer prefix": prefix("a/1"),
        "other prefix": prefix("b/"),
        "range": Interest(b"a", b"a/2"),
        "from": Interest(b"a/1", b"\0"),
        "everything": Interest(b"\0", b"\0"),
        "the end": Interest(b"\xff", b"\0"),
    }
    watches = {name: world.watchers.watch(interest, 0) for name, interest in interests.items()}
    world.change("a/1")
    concerned = {name for name, watch in watches.items() if watch.progress() is None}
    assert concerned == {"key", "prefix", "longer prefix", "range", "from", "everything"}


class NeverWalked:
    """Makes a collection fail the test if it is iterated."""

    def __iter__(self) -> NoReturn:
        raise AssertionError("one watcher went through all others")

    keys = values = items = copy = __iter__


class UnwalkedDict(NeverWalked, dict[bytes, set[Subscription]]): ...


class UnwalkedSet(NeverWalked, set[Subscription]): ...


async def test_a_watcher_costs_the_same_however_many_there_are() -> None:
    """Every watcher once went through all prefixes: 8,000 that left together stopped a node for 10 s."""
    world = World()
    world.watchers._by_prefix, world.watchers._all = UnwalkedDict(), UnwalkedSet()
    watches = [world.watchers.watch(prefix(f"{number:05}"), 0) for number in range(20)]
    assert len(world.watchers._by_prefix) == len(world.watchers._all) == 20
    world.change("00007")
    assert [each.progress() is None for each in watches[6:9]] == [False, True, False]
    for each in watches:
        await each.aclose()


async def test_closing_and_stopping_end_a_pending_wait() -> None:
    world = World()
    closed, stopped = (world.watchers.watch(Interest(b"a"), 0) for _ in range(2))
    waits: Sequence[asyncio.Task[object]] = [asyncio.ensure_future(anext(w)) for w in (closed, stopped)]
    await asyncio.sleep(0)
    await closed.aclose()
    await closed.aclose()
    world.watchers.stop()
    with pytest.raises(StopAsyncIteration):
        await soon(waits[0])
    with pytest.raises(ServerStopped):
        await soon(waits[1])
    world.change("a")


def test_the_end_of_a_prefix() -> None:
    assert prefix_end(b"a") == b"b"
    assert prefix_end(b"a\xff\xff") == b"b"
    assert prefix_end(b"\xff") == b"\0"


def test_the_weight_of_events_includes_previous_values() -> None:
    """The events of deletes hold the values that were deleted."""
    old = Record(b"key", bytes(1000), 2, 2, 1, 0)
    assert weight([ChangeEvent(tombstone(b"key", 3), old)]) == EVENT_WEIGHT + 3 + 1000
