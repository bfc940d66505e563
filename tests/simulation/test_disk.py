"""Compare the simulated disk with a member's real file. The nodes of some histories write to both.

At every restart, the file is read again and must hold the same as the simulated disk. So the tested
transactions are those of a cluster in trouble.
"""

import random
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from jobguard_store.machine.commands import Origin, Put, encode
from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.leader import Limits
from jobguard_store.raft.messages import HardState, Snapshot
from jobguard_store.storage.database import Database
from jobguard_store.storage.snapshot import stage
from jobguard_store.storage.write_batch import Batch
from tests.harness.folders import IN_MEMORY
from tests.simulation.disk import Disk, Staged, State, Write
from tests.simulation.node import Node
from tests.simulation.temper import Temper
from tests.simulation.world import World

HISTORIES = 3
TROUBLE = Temper(  # entries are replaced and trimmed, and snapshots are installed
    voters=3,
    election_ticks=3,
    limits=Limits(),
    crash_rate=0.003,
    leader_crash_max=120,
    duplicate_rate=0.02,
    late_rate=0.1,
    hint_rate=0.5,
    chaos_pause=60,
    client_pause=3,
    compact_rate=0.05,
    change_pause=100,
    trouble=2_000,
)
STATE = 1  # a lease that stands for the whole state: its TTL is the state's digest
DIFFERS = "the file does not hold what the disk holds"


@dataclass(frozen=True, slots=True)
class Cut(Staged):
    """A snapshot, made from both."""

    file: bytes


class Both(Disk):
    """A simulated disk and a member's file that get the same writes."""

    def __init__(self, path: Path, founders: Configuration, seen: Counter[str]) -> None:
        super().__init__(founders)
        self._path = path
        self._founders = founders
        self._seen = seen
        self._random = random.Random(path.name)
        self._waiting = Batch()
        self._opened = ExitStack()

    def start(self) -> None:
        self._commit()
        self.close()
        self._file = self._opened.enter_context(closing(Database.open(self._path)))
        found = self._file.load()
        base = Snapshot(found.base, found.configuration or self._founders)
        state = State(found.applied_index, found.machine.leases.ttl(STATE) or 0)
        ours = self.hard_state, self.base, self.entries, self.state
        assert (found.hard_state, base, found.entries, state) == ours, DIFFERS
        self._seen["starts"] += 1

    def close(self) -> None:
        self._opened.close()

    def write(self, batch: Write) -> None:
        if batch.entries and batch.entries[0].index <= self.last_index:
            self._seen["entries gave way"] += 1
        super().write(batch)
        if batch.staged is not None:
            self._adopt(batch)
        self._waiting.merge(as_the_writer_gets_it(batch))
        if batch.base is not None:
            self._commit()
            self._file.rebase(batch.base)
            self._file.trim()
            self._seen["trimmed"] += 1
        elif self._random.random() < 0.1:  # otherwise later writes join the same transaction
            self._commit()

    def _commit(self) -> None:
        if self._waiting:
            self._file.write(self._waiting)
            self._waiting = Batch()

    def _adopt(self, batch: Write) -> None:
        assert isinstance(batch.staged, Cut)
        self._commit()
        self._file.arriving_path.write_bytes(batch.staged.file)
        self._file.adopt(stage(self._file.arriving_path, batch.staged.name), batch.hard_state)
        self._seen["lives by a snapshot"] += 1

    def cut(self) -> Cut:
        staged = super().cut()
        self._commit()
        path = self._file.leaving_path
        with closing(self._file.cut(path)) as cut:
            cut.copy(staged.name)
        return Cut(staged.name, staged.state, staged.senders_hard_state, path.read_bytes())


def as_the_writer_gets_it(batch: Write) -> Batch:
    rows = Batch(hard_state=batch.hard_state, entries=list(batch.entries))
    if batch.state is not None and batch.state.index:
        rows.applied_index, rows.leases = batch.state.index, {STATE: batch.state.digest}
    return rows


class NodeOnBoth(Node):
    def __init__(self, world: World, node_id: int, founders: Configuration = NOBODY) -> None:
        super().__init__(world, node_id, founders)
        assert isinstance(world, WorldOnBoth)
        self.disk: Both = Both(world.folder / str(node_id), founders, world.seen)
        world.files.callback(self.disk.close)

    def start(self) -> None:
        if self.raft is None:
            self.disk.start()
        super().start()

    def propose(self, data: Sequence[bytes]) -> None:
        """Propose a real command, because a file with anything else is rejected."""
        super().propose([encode(Origin(self.id, self.boot, 0), Put(b"k", each)) for each in data])


class WorldOnBoth(World):
    def __init__(self, seed: int, folder: Path, files: ExitStack) -> None:
        self.folder = folder
        self.files = files
        self.seen: Counter[str] = Counter()
        super().__init__(seed, node=NodeOnBoth, temper=TROUBLE)


def live(seed: int) -> Counter[str]:
    with TemporaryDirectory(dir=IN_MEMORY if IN_MEMORY.is_dir() else None) as folder, ExitStack() as files:
        world = WorldOnBoth(seed, Path(folder), files)
        world.run()
        return world.seen


def test_the_simulated_disk_keeps_what_a_file_keeps() -> None:
    seen = sum((live(seed) for seed in range(HISTORIES)), Counter[str]())
    assert seen["starts"] > 50, seen
    assert min(seen[what] for what in ("entries gave way", "trimmed", "lives by a snapshot")) > 2, seen


@pytest.mark.parametrize(
    ("side", "instead"),
    [
        (Disk, {"hard_state": None}),
        (Disk, {"base": None}),
        (Database, {"hard_state": HardState(1 << 20)}),
        (Database, {"leases": {}}),
    ],
)
def test_a_difference_between_the_two_is_noticed(
    side: type[Disk | Database], instead: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    write = side.write
    monkeypatch.setattr(side, "write", lambda self, batch: write(self, replace(batch, **instead)))
    with pytest.raises(AssertionError, match=DIFFERS):
        live(0)
