"""The Raft log in memory. It also knows which entries the node was told to write, and which are on disk.

    base | 1 2 3 4 5 6 7 8 9
                 ^     ^   ^ last
                 |     handed out: the node was told to write the entries up to here
                 durable: the entries up to here are on disk

Entries up to the base are forgotten. A peer that needs one of them gets a snapshot instead. Terms never fall
along the log, so a term can be found by bisection.

The log also holds the cluster's configuration. The last configuration entry counts as soon as it is appended,
committed or not (thesis 4.1). If it is cut off, the one before it counts again.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.messages import Entry, EntryId, EntryKind, Snapshot


class EntryBatch(NamedTuple):
    """Entries that fit into one AppendEntries.

    `size` counts the bytes of their data.
    """

    entries: tuple[Entry, ...]
    size: int


EMPTY = EntryBatch((), 0)


class RaftLog:
    def __init__(
        self, base: EntryId, entries: Sequence[Entry], configuration: Configuration = NOBODY
    ) -> None:
        """Start with the entries on disk, which follow `base`. `configuration` was in effect at `base`."""
        self.base = base
        self._entries = list(entries)
        for index, entry in enumerate(self._entries, base.index + 1):
            assert entry.index == index, f"the log has a gap: entry {entry.index} where {index} belongs"
        self.last_index = base.index + len(self._entries)
        self.durable_index = self.last_index
        self._handed_index = self.last_index
        # This has each batch that was handed out and is not durable yet, oldest first. An item is the batch's
        # last id, and the index up to which the batch still equals the log (see `persisted`).
        self._in_flight: deque[tuple[EntryId, int]] = deque()
        # The last batch is kept, because followers that are equally far can share it.
        self._batch = EMPTY
        # Whether a snapshot has replaced the log, and is still to be handed out.
        self._restored = False
        # The base's configuration comes first, then those in the log, each with its index.
        self._configurations = [(base.index, configuration)]
        self._note_configurations(self._entries)

    # -- Reading

    @property
    def last(self) -> EntryId:
        if not self._entries:
            return self.base
        last = self._entries[-1]
        return EntryId(last.term, last.index)

    def term_at(self, index: int) -> int | None:
        position = index - self.base.index - 1
        if position >= 0:
            return self._entries[position].term if position < len(self._entries) else None
        return self.base.term if position == -1 else None

    def id_at(self, index: int) -> EntryId:
        term = self.term_at(index)
        assert term is not None, f"no entry {index} between {self.base} and {self.last}"
        return EntryId(term, index)

    @property
    def configuration(self) -> Configuration:
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> int:
        return self._configurations[-1][0]

    def configuration_at(self, index: int) -> Configuration:
        return next(held for since, held in reversed(self._configurations) if since <= index)

    def snapshot_at(self, index: int) -> Snapshot:
        return Snapshot(self.id_at(index), self.configuration_at(index))

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, both included."""
        assert first > self.base.index, f"entry {first} is before the log's base {self.base}"
        offset = self.base.index + 1
        return tuple(self._entries[first - offset : last + 1 - offset])

    def batch(self, first: int, entries_max: int, bytes_max: int) -> EntryBatch:
        """Return entries from `first` on: at least one, and as many as fit into `bytes_max` of data."""
        made = self._batch.entries
        if made and made[0].index == first and made[-1].index == self.last_index:
            return self._batch
        entries = self.slice(first, min(self.last_index, first + entries_max - 1))
        size = sum([len(entry.data) for entry in entries])
        if size > bytes_max:
            fitting = 1
            size = len(entries[0].data)
            while size + len(entries[fitting].data) <= bytes_max:
                size += len(entries[fitting].data)
                fitting += 1
            entries = entries[:fitting]
        self._batch = EntryBatch(entries, size)
        return self._batch

    def latest_possible_match(self, other: EntryId) -> EntryId:
        """Return the last entry up to which this log and a log that holds `other` can be equal."""
        end = min(other.index, self.last_index) - self.base.index
        if end <= 0:
            return self.base
        # Terms never fall along a log. So before `other`, the other log has no term above `other.term`. We
        # skip our entries of later terms at once, because each would cost leader and follower a round trip.
        position = bisect_right(self._entries, other.term, hi=end, key=attrgetter("term"))
        if position == 0:
            return self.base
        entry = self._entries[position - 1]
        return EntryId(entry.term, entry.index)

    # -- Writing

    def extend(self, entries: Sequence[Entry]) -> None:
        self._entries.extend(entries)
        self.last_index += len(entries)
        self._note_configurations(entries)

    def _note_configurations(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind is EntryKind.CONFIG:
                self._configurations.append((entry.index, Configuration.decode(entry.data)))

    def merge(self, entries: Sequence[Entry], *, commit_index: int) -> None:
        """Make the log hold `entries`, whose predecessor it holds already."""
        if not entries:
            return
        if entries[0].index > self.last_index:
            self.extend(entries)
            return
        # Cut our entries off only from the first conflict on. A delayed, shorter AppendEntries must not
        # remove entries that a later one brought and that we have acknowledged (5.3).
        for position, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                self._truncate(entry.index, commit_index)
                self.extend(entries[position:])
                return

    def _truncate(self, index: int, commit_index: int) -> None:
        assert index > commit_index, f"entry {index} is committed (up to {commit_index}) and cannot give way"
        if index > self.last_index:
            return
        del self._entries[index - self.base.index - 1 :]
        self.last_index = index - 1
        self._handed_index = min(self._handed_index, self.last_index)
        self.durable_index = min(self.durable_index, self.last_index)
        # Writes under way no longer vouch for entries from `index` on. This holds even if the same entry is
        # added again, because its next write still replaces the copy on disk.
        self._in_flight = deque((last, min(vouched, index - 1)) for last, vouched in self._in_flight)
        self._batch = EMPTY
        while self._configurations[-1][0] >= index:
            self._configurations.pop()

    def compact(self, index: int) -> None:
        """Forget the entries up to `index`. The disk must hold them, or the state that they led to."""
        assert index <= self.durable_index, f"entry {index} is not durable, only {self.durable_index} is"
        base = self.snapshot_at(index)
        del self._entries[: index - self.base.index]
        self.base = base.last
        later = [held for held in self._configurations if held[0] > index]
        self._configurations = [(index, base.configuration), *later]

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by `snapshot`, which counts as durable once the node calls `persisted`."""
        self.base = snapshot.last
        self._entries.clear()
        self.last_index = self._handed_index = snapshot.last.index
        self.durable_index = 0
        self._in_flight = deque((last, 0) for last, _ in self._in_flight)
        self._batch = EMPTY
        self._restored = True
        self._configurations = [(snapshot.last.index, snapshot.configuration)]

    # -- To the disk and back

    @property
    def has_unhanded(self) -> bool:
        return self._handed_index < self.last_index or self._restored

    def hand_out_snapshot(self) -> Snapshot | None:
        """Return the snapshot that must replace the node's log and state, or None. Each is returned once."""
        if not self._restored:
            return None
        self._restored = False
        self._in_flight.append((self.base, self.base.index))
        return self.snapshot_at(self.base.index)

    def hand_out(self) -> tuple[Entry, ...]:
        """Return the entries that the node must write to disk now. Each is returned once."""
        if self._handed_index == self.last_index:
            return ()
        entries = self.slice(self._handed_index + 1, self.last_index)
        self._handed_index = self.last_index
        self._in_flight.append((entries[-1].id, entries[-1].index))
        return entries

    def persisted(self, last: EntryId) -> bool:
        """Record that a batch ending in `last` is on disk. Return whether more of the present log is durable.

        The log may have changed since the node was given the batch to write. For example, entry 5 of term 2
        may replace entry 5 of term 1 while that one is still being written. The report of the first write
        then says nothing about the second. So a report counts only for entries that have stayed in the log
        ever since.
        """
        position = next((at for at, (end, _) in enumerate(self._in_flight) if end == last), None)
        if position is None:
            return False
        for _ in range(position):
            self._in_flight.popleft()
        _, vouched = self._in_flight.popleft()
        if vouched <= self.durable_index:
            return False
        self.durable_index = vouched
        return True
