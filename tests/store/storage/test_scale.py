"""What a start and a key cost, counted in steps and bytes instead of time."""

import gc
import sqlite3
import tracemalloc
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Compact, Origin, Put, decode, encode
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import EntryId, HardState, Snapshot
from jobguard_store.storage import open_sqlite
from jobguard_store.storage.database import Database
from jobguard_store.storage.write_batch import Batch
from tests.store.storage.member import TERM, Member, normal

KIB_PER_KEY_MAX = 0.6
KEYS = 25_000
STEP = 50  # of SQLite's virtual machine


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Return how many steps SQLite has done on all connections since the last call."""
    steps = 0

    def step() -> int:
        nonlocal steps
        steps += STEP
        return 0

    def counting(dbapi: sqlite3.Connection) -> sqlite3.Connection:
        dbapi.set_progress_handler(step, STEP)
        return own(dbapi)

    def since() -> int:
        nonlocal steps
        done, steps = steps, 0
        return done

    own = open_sqlite._own_transactions
    monkeypatch.setattr(open_sqlite, "_own_transactions", counting)
    return since


def grown(path: Path, turns: int) -> Path:
    """Return a file with 200 keys that were each written so often, and with a compacted log."""
    member = Member(path)
    for _ in range(turns):
        member.put(*(f"key{number:03}" for number in range(200)))
        member.flush()
    member.index_all()
    member.database.rebase(Snapshot(EntryId(TERM, member.index), Configuration.of((1,))))
    while member.database.trim():
        pass
    member.database.close()
    return path


def test_a_start_reads_the_state_and_not_its_history(tmp_path: Path, work: Callable[[], int]) -> None:
    files = {turns: grown(tmp_path / f"{turns}.sqlite", turns) for turns in (1, 20)}
    steps = {}
    for turns, path in files.items():
        work()
        database = Database.open(path)
        assert len(database.load().machine.keys) == 200
        steps[turns] = work()
        database.close()
    assert steps[1] > 200, "it counts"
    assert steps[20] < 1.1 * steps[1]


def beyond(machine: Machine, taken: int) -> float:
    """Return how many KiB each key takes in addition to its own bytes."""
    return (taken - sum(len(record.key) + len(record.value) for record in machine.keys)) / KEYS / 1024


@pytest.mark.release
@pytest.mark.slow
def test_how_much_memory_a_key_takes(path: Path) -> None:
    """Measure the keys of a running node, and those that a start has loaded."""
    commands = [encode(Origin(1, 1, n), Put(b"/scale/%09d" % n, b"v" * 64)) for n in range(KEYS)]
    member = Member(path)
    tracemalloc.start()
    try:
        for command in commands:
            member.batch.apply(1, member.machine.apply(decode(command)[1], TERM).rows)
        written, member.batch = member.batch, Batch()
        member.database.write(
            replace(written, entries=[normal(1, Compact(1))], hard_state=HardState(TERM, 1))
        )
        del written
        member.index_all()
        gc.collect()
        assert beyond(member.machine, tracemalloc.get_traced_memory()[0]) < KIB_PER_KEY_MAX
        member.database.close()
        del member
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        with closing(Database.open(path)) as database:
            machine = database.load().machine
            gc.collect()
            after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(machine.keys) == KEYS
    assert beyond(machine, after - before) < KIB_PER_KEY_MAX
