"""Apply committed log entries to the state machine, in order, and pass on what they changed.

The changed rows go to this node's file, the events to watchers, and the result to the caller that waits for
it. A command that is rejected counts as applied, too: the rejection is its result.

One command may delete a million keys. A thread applies such a command to a copy of the machine, while the
event loop ticks, replicates and still reads the old state. Later entries wait. Then the copy replaces the
machine in one step, so a read sees either all of a command or nothing of it.

A node that lags too far behind gets a snapshot in place of the entries, which `Adoption` takes over.
"""

import asyncio
import contextlib
import gc
import logging
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import assert_never

from jobguard_store.counters import Counts, clock
from jobguard_store.errors import StartupError
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Command, Origin, UnknownCommand, decode
from jobguard_store.machine.results import Applied
from jobguard_store.node.compaction_and_quota import LogTrimming, Space
from jobguard_store.node.credentials import Tokens
from jobguard_store.node.forward_to_leader import Requests
from jobguard_store.node.journal import Journal
from jobguard_store.node.peer_connections import PeerConnections
from jobguard_store.node.rounds import Rounds
from jobguard_store.node.startup import Opened
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.core import Raft
from jobguard_store.raft.messages import Entry, EntryKind, HardState, Snapshot, SnapshotOffer
from jobguard_store.serving.history import History
from jobguard_store.serving.watches import Survey, Watchers
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.snapshot import Staged

log = logging.getLogger("jobguard_store.replica")

SLOW_S = 0.1  # as in etcd
# A command that may delete more keys than this is applied on a thread. Deleting this many takes less than a
# heartbeat interval, even on a busy host.
MANY_KEYS = 10_000


class AppliedState:
    """The state after the last log entry applied here, and what changes with it."""

    def __init__(self, opened: Opened) -> None:
        self.machine = opened.loaded.machine
        self.applied_index = opened.loaded.applied_index
        self.history = History(opened.database, self.machine)
        self.watchers = Watchers(self.history)
        self.tokens = Tokens(self.machine)
        self.counts = Counts()


