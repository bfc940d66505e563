"""A member that lags too far gets a snapshot and switches to it, and all its callers can go on."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.errors import Compacted, InvalidAuthToken, OutcomeUnknown
from jobguard_store.machine.commands import (
    AddUser,
    Compact,
    DeleteRange,
    DisableAuth,
    EnableAuth,
    GrantLease,
    GrantRole,
    Put,
)
from jobguard_store.machine.keyspace import Keyspace
from jobguard_store.node.access_control import GuardedNode
from jobguard_store.node.node import Node
from jobguard_store.raft.messages import AppendReply
from jobguard_store.serving.watches import Subscription
from jobguard_store.snapshots import from_peers, to_peers
from jobguard_store.storage.database import Database
from jobguard_store.storage.open_sqlite import newest_generation
from tests.harness.members import PATIENT, Members, eventually, get, heartbeats, members, put, soon
from tests.store.snapshots.agreement import COUNT, agree, base

pytestmark = [pytest.mark.slow, pytest.mark.covers("R13")]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(to_peers, "RETRY_S", 0.05)


def generation(three: Members, number: int) -> int:
    """Return how many snapshots a member has switched to."""
    return newest_generation(three.configs[number].database_path)


@contextlib.asynccontextmanager
async def deaf(three: Members, number: int) -> AsyncIterator[None]:
    """Cut a member off from what it hears, while more is written than the others keep in their logs."""
    transport = three[number]._replica.peers.transport
    hears, transport.on_message = transport.on_message, lambda _message: None
    leader = next(node for node in three.running if node.status().leader == node.header().member_id)
    lag = three[number]._replica.raft.last_index
    try:
        yield
        await eventually(lambda: not _in_touch(leader, three[number]), "the leader to give it up")
        while base(leader) <= lag:
            await put(leader, "filler", "x")
    finally:
        transport.on_message = hears


def _in_touch(leader: Node, member: Node) -> bool:
    leadership = leader._replica.raft._leadership
    return leadership is not None and member.header().member_id in leadership._in_touch()


async def test_the_old_state_is_freed_on_a_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeing a million records at once held up the loop, and the heartbeats, for a third of a second."""
    freed = []
    free = Keyspace.free

    def noted(keyspace: Keyspace) -> None:
        free(keyspace)
        freed.append((keyspace, threading.current_thread()))

    monkeypatch.setattr(Keyspace, "free", noted)
    async with members(tmp_path, snapshot_count=COUNT) as three:
        number = (await three.followers())[0]
        await put(three[number], "k", "before")
        await eventually(lambda: len(three[number]._replica.state.machine.keys), "the key")
        before = three[number]._replica.state.machine.keys
        async with deaf(three, number):
            pass
        await eventually(lambda: freed, "the old state to go")
        [(gone, thread)] = freed
        assert gone is before
        assert thread is not threading.main_thread()
        assert len(before) == 0
        await agree(three)
        assert await get(three[number], "k") == "before"


async def test_a_stopped_member_comes_back_by_a_snapshot(tmp_path: Path) -> None:
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "gone", "x")
        await three.stop(follower)
        leader = three[await three.leader()]
        await soon(leader.propose(GrantLease(77, 600)))
        await put(leader, "leased", "x", lease=77)
        await soon(leader.propose(DeleteRange(b"gone")))
        for number in range(5 * COUNT):
            await put(leader, f"k{number % 7}", str(number))
        await soon(leader.propose(Compact(40)))
        await eventually(lambda: base(leader) > COUNT, "the log to be trimmed")

        behind = await three.start(follower)
        await eventually(lambda: generation(three, follower), "the state")
        await agree(three)
        assert await get(behind, "leased") == "x"
        assert await get(behind, "k0", revision=60) is not None
        assert await soon(behind.leases()) == [77]
        await put(behind, "by the one that was behind", "1")
        await agree(three)

        for _ in range(2):  # it starts from the snapshot, which is its file now
            await three.stop(follower)
            await three.start(follower)
            await agree(three)
        assert sorted(each.name for each in three.configs[follower].data_dir.glob("*.sqlite")) == [
            "node.1.sqlite"
        ]


async def test_a_snapshot_is_acknowledged_once_it_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, let_through = threading.Event(), threading.Event()
    adopt = Database.adopt

    def adopt_when_let(*arguments: Any) -> None:
        begun.set()
        let_through.wait()
        adopt(*arguments)

    monkeypatch.setattr(Database, "adopt", adopt_when_let)
    async with members(tmp_path, snapshot_count=COUNT) as three:
        number = (await three.followers())[0]
        behind, said = three[number]._replica, list[Any]()
        post = behind._outgoing.post
        monkeypatch.setattr(behind._outgoing, "post", lambda message: said.append(message) or post(message))
        try:
            async with deaf(three, number):
                lag = behind.raft.last_index
            await eventually(begun.is_set, "the state")
            await heartbeats(2)
            assert not [each for each in said if isinstance(each, AppendReply) and each.match > lag]
        finally:
            let_through.set()
        await agree(three)


