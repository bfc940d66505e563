"""What is written in which batch, and which messages wait for it."""

import asyncio
import itertools
from asyncio import sleep
from typing import Any, cast
from unittest.mock import Mock

import pytest

from jobguard_store.machine.results import ChangeEvent, Record, Rows, tombstone
from jobguard_store.node.journal import (
    ENTRIES_WITH_ROWS_MIN,
    PART_EVENTS,
    SWEEP_PAUSE_MAX_S,
    Journal,
    QueuedBatch,
    Writer,
)
from jobguard_store.raft.messages import AppendReply, Entry, EntryId, EntryKind, HardState, Ready
from jobguard_store.storage.database import Database
from jobguard_store.storage.machine_state import SWEEP_ROWS
from tests.harness.members import soon


class Queue:
    """In place of the writer and its file."""

    def __init__(self) -> None:
        self.queued: list[QueuedBatch] = []
        self.durable: list[QueuedBatch] = []
        self.journal = Journal(cast(Database, None), cast(Writer, self))

    def put(self, item: QueuedBatch) -> None:
        self.queued.append(item)

    async def call(self, work: Any) -> Any:
        return work()

    async def stop(self, last: Any) -> None: ...

    def done(self, count: int) -> None:
        finished, self.queued = self.queued[:count], self.queued[count:]
        self.durable += finished
        for queued in finished:
            self.journal.durable(queued)


def entries(*indexes: int) -> tuple[Entry, ...]:
    return tuple(Entry(index, 1, EntryKind.NORMAL, b"") for index in indexes)


def ack(match: int) -> AppendReply:
    return AppendReply(sender=2, to=1, term=1, match=match)


async def test_messages_wait_for_their_batch_and_for_all_before_it() -> None:
    queue = Queue()
    journal = queue.journal
    assert journal.persist(Ready(messages_after_persist=(ack(0),))) == (ack(0),), "nothing to wait for"
    assert journal.persist(Ready(entries=entries(1), messages_after_persist=(ack(1),))) == ()
    assert journal.persist(Ready(messages_after_persist=(ack(2),))) == (), "the disk still writes 1"
    assert journal.persist(Ready(hard_state=HardState(2, 1))) == ()
    assert [bool(item.batch) for item in queue.queued] == [True, False, True]
    assert [item.messages for item in queue.queued] == [(ack(1),), (ack(2),), ()]
    queue.done(3)
    assert [item.last.index if item.last else None for item in queue.durable] == [1, None, None]
    assert queue.durable[2].hard_state == HardState(2, 1)
    assert journal.persist(Ready(messages_after_persist=(ack(3),))) == (ack(3),)


async def test_a_few_rows_are_written_with_log_entries() -> None:
    queue = Queue()
    for index in range(1, ENTRIES_WITH_ROWS_MIN):
        queue.journal.applied(index, Rows(revision=index + 1))
    queue.journal.persist(Ready(entries=entries(100)))
    assert queue.queued[-1].batch.applied_index is None
    queue.journal.applied(ENTRIES_WITH_ROWS_MIN)
    queue.journal.persist(Ready(entries=entries(101)))
    assert queue.queued[-1].batch.applied_index == ENTRIES_WITH_ROWS_MIN
    assert queue.queued[-1].batch.revision == ENTRIES_WITH_ROWS_MIN
    queue.journal.persist(Ready(entries=entries(102)))
    assert queue.queued[-1].batch.applied_index is None


async def test_rows_without_log_entries_are_written_soon() -> None:
    queue = Queue()
    queue.journal._loop = loop = Mock()
    queue.journal.applied(1, Rows(revision=2))
    loop.call_later.assert_called_once()
    delay_s, flush = loop.call_later.call_args.args
    assert delay_s < 1
    assert queue.queued == []
    flush()
    (queued,) = queue.queued
    assert (queued.batch.applied_index, queued.batch.revision) == (1, 2)


