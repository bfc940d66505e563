"""Members of different builds: none gets commands that it cannot read, and errors name the old ones."""

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store import config
from jobguard_store.errors import NotAllKnow, StartupError, TooOld
from jobguard_store.machine.commands import LEVEL, AddUser, decode
from jobguard_store.node.node import Node
from jobguard_store.node.startup import open_file
from jobguard_store.raft.configuration import FIRST_LEVEL, Configuration
from jobguard_store.raft.messages import EntryKind
from tests.harness.members import ELECTION_MS, Members, eventually, get, members, put, soon
from tests.store.cluster.newcomers import join, newcomer

NEW = AddUser("u", None)
THE_CLUSTER = f"the cluster needs a newer jobguard: its log is at level {LEVEL}, and this one reads level 1."


def level_of(node: Node) -> int:
    return node._replica.raft.configuration.level


def build(cluster: Members, number: int, level: int) -> None:
    """Choose the build that a member runs after its next start."""
    cluster.configs[number] = replace(cluster.configs[number], level=level)


async def restart(cluster: Members, number: int, level: int) -> None:
    await cluster.stop(number)
    build(cluster, number, level)
    await cluster.start(number)


async def raised(cluster: Members) -> None:
    await eventually(lambda: all(level_of(node) == LEVEL for node in cluster.running), "the new level")


async def log_of(cluster: Members, number: int) -> list[int]:
    """Read the levels of the configurations and commands in a stopped member's log."""
    opened = await open_file(cluster.configs[number])
    await opened.writer.stop(opened.database.close)
    entries = opened.loaded.entries
    assert entries[0].index == 1, "all of it"
    said = [Configuration.decode(entry.data).level for entry in entries if entry.kind is EntryKind.CONFIG]
    return [*said, *(decode(entry.data)[1].level for entry in entries if entry.kind is EntryKind.NORMAL)]


@pytest.mark.slow
async def test_a_new_cluster_takes_new_commands_at_once_from_any_member(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        for number in range(3):
            await soon(cluster[number].propose(AddUser(f"u{number}", None)))
        assert [level_of(node) for node in cluster.running] == [LEVEL] * 3


async def test_a_single_member_raises_the_level_by_itself(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as cluster:
        await soon(cluster[0].propose(NEW))


@pytest.mark.slow
async def test_a_pause_of_the_host_fails_no_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "LEADER_WAIT_ELECTIONS", 5)

    async with members(tmp_path, 1, patient=False) as alone:
        asked = asyncio.ensure_future(alone[0].propose(NEW))
        await asyncio.sleep(0)
        assert level_of(alone[0]) < LEVEL, "it waits"
        time.sleep(5.5 * ELECTION_MS / 1000)  # noqa: ASYNC251 - the whole loop stands still
        await soon(asked)


@pytest.mark.slow
async def test_only_new_commands_are_rejected_while_one_member_is_older(tmp_path: Path) -> None:
    """In a rolling upgrade, new commands wait for the last member, and the error names it."""
    cluster = Members(tmp_path, 3)
    for number in range(3):
        build(cluster, number, FIRST_LEVEL)
        await cluster.start(number)
    try:
        await put(cluster[0], "k", "old")
        for number in (0, 1):
            await restart(cluster, number, LEVEL)
            await cluster.leader()
        for number in (0, 1):
            await eventually(
                lambda n=number: cluster[n]._replica.peers.levels._level_of_peer(  # type: ignore[misc]
                    cluster[2].header().member_id
                ),
                "a word from the older one",
            )
            with pytest.raises(NotAllKnow, match=": start s3 with this version of jobguard first"):
                await soon(cluster[number].propose(NEW))
            await put(cluster[number], "k", f"new {number}")
        await restart(cluster, 0, FIRST_LEVEL)  # it is not too late to go back
        await restart(cluster, 0, LEVEL)
        await cluster.leader()
        assert await get(cluster[2], "k") == "new 1"
        await cluster.stop(2)
        assert set(await log_of(cluster, 2)) == {FIRST_LEVEL}
        build(cluster, 2, LEVEL)
        await cluster.start(2)
        await raised(cluster)
        for node in cluster.running:
            await soon(node.propose(AddUser(f"at {node.header().member_id}", None)))
        await cluster.stop(2)
        build(cluster, 2, FIRST_LEVEL)
        with pytest.raises(TooOld, match=THE_CLUSTER):
            await cluster.start(2)
    finally:
        await cluster.stop_all()


@pytest.mark.slow
async def test_new_commands_wait_for_a_member_that_is_down(tmp_path: Path) -> None:
    cluster = Members(tmp_path, 3, patient=False)
    try:
        for number in (0, 1):
            await cluster.start(number)
        await cluster.leader()
        await put(cluster[0], "k", "v")
        with pytest.raises(NotAllKnow, match=": start s3 with this version of jobguard first"):
            await soon(cluster[0].propose(NEW))
        await cluster.start(2)
        await raised(cluster)
        await soon(cluster[0].propose(NEW))
        await cluster.stop(2)
        await soon(cluster[0].propose(AddUser("v", None)))  # once raised it stays
    finally:
        await cluster.stop_all()


@pytest.mark.slow
async def test_a_downgraded_member_stops_before_it_stores_what_it_cannot_read(tmp_path: Path) -> None:
    """The leader still goes by the level that the member reported before its downgrade."""
    cluster = Members(tmp_path, 3)
    try:
        build(cluster, 2, FIRST_LEVEL)
        for number in range(3):
            await cluster.start(number)
        await put(cluster[2], "k", "v")
        older = cluster[2]
        for node in (cluster[0], cluster[1]):
            node._replica.peers.levels._level_of_peer = lambda _: LEVEL
        while older.header().member_id == older.status().leader:
            await soon(older.hand_over())
        failure = await soon(older.failed())
        assert str(failure) == THE_CLUSTER
        await soon(cluster[0].propose(NEW))
        await cluster.stop(2)
        assert set(await log_of(cluster, 2)) == {FIRST_LEVEL}

        again = await cluster.start(2)  # its file is none the wiser; the others are
        assert str(await soon(again.failed())) == THE_CLUSTER
        await cluster.stop(2)
        build(cluster, 2, LEVEL)
        await cluster.start(2)
        revision = await put(cluster[0], "k", "w")
        await eventually(lambda: cluster[2].header().revision == revision, "the upgraded one's log")
    finally:
        await cluster.stop_all()


@pytest.mark.slow
async def test_an_added_member_with_an_older_build_is_rejected(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await soon(cluster[0].propose(NEW))
        config = replace(newcomer(cluster, tmp_path, "s4"), level=FIRST_LEVEL)
        await soon(cluster[0].add_member(config.initial_advertise_peer_urls, is_learner=False))
        await soon(cluster[1].propose(AddUser("v", None)))  # it was asked nothing, and has no say
        fourth = join(cluster, config)
        with pytest.raises(StartupError, match=THE_CLUSTER):
            await cluster.start(fourth)
        build(cluster, fourth, LEVEL)
        await cluster.start(fourth)
        await eventually(lambda: not cluster[fourth].is_learner, "its vote")
