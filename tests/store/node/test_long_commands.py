"""A command may change a million keys. Members go on meanwhile, and readers see all of it or nothing."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from weakref import WeakSet

import pytest

from jobguard_store.machine import keyspace
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Command, DeleteRange, GrantLease, Put, Range, Txn
from jobguard_store.machine.keyspace import Keyspace
from jobguard_store.machine.results import Applied
from jobguard_store.node import applier
from jobguard_store.node.journal import Journal
from jobguard_store.node.node import Node
from jobguard_store.serving import watches
from jobguard_store.storage.database import Database
from tests.harness.members import ELECTION_TICKS, Members, eventually, members, put, soon
from tests.harness.patience import ANSWER_S

pytestmark = pytest.mark.covers("E11")

KEYS = 20
ALL = Range(b"k", b"l")


class Held:
    """Makes a delete take as long as the test wants."""

    def __init__(self) -> None:
        self.begun = 0
        self.go_on = threading.Event()
        self._apply = Machine.apply

    def apply(self, machine: Machine, command: Command, *rest: Any) -> Applied:
        applied = self._apply(machine, command, *rest)
        if isinstance(command, DeleteRange):
            self.begun += 1
            assert self.go_on.wait(ANSWER_S / 2), "the members stood still until it was applied"
        return applied


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> Iterator[Held]:
    held = Held()
    monkeypatch.setattr(Machine, "apply", lambda *what: held.apply(*what))
    monkeypatch.setattr(applier, "MANY_KEYS", KEYS - 1, raising=False)
    monkeypatch.setattr(watches, "MANY_EVENTS", KEYS - 1, raising=False)
    yield held
    held.go_on.set()


@pytest.mark.slow
async def test_heartbeats_and_reads_go_on_while_a_command_takes_long(tmp_path: Path, held: Held) -> None:
    async with members(tmp_path) as three:
        leader = three[await three.leader()]
        await soon(leader.propose(Txn((), tuple(Put(b"k%d" % each, b"") for each in range(KEYS)))))
        await soon(leader.propose(GrantLease(7, 60)))
        await three.settled()
        seen = [node.watch(b"a", b"z") for node in three.running]
        leadership = led(three)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        others = asyncio.ensure_future(asyncio.to_thread(held.go_on.wait, ANSWER_S / 2))

        changing = asyncio.ensure_future(leader.propose(DeleteRange(ALL.key, ALL.range_end)))
        await eventually(lambda: held.begun == len(three.running), "all members apply it")
        after = asyncio.ensure_future(put(leader, "m", "1"))
        before = heard(leader)
        await eventually(lambda: min(heard(leader)) > max(before) + ELECTION_TICKS + 2, "heartbeats")
        for node in three.running:
            assert await count(node) == KEYS
        assert not changing.done()
        assert not after.done(), "it was committed later"
        lessor = leader._replica._requests.lessor
        assert lessor.remaining(7, 1e9) != (0, 60), "who renews it now is answered later"

        held.go_on.set()
        await others
        revision = (await soon(changing)).revision
        assert await soon(after) == revision + 1
        assert led(three) == leadership
        for node, events in zip(three.running, seen, strict=True):
            await soon(node.read_barrier())
            assert await count(node) == 0
            batch = await soon(anext(events))
            assert [event.revision for event in batch.events] == [revision] * KEYS
            assert [event.record.key for event in (await soon(anext(events))).events] == [b"m"]


async def test_the_events_of_a_long_command_leave_memory_without_another_write(
    tmp_path: Path, held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory keeps the events until then, even if no other write follows."""
    held.go_on.set()
    index = Database.index

    def index_slowly(database: Database) -> bool:
        time.sleep(0.05)
        return index(database)

    monkeypatch.setattr(Database, "index", index_slowly)
    async with members(tmp_path, 1) as alone:
        node = alone[await alone.leader()]
        await soon(node.propose(Txn((), tuple(Put(b"k%d" % each, b"") for each in range(KEYS)))))
        revision = (await soon(node.propose(DeleteRange(ALL.key, ALL.range_end)))).revision
        tail = node._replica.state.history.recent
        await eventually(lambda: tail._indexed == revision, "the file answers by key")


async def test_long_commands_keep_one_old_table_of_keys_at_most(
    tmp_path: Path, held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old tables must not pile up when long commands follow each other fast and the disk is slow."""
    tables: WeakSet[Keyspace] = WeakSet()
    at_once: list[int] = []
    flushed = Journal.flushed

    class Counted(Keyspace):
        def __init__(self) -> None:
            super().__init__()
            tables.add(self)
            at_once.append(len(tables))

    async def flush_late(journal: Journal) -> int:
        await asyncio.to_thread(held.go_on.wait, ANSWER_S / 2)
        return await flushed(journal)

    monkeypatch.setattr(applier, "MANY_KEYS", -1)
    monkeypatch.setattr(keyspace, "Keyspace", Counted)
    monkeypatch.setattr(Journal, "flushed", flush_late)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    async with members(tmp_path, 1) as alone:
        node = alone[await alone.leader()]
        for _ in range(5):
            await put(node, "k", "")
        held.go_on.set()
    assert max(at_once) == 2, "the new one and the old one"


def led(three: Members) -> list[tuple[int | None, int]]:
    return [(node.status().leader, node.counts.leaders_seen) for node in three.running]


def heard(leader: Node) -> list[int]:
    """Return how many heartbeats each follower has answered."""
    return [sum(traffic.round_trips.buckets) for traffic in leader.traffic().values()]


async def count(node: Node) -> int:
    answer = await soon(node.range(ALL, serializable=True))
    assert len(answer.result.kvs) == answer.result.count
    return int(answer.result.count)