async def test_many_rows_are_written_in_parts_with_log_entries_in_between() -> None:
    queue = Queue()
    gone = [ChangeEvent(tombstone(b"%d" % key, 7), None) for key in range(2 * PART_EVENTS + 1)]
    queue.journal.applied(1, Rows(revision=7, events=tuple(gone)))
    queue.journal.flush()
    whole = asyncio.ensure_future(queue.journal._all_parts())
    later = (ChangeEvent(tombstone(b"later", 8), None),) * PART_EVENTS
    written = []
    for index in (2, 3):
        await asyncio.sleep(0)
        assert not whole.done()
        queue.journal.applied(index, Rows(revision=8, events=later))
        queue.journal.persist(Ready(entries=entries(index)))
        part, log = (item.batch for item in queue.queued)
        assert (part.applied_index, part.revision, len(part.events)) == (None, None, PART_EVENTS)
        assert (log.entries, log.events) == ([*entries(index)], []), "it waits for one part at most"
        written += part.events
        queue.done(2)
    last, others = (item.batch for item in queue.queued)
    assert (last.applied_index, last.revision) == (1, 7)
    assert written + last.events == gone
    assert (others.applied_index, others.events) == (3, [*later, *later]), "no one entry left too many"
    await whole


def rows(count: int, value: bytes = b"") -> Rows:
    event = ChangeEvent(Record(b"k", value, 7, 7, 1, 0), None)
    return Rows(revision=7, events=(event,) * count)


@pytest.mark.parametrize(
    ("meanwhile", "commits", "rows_at_once"),
    [
        pytest.param(rows(1), 100, PART_EVENTS, id="few rows"),
        pytest.param(rows(PART_EVENTS), 20, 20 * PART_EVENTS, id="many rows"),
        pytest.param(rows(16, bytes(64 << 10)), 20, 20 * PART_EVENTS, id="long values"),
    ],
)
async def test_parts_grow_with_the_rows_that_wait_behind_them(
    meanwhile: Rows, commits: int, rows_at_once: int
) -> None:
    """In small parts, the rows behind them would fill the memory, and end in one long transaction."""
    queue = Queue()
    queue.journal.applied(1, rows(100 * PART_EVENTS))
    queue.journal.flush()
    written = []
    while queue.journal.durable_applied == 0:
        written.append(sum(len(item.batch.events) for item in queue.queued[:1]))
        queue.journal.applied(2, meanwhile)
        queue.done(1)
    assert len(written) <= commits
    assert max(written) <= rows_at_once


async def test_the_journal_catches_up_after_many_long_commands() -> None:
    queue = Queue()
    waiting = 0
    for index in range(1, 200):
        queue.journal.applied(index, rows(5 * PART_EVENTS))
        queue.journal.flush()
        waiting += 5 * PART_EVENTS - sum(len(item.batch.events) for item in queue.queued)
        queue.done(len(queue.queued))
    assert waiting < 100 * PART_EVENTS


