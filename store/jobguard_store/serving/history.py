"""Read older revisions: the newest events from memory, everything else from the file.

The file is read on other threads, alongside the writer, so a long read holds up neither the event loop nor
writes. If compaction deletes what a read still needs, the read raises Compacted, and returns no part of the
answer.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from jobguard_store.errors import Compacted
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import (
    ChangeEvent,
    ChangeKind,
    HistoricRange,
    OpResult,
    RangeResult,
    TxnResult,
)

if TYPE_CHECKING:
    from jobguard_store.storage.database import Database
    from jobguard_store.storage.history import Changes, Hash

READERS = 2

# Weights are estimates in bytes. RECENT_WEIGHT is enough to resume a watch after a broken connection.
EVENT_WEIGHT = 200
RECENT_WEIGHT = 8 << 20


@dataclass(frozen=True, slots=True)
class Interest:
    """The keys that a watcher wants, and whether it wants puts, deletes or both.

    An empty `range_end` means only `key`. A zero byte means all keys from `key` on.
    """

    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False
    no_put: bool = False
    no_delete: bool = False

    def covers(self, key: bytes) -> bool:
        if not self.range_end:
            return key == self.key
        return key >= self.key and (self.range_end == b"\0" or key < self.range_end)

    def wants_kind_of(self, event: ChangeEvent) -> bool:
        if self.no_put or self.no_delete:
            return not (self.no_put if event.kind is ChangeKind.PUT else self.no_delete)
        return True

    def select(self, events: Sequence[ChangeEvent]) -> list[ChangeEvent]:
        return [event for event in events if self.covers(event.record.key) and self.wants_kind_of(event)]


def weight(events: Sequence[ChangeEvent]) -> int:
    """Return about how many bytes `events` keep in memory, with the previous values."""
    total = EVENT_WEIGHT * len(events)
    for event in events:
        total += len(event.record.key) + len(event.record.value)
        if event.previous is not None:
            total += len(event.previous.value)
    return total


class RecentEvents:
    """The events of the newest revisions, in memory.

    Searches of the file use an index, which is written a little later than the events. An event stays in
    memory at least until it is in the index. So each event can be found here, in the file, or in both.

    The index has all revisions up to `_indexed`, and memory has all from `first` on.
    """

    def __init__(self, revision: int) -> None:
        self._revisions: deque[tuple[int, Sequence[ChangeEvent], int]] = deque()
        self.restart(revision)

    def restart(self, revision: int) -> None:
        self._revisions.clear()
        self._weight = 0
        self._indexed = revision
        self.first = revision + 1

    def append(self, revision: int, events: Sequence[ChangeEvent], weight: int) -> None:
        self._revisions.append((revision, events, weight))
        self._weight += weight

    def indexed(self, revision: int) -> None:
        """Note that a search of the file now finds all events up to `revision`.

        If the events in memory take too much space, drop the oldest of these.
        """
        self._indexed = revision
        while self._weight > RECENT_WEIGHT and self._revisions and self._revisions[0][0] <= revision:
            dropped, _, weight = self._revisions.popleft()
            self._weight -= weight
            self.first = dropped + 1

    def unindexed(self, upto: int) -> tuple[ChangeEvent, ...]:
        """Return the events up to revision `upto` that a search of the file may still miss."""
        # There may be very many, so there is no loop in Python here.
        begin, end = (
            bisect_left(self._revisions, revision, key=itemgetter(0))
            for revision in (self._indexed + 1, upto + 1)
        )
        return tuple(chain.from_iterable(map(itemgetter(1), islice(self._revisions, begin, end))))

    def since(self, revision: int) -> list[tuple[int, Sequence[ChangeEvent]]]:
        assert revision >= self.first
        newest: list[tuple[int, Sequence[ChangeEvent]]] = []
        # Search from the end, because a reader usually lacks only a few revisions.
        for entry in reversed(self._revisions):
            if entry[0] < revision:
                break
            newest.append(entry[:2])
        newest.reverse()
        return newest


class History:
    def __init__(self, database: Database, machine: Machine) -> None:
        self.recent = RecentEvents(machine.revision)
        self._database = database
        self._machine = machine
        self._readers = ThreadPoolExecutor(READERS, thread_name_prefix="history")

    @property
    def revision(self) -> int:
        return self._machine.revision

    @property
    def compact_revision(self) -> int:
        return self._machine.compact_revision

    async def changes(self, interest: Interest, start: int, end: int, limit: int) -> Changes:
        """Read changes of the keys in `interest` from the file, about `limit` at most. Raises Compacted.

        `end` must lie before `recent.first`, because a search of the file may miss newer revisions.
        """
        changes = await self._read(
            lambda: self._database.changes(
                interest.key, interest.range_end, start, end, limit=limit, previous=interest.prev_kv
            )
        )
        if start < self._machine.compact_revision:
            raise Compacted(self._machine.compact_revision)
        return changes

    async def range(self, wanted: HistoricRange) -> RangeResult:
        # Take these events before the file is read. Any that are indexed meanwhile are then found twice,
        # which does no harm.
        unindexed = self.recent.unindexed(wanted.at)
        result = await self._read(lambda: self._database.range_at(wanted, unindexed))
        if wanted.at < self._machine.compact_revision:
            raise Compacted(self._machine.compact_revision)
        return result

    async def hash_kv(self, revision: int) -> Hash:
        return await self._read(lambda: self._database.hash_kv(revision))

    async def fill(self, result: TxnResult) -> TxnResult:
        """Carry out the reads of older revisions that a transaction asked for. Raises Compacted.

        The state machine has only the newest revision. In place of each older read, it has put a
        HistoricRange in `result`.
        """
        if not is_historic(result):
            return result
        responses: list[OpResult] = []
        for response in result.responses:
            if isinstance(response, HistoricRange):
                responses.append(await self.range(response))
            elif isinstance(response, TxnResult):
                responses.append(await self.fill(response))
            else:
                responses.append(response)
        return msgspec.structs.replace(result, responses=tuple(responses))

    def close(self) -> None:
        self._readers.shutdown(cancel_futures=True)

    async def _read[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._readers, work)


def is_historic(result: object) -> bool:
    """Whether `result` is or contains a read of an older revision that is not done yet."""
    if isinstance(result, TxnResult):
        return any(is_historic(response) for response in result.responses)
    return isinstance(result, HistoricRange)