class Applier:
    """Applies log entries to the state machine. No other code changes the machine."""

    def __init__(
        self,
        state: AppliedState,
        raft: Raft,
        journal: Journal,
        requests: Requests,
        peers: PeerConnections,
        space: Space,
        rounds: Rounds,
    ) -> None:
        self._state = state
        self._machine = state.machine
        self._watchers = state.watchers
        self._raft = raft
        self._journal = journal
        self._lessor = requests.lessor
        self._proposals = requests.proposals
        self._peers = peers
        self._space = space
        self._rounds = rounds
        self._loop = asyncio.get_running_loop()
        self._term = 0
        self._waiting: deque[Entry] = deque()
        # This is set while no command is being applied on the thread.
        self._free = asyncio.Event()
        self._free.set()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="applier")
        self._ended = False

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply `entries` in order. A very long command, and the entries behind it, may be applied later."""
        self._waiting.extend(entries)
        self._apply_waiting()

    def _apply_waiting(self) -> None:
        began = clock()
        while self._waiting and self._free.is_set():
            entry = self._waiting.popleft()
            if entry.term > self._term:
                self._term = entry.term
                self._proposals.term_began(entry.term)
                self._peers.changes.term_began(entry.term)
            match entry.kind:
                case EntryKind.NORMAL:
                    self._apply_command(entry)
                case EntryKind.NOOP:
                    self._journal.applied(entry.index)
                    self._begin_leases(entry.term)
                    self._state.applied_index = entry.index
                case EntryKind.CONFIG:
                    self._journal.applied(entry.index)
                    self._peers.configured(Configuration.decode(entry.data))
                    self._peers.changes.applied(entry.term, entry.index)
                    self._state.applied_index = entry.index
                case _:
                    assert_never(entry.kind)
        self._state.counts.slow_applies += clock() - began > SLOW_S

    async def all_applied(self) -> None:
        while not self._free.is_set():
            await self._free.wait()

    def end(self) -> None:
        """End the thread for long commands. If a command is unfinished, the next start applies it again."""
        self._ended = True
        self._thread.shutdown(wait=False, cancel_futures=True)

    def skip_to(self, name: Snapshot, machine: Machine) -> None:
        """Continue from the snapshot `name`, whose state is `machine`, and skip the log entries before it."""
        before = self._machine.keys
        since = self._machine.revision
        self._machine.replace_with(machine)
        self._state.tokens.skipped()
        self._watchers.skipped_to(machine.revision, since)
        self._proposals.skipped()
        self._peers.changes.skipped()
        self._term = name.last.term
        self._state.applied_index = name.last.index
        self._rounds.in_background(asyncio.to_thread(before.free))

    def _apply_command(self, entry: Entry) -> None:
        try:
            origin, command = decode(entry.data)
        except UnknownCommand as unknown:
            raise StartupError(
                f"log entry {entry.index} was written by a newer jobguard ({unknown}): start this node with "
                "that version."
            ) from unknown
        if len(self._machine.keys) > MANY_KEYS and self._machine.deletions_at_most(command) > MANY_KEYS:
            self._free.clear()
            self._lessor.pause(self._loop.time())
            self._rounds.in_background(self._apply_on_thread(entry, origin, command))
        else:
            applied = self._machine.apply(command, entry.term, origin.caller)
            if applied.events:
                self._watchers.publish(applied.revision, applied.events)
            self._applied(entry, origin, command, applied)

    async def _apply_on_thread(self, entry: Entry, origin: Origin, command: Command) -> None:
        def work() -> tuple[Machine, Applied, Survey]:
            machine, applied = self._machine.apply_to_copy(command, entry.term, origin.caller)
            return machine, applied, Survey(applied.events)

        machine, applied, survey = await self._loop.run_in_executor(self._thread, work)
        if self._ended:
            return
        copied = machine.keys is not self._machine.keys
        # This frees the old table of keys, which takes 20 ms per million. The records live on, in the new
        # table or in the events. Keep no other reference to the old table: where long commands follow each
        # other, old tables would pile up.
        self._machine.replace_with(machine)
        self._lessor.resume(self._loop.time())
        if applied.events:
            self._watchers.publish_many(applied.revision, applied.events, survey)
        self._applied(entry, origin, command, applied)
        self._state.counts.slow_applies += 1
        self._free.set()
        self._apply_waiting()
        # Reads may be waiting for this command.
        self._rounds.schedule()
        # Exempt the new copy from garbage collection, as after a start. A rejected command has made no copy.
        if copied:
            gc.freeze()
            self._rounds.in_background(self._release_events())

    async def _release_events(self) -> None:
        """Write the newest events to the file, so that memory need not keep them any longer."""
        with contextlib.suppress(DiskFull):
            self._state.history.recent.indexed(await self._journal.flushed())

    def _applied(self, entry: Entry, origin: Origin, command: Command, applied: Applied) -> None:
        # All this happens in the same step of the event loop in which the machine changed. Otherwise a
        # request in between could renew a lease that the command has deleted.
        self._state.applied_index = entry.index
        self._state.counts.applied(applied)
        self._journal.applied(entry.index, applied.rows)
        if self._lessor.term:
            self._lessor.applied(command, applied, self._loop.time())
        if applied.rows.auth is not None:
            self._state.tokens.applied(applied.result, self._loop.time())
        self._proposals.applied(origin, applied)
        if applied.rows.compact_revision is not None:
            self._rounds.in_background(self._space.give_back())

    def _begin_leases(self, term: int) -> None:
        if self._raft.leads_in(term):
            ids = self._machine.leases.ids()
            ttls = [(lease_id, self._machine.leases.ttl(lease_id) or 0) for lease_id in ids]
            self._lessor.start(term, ttls, self._loop.time())


@dataclass(frozen=True, slots=True)
class _Offered:
    staged: Staged
    settled: asyncio.Future[None]


class Adoption:
    """Switches this node to a snapshot that a peer sent, one snapshot at a time.

    1. `offer`: the snapshot has arrived and is checked. Raft asks for it in its next Ready, the list of what
       the node has to do, unless this node has caught up meanwhile.
    2. `begin`: the replica starts to carry out that Ready. It takes no other Ready from Raft before step 4 is
       done, because Raft already counts on the new state.
    3. `make_durable`: the snapshot becomes this node's file. Reads and watchers still get the old state.
    4. `switch`: machine, readers and watchers change to the new state in one step.
    """

    def __init__(
        self,
        raft: Raft,
        journal: Journal,
        applier: Applier,
        peers: PeerConnections,
        log_trimming: LogTrimming,
        rounds: Rounds,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._applier = applier
        self._peers = peers
        self._log_trimming = log_trimming
        self._rounds = rounds
        self._offered: _Offered | None = None
        self.under_way = False

    async def offer(self, staged: Staged, offer: SnapshotOffer) -> None:
        """Offer Raft a snapshot. Return once the node has switched to it, or caught up anyway."""
        self._rounds.check_running()
        self._offered = _Offered(staged, asyncio.get_running_loop().create_future())
        self._raft.step(offer)
        self._rounds.schedule()
        await self._offered.settled

    def drop_unneeded(self) -> None:
        # Each round calls this after Raft has reacted to the offer. If Raft needs the snapshot, `begin` has
        # set `under_way` by then, and `switch` calls this at the end.
        if self._offered is not None and not self.under_way:
            self._offered.settled.set_result(None)
            self._offered = None

    def begin(self, snapshot: Snapshot) -> None:
        assert self._offered is not None, "Raft asks for a snapshot that no peer brought"
        assert self._offered.staged.name == snapshot
        self.under_way = True

    async def make_durable(self, hard_state: HardState | None) -> None:
        assert self._offered is not None
        await self._applier.all_applied()
        await self._journal.adopt(self._offered.staged, hard_state)

    def switch(self) -> None:
        assert self._offered is not None
        staged = self._offered.staged
        last = staged.name.last
        self._applier.skip_to(staged.name, staged.machine)
        self._peers.configured(staged.name.configuration)
        self._log_trimming.begin(last.index)
        self._raft.persisted(last)
        self.under_way = False
        self.drop_unneeded()
        log.info("switched to a snapshot up to entry %d", last.index)
        # Freeze as after a start, or a million keys would cost the loop 50 ms in each garbage collection.
        gc.freeze()

    def stop(self) -> None:
        if self._offered is not None:
            self._offered.settled.cancel()