class Sweeping(Queue):
    """A file with `steps` left to sweep, to which clients add `new_rows` before each turn of a sweep.

    `story` has a `w` for each such write, an `s` for each step, and a `-` for each pause.
    """

    def __init__(self, steps: int, new_rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.story, self._new_rows = "", new_rows
        self.compact_revision, self.swept_revision = steps, 0
        self.pauses_s: list[float] = []
        self.journal._database = cast(Database, self)
        monkeypatch.setattr(asyncio, "sleep", self._pause)

    async def call(self, work: Any) -> Any:
        if self._new_rows and self.swept_revision < self.compact_revision:
            self.story += "w"
            self.journal.applied(1, rows(self._new_rows))
            self.journal.flush()
        await sleep(0)
        return work()

    async def _pause(self, seconds: float) -> None:
        self.story += "-"
        self.pauses_s.append(seconds)

    def compact(self) -> bool:
        if self.swept_revision == self.compact_revision:
            return False
        self.swept_revision += 1
        self.story += "s"
        return True

    def reclaim(self) -> bool:
        return False


@pytest.mark.parametrize(
    ("new_rows", "story"),
    [
        pytest.param(0, "ssss", id="an idle or full store sweeps at full speed"),
        pytest.param(10, "wws-ws-ws-ws-", id="ordinary clients get pauses"),
        pytest.param(SWEEP_ROWS - 1, "wwswswsws", id="busy clients get none"),
        pytest.param(2 * SWEEP_ROWS, "wwswsss", id="a flood does not outrun the sweep"),
    ],
)
@pytest.mark.parametrize("compactions", [1, 3])
async def test_sweeps_share_the_writer_with_the_clients(
    compactions: int, new_rows: int, story: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each compaction once added its own sweep without pauses, and frequent jobs lost their runs."""
    file = Sweeping(4, new_rows, monkeypatch)
    await soon(asyncio.gather(*(file.journal.sweep() for _ in range(compactions))))
    assert file.story == story


async def test_a_sweep_does_not_pause_for_as_long_as_the_disk_was_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    file = Sweeping(2, 10, monkeypatch)
    file.journal._loop = Mock(time=itertools.count(step=3600).__next__)
    await soon(file.journal.sweep())
    assert file.pauses_s == [SWEEP_PAUSE_MAX_S] * 2


async def test_a_caller_waits_for_two_sweeps_at_most_however_often_others_compact(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class CompactedInEachStep(Sweeping):
        def compact(self) -> bool:
            self.compact_revision += self.compact_revision < 100
            return super().compact()

    file = CompactedInEachStep(1, 0, monkeypatch)
    await soon(asyncio.gather(*(file.journal.sweep() for _ in range(10))))
    assert file.story == "ss"


async def test_a_cancelled_sweep_is_finished_for_those_who_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    file = Sweeping(20, 0, monkeypatch)
    first, cancelled, last = (asyncio.ensure_future(file.journal.sweep()) for _ in range(3))
    await first
    file.compact_revision = 40
    for _ in range(5):
        await sleep(0)
    assert 20 < file.swept_revision < 40
    cancelled.cancel()
    await soon(last)
    assert file.swept_revision == 40


async def test_a_snapshot_does_not_wait_for_rows_that_it_holds() -> None:
    """A member is silent until it has switched to a snapshot. On a slow disk it was once silent for good."""
    queue = Queue()
    journal = queue.journal
    adopted: list[Any] = []
    journal._database = cast(Database, Mock(adopt=lambda *state: adopted.append(state)))
    journal.applied(1, rows(3 * PART_EVENTS))
    journal.flush()
    journal.applied(2, rows(1))
    sweeping = asyncio.ensure_future(journal._all_parts())
    await asyncio.sleep(0)
    assert not sweeping.done()
    await soon(journal.adopt(Mock(name=Mock(last=EntryId(1, 5))), None))
    assert len(adopted) == 1
    await soon(sweeping)
    queue.done(1)
    journal.flush()
    assert not queue.queued, "rows of the state that was"
    journal.applied(6, rows(1))
    journal.flush()
    assert [item.batch.applied_index for item in queue.queued] == [6]


async def test_closing_writes_all_rows_of_a_command() -> None:
    queue = Queue()
    queue.journal._database = cast(Database, type("File", (), {"close": None}))
    gone = (ChangeEvent(tombstone(b"k", 7), None),) * (3 * PART_EVENTS)
    queue.journal.applied(1, Rows(revision=7, events=gone))
    queue.journal.flush()
    queue.journal.applied(2, Rows(revision=8))
    await queue.journal.close()
    batches = [item.batch for item in queue.queued]
    assert [batch.applied_index for batch in batches] == [None, 1, 2]
    assert sum(len(batch.events) for batch in batches) == len(gone)


async def test_closing_writes_applied_rows_and_nothing_later() -> None:
    queue = Queue()
    queue.journal._database = cast(Database, type("File", (), {"close": None}))
    queue.journal.applied(1, Rows(revision=2))
    await queue.journal.close()
    assert queue.queued[0].batch.applied_index == 1
    queue.journal.applied(2, Rows(revision=3))
    queue.journal.flush()
    assert len(queue.queued) == 1