async def test_watchers_see_every_change_once_over_a_snapshot(tmp_path: Path) -> None:
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        await put(leader, "w/0", "x")
        await agree(three)
        live = three[follower].watch(b"w/", b"w0")
        late = three[follower].watch(b"w/", b"w0", start_revision=2)
        future = three[follower].watch(b"w/", b"w0", start_revision=10_000)
        async with deaf(three, follower):
            for number in range(1, 30):
                await put(leader, f"w/{number}", "x")
        await eventually(lambda: generation(three, follower), "the state")
        await put(leader, "w/30", "x")
        await agree(three)
        assert await keys(live, 30) == [f"w/{number}" for number in range(1, 31)]
        assert await keys(late, 31) == [f"w/{number}" for number in range(31)]
        assert future.progress() is not None, "it is live still, with nothing to see yet"
        assert await get(three[follower], "w/3", revision=5) == "x"


async def keys(watch: Subscription, count: int) -> list[str]:
    seen: list[str] = []
    while len(seen) < count:
        batch = await soon(anext(watch))
        seen += [event.record.key.decode() for event in batch.events]
    return seen


async def test_a_token_that_ended_in_skipped_entries_is_rejected(tmp_path: Path) -> None:
    """The skipped entries switch authentication off and on again, with the same user and password."""
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        for command in (AddUser("root", await leader.hash_password("x")), GrantRole("root", "root")):
            await leader.propose(command)
        await leader.propose(EnableAuth())
        token = await soon(leader.authenticate("root", "x"))
        await agree(three)
        root, on_the_follower = GuardedNode(leader, token), GuardedNode(three[follower], token)
        await get(on_the_follower, "w/0")
        async with deaf(three, follower):
            await soon(root.propose(DisableAuth()))
        await eventually(lambda: generation(three, follower), "the state")
        await soon(leader.propose(EnableAuth()))
        await agree(three)
        with pytest.raises(InvalidAuthToken):
            await get(on_the_follower, "w/0")


async def test_a_watcher_behind_a_compacted_snapshot_gets_compacted(tmp_path: Path) -> None:
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        await put(leader, "w", "x")
        await agree(three)
        watch = three[follower].watch(b"w")
        async with deaf(three, follower):
            revision = 0
            for number in range(30):
                revision = await put(leader, "w", str(number))
            await soon(leader.propose(Compact(revision)))
        with pytest.raises(Compacted):
            await soon(anext(watch))
        await agree(three)


async def test_the_outcome_of_a_skipped_command_is_unknown(tmp_path: Path) -> None:
    """A definite error would be wrong, because the command was applied."""
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        await put(three[follower], "a", "1")
        async with deaf(three, follower):
            waiting = asyncio.ensure_future(three[follower].propose(Put(b"a", b"2")))
            done = three[follower].status().applied_index + 1
            await eventually(lambda: leader.status().applied_index >= done)
            reading = asyncio.ensure_future(get(three[follower], "a"))
        with pytest.raises(OutcomeUnknown):
            await soon(waiting, within=PATIENT["REQUEST_TIMEOUT_S"] / 2)
        assert await soon(reading) == "2"
        await agree(three)


async def test_a_snapshot_that_breaks_off_is_sent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        await put(leader, "a", "1")
        await agree(three)
        attempts: list[str] = []
        write = from_peers._write

        def stumble(state: Any, data: bytes) -> None:
            attempts.append("write")
            if len(attempts) == 1:
                raise OSError(28, "No space left on device")
            if len(attempts) == 2:
                raise EOFError
            write(state, b"x" * len(data) if len(attempts) == 3 else data)

        monkeypatch.setattr(from_peers, "_write", stumble)
        async with deaf(three, follower):
            await put(leader, "a", "2")
        await eventually(lambda: generation(three, follower), "the state")
        assert len(attempts) >= 4
        await agree(three)
        folders = [config.data_dir for config in three.configs]
        await eventually(lambda: not [each for folder in folders for each in folder.glob("*ing.sqlite")])


async def test_a_receiver_without_space_refuses_a_snapshot_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with members(tmp_path, snapshot_count=COUNT) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        asked: list[Path] = []

        def disk_usage(folder: Path) -> Any:
            asked.append(folder)
            return type("usage", (), {"free": 10 if len(asked) < 3 else 1 << 40})

        monkeypatch.setattr(from_peers.shutil, "disk_usage", disk_usage)
        async with deaf(three, follower):
            pass
        await eventually(lambda: generation(three, follower), "the state")
        assert len(asked) == 3
        await agree(three)


@pytest.mark.parametrize("count", [1, COUNT])
async def test_writes_go_on_while_a_snapshot_is_sent(tmp_path: Path, count: int) -> None:
    async with members(tmp_path, snapshot_count=count) as three:
        follower = (await three.followers())[0]
        leader = three[await three.leader()]
        for number in range(200):
            await put(leader, f"k{number}", "x" * 1000)
        enough = asyncio.Event()
        revisions: list[int] = []

        async def write(number: int) -> None:
            while not enough.is_set():
                revisions.append(await put(leader, f"w{number}", "x"))

        writers = [asyncio.ensure_future(write(number)) for number in range(5)]
        async with deaf(three, follower):
            pass
        await eventually(lambda: generation(three, follower), "the state")
        goal = leader.status().applied_index
        await eventually(lambda: three[follower].status().applied_index > goal, "catching up under load")
        enough.set()
        await soon(asyncio.gather(*writers))
        await agree(three)
        assert len(set(revisions)) == len(revisions)
