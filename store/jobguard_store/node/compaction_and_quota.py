"""Keep the space that this member takes within limits: old revisions, the Raft log, and keys and values.

- Old revisions are compacted, by age and by number, and early once half of the quota is used. The leader
  proposes that, so all members compact alike.
- Old log entries are forgotten. Each member does that by itself.
- An alarm goes up when keys, values and their history take more space than this member may use. While it is
  on, the state machine of every member rejects writes that take more space.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from jobguard_store.config import NodeConfig
from jobguard_store.errors import OutcomeUnknown, StoreError
from jobguard_store.machine.commands import AlarmKind, Command, LowerAlarm, RaiseAlarm
from jobguard_store.machine.results import Alarm
from jobguard_store.node.journal import Journal
from jobguard_store.node.rounds import Rounds
from jobguard_store.node.startup import Opened
from jobguard_store.raft.core import Raft
from jobguard_store.raft.messages import Entry

log = logging.getLogger("jobguard_store.quota")

# So many notes of time and revision are kept within the age limit.
NOTES = 60
# Revisions may exceed their limit by a tenth. Otherwise each write would need a compaction.
SLACK = 10
PRESSED_EVERY_S = 1.0
# A member is crowded once it uses more than CROWDED_AT of its quota. History then stays only for as long as
# it takes to write the whole quota at FAST_WRITES bytes per second, and at most for CROWDED_S_MAX.
CROWDED_AT = 0.5
FAST_WRITES = 8 << 20
CROWDED_S_MAX = 60.0

# An entry's own objects take about so many bytes, besides its data.
ENTRY_WEIGHT = 200
# The log is held in memory. Above LOG_WEIGHT_MAX it is trimmed to LOG_WEIGHT_KEPT, even if few entries stay.
LOG_WEIGHT_MAX = 32 << 20
LOG_WEIGHT_KEPT = 16 << 20
# The log may reach this weight while a peer catches up, or the peer would need one snapshot after another.
LOG_WEIGHT_FOR_PEERS_MAX = 128 << 20

# The alarm is lowered only well below the quota. Otherwise it would come and go with every write.
LOWERED_AT = 0.9


class HistoryRetention:
    """Decides when to compact revisions that are too old, or too many.

    Only the leader compacts. But every member notes which revision was the newest at which time, because it
    may lead one day. A restart loses these notes, so history may be kept longer than asked, but never
    shorter.

    `age_s` and `revisions` are the two limits, and 0 means no limit. The member is `crowded` while it uses
    more than CROWDED_AT of its quota.
    """

    def __init__(self, age_s: float, revisions: int, crowded_s: float = CROWDED_S_MAX) -> None:
        self._age_s = age_s
        self._revisions = revisions
        self._notes: deque[tuple[float, int]] = deque()
        # This is the newest revision that is known to be too old.
        self._old = 0
        self._taken = 0
        self._pressed_at = float("-inf")
        self.crowded = False
        self._crowded_s = crowded_s
        # `_recent` is a time within the last `crowded_s`, with its revision. The revision `_not_recent` is at
        # least `crowded_s` old.
        self._recent = (float("-inf"), 0)
        self._not_recent = 0

    def note(self, now: float, revision: int) -> None:
        if now - self._recent[0] >= self._crowded_s:
            self._not_recent = self._recent[1]
            self._recent = (now, revision)
        if not self._age_s:
            return
        if not self._notes or now - self._notes[-1][0] >= self._age_s / NOTES:
            self._notes.append((now, revision))
        # The newest note is younger than the limit, so one note always stays.
        while now - self._notes[0][0] >= self._age_s:
            self._old = self._notes.popleft()[1]

    def take(self, now: float, revision: int, compacted: int, *, pressed: bool) -> int | None:
        """Return the revision up to which the caller should compact history now, or None.

        `revision` is the newest one, and `compacted` the last one that is compacted already. If `pressed`, a
        member is short of space, and all history may go.
        """
        goal = max(self._old, self._not_recent if self.crowded else 0)
        if self._revisions and revision - compacted > self._revisions + self._revisions // SLACK:
            goal = max(goal, revision - self._revisions)
        if pressed and now - self._pressed_at >= PRESSED_EVERY_S:
            self._pressed_at = now
            goal = revision
        if goal <= max(compacted, self._taken):
            return None
        self._taken = goal
        return goal


class LogTrimming:
    """Decides when to forget old entries of the Raft log.

    If more than `count_max` applied entries are held, the older half goes. The other half stays for peers
    that lag a little, which then get those entries instead of a whole snapshot.
    """

    def __init__(self, count_max: int, base_index: int, applied: Sequence[Entry]) -> None:
        self._count_max = count_max
        self.begin(base_index)
        for entry in applied:
            self.applied((entry,))

    def begin(self, base_index: int) -> None:
        self._base = base_index
        # `weight` estimates the bytes of the applied entries. `_held` has each group's last index and weight.
        self.weight = 0
        self._held: deque[tuple[int, int]] = deque()

    def applied(self, entries: Sequence[Entry]) -> None:
        weight = ENTRY_WEIGHT * len(entries) + sum([len(entry.data) for entry in entries])
        self._held.append((entries[-1].index, weight))
        self.weight += weight

    def take(self, durable: int, held_by_peers: int) -> int | None:
        """Return the index up to which the caller should forget log entries now, or None.

        `durable` is the last entry whose changes are in the file. `held_by_peers` is the last entry that all
        connected peers have.
        """
        if durable - self._base <= self._count_max and self.weight <= LOG_WEIGHT_MAX:
            return None
        base = self._base
        while self._held and self._may_go(*self._held[0], durable, held_by_peers):
            self._base, weight = self._held.popleft()
            self.weight -= weight
        return self._base if self._base > base else None

    def _may_go(self, last: int, weight: int, durable: int, held_by_peers: int) -> bool:
        if last > durable:
            return False
        if last > held_by_peers and self.weight <= LOG_WEIGHT_FOR_PEERS_MAX:
            return False
        return last <= durable - self._count_max // 2 or self.weight - weight >= LOG_WEIGHT_KEPT


class Space:
    """Trims this member's log, measures its file, and raises and lowers its alarm for lack of space."""

    def __init__(
        self,
        config: NodeConfig,
        opened: Opened,
        raft: Raft,
        journal: Journal,
        rounds: Rounds,
        propose: Callable[[Command], Awaitable[Any]],
    ) -> None:
        loaded = opened.loaded
        applied = loaded.entries[: loaded.applied_index - loaded.base.index]
        crowded_s = min(max(config.quota_backend_bytes / FAST_WRITES, PRESSED_EVERY_S), CROWDED_S_MAX)
        self.history = HistoryRetention(
            config.auto_compaction_retention_s, config.auto_compaction_revisions, crowded_s
        )
        self.log = LogTrimming(config.snapshot_count, loaded.base.index, applied)
        self.sizes = opened.database.sizes()
        # These bytes count against the quota.
        self.used = max(self.sizes.in_use - self.log.weight, 0)
        self._database = opened.database
        self._machine = loaded.machine
        self._raft = raft
        self._journal = journal
        self._propose = propose
        self._rounds = rounds
        self._alarm = Alarm(raft.node_id, AlarmKind.NOSPACE)
        self._quota = config.quota_backend_bytes
        self._proposing = False

    def trim_log(self) -> None:
        index = self.log.take(self._journal.durable_applied, self._raft.held_by_peers)
        if index is not None and (base := self._raft.compact(index)) is not None:
            self._rounds.in_background(self._journal.trim(base))

    async def give_back(self) -> None:
        await self._journal.sweep()
        self._rounds.in_background(self.measure())

    async def measure(self) -> None:
        """Measure the file, and raise or lower this member's alarm for lack of space if necessary."""
        self.sizes = await asyncio.to_thread(self._database.sizes)
        # Only keys, values and their history count. Free pages are given back to the file system. The Raft
        # log has a limit of its own, and would not shrink if a user deleted keys.
        in_use = max(self.sizes.in_use - self.log.weight, 0)
        # The log's pages take up to twice its weight. With a small quota, that difference could fill it.
        if 0 < self._quota < min(4 * in_use, 8 * (self.sizes.in_use - in_use)):
            exact = await asyncio.to_thread(self._database.in_use_without_log)
            in_use = exact or in_use
        self.used = in_use
        self.history.crowded = 0 < CROWDED_AT * self._quota < in_use
        change = self._alarm_change(in_use)
        if change is None or self._proposing:
            return
        self._proposing = True
        try:
            # If the proposal fails, the next measurement tries again.
            with contextlib.suppress(StoreError, OutcomeUnknown):
                await self._propose(change)
                log.warning(
                    "%s: %d bytes are in use, the quota is %d", type(change).__name__, in_use, self._quota
                )
        finally:
            self._proposing = False

    def _alarm_change(self, in_use: int) -> RaiseAlarm | LowerAlarm | None:
        # `by_hand` is None if the alarm is off.
        by_hand = self._machine.alarms.get(self._alarm)
        if by_hand is None and 0 < self._quota < in_use:
            return RaiseAlarm(*self._alarm)
        if by_hand is False and (not self._quota or in_use < LOWERED_AT * self._quota):
            return LowerAlarm(*self._alarm)
        return None
