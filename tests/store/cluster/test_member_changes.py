"""Members are added, promoted, moved and removed while the cluster serves, and every node knows it."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.config import NodeConfig
from jobguard_store.errors import (
    LearnerNotReady,
    MemberNotFound,
    NoLeader,
    NotALearner,
    NotEnoughStartedMembers,
    PeerURLExists,
    Removed,
    RequestTimedOut,
    StartupError,
    TooManyLearners,
)
from jobguard_store.node.node import Node
from jobguard_store.node.startup import open_file
from jobguard_store.snapshots.from_peers import SnapshotReceiver
from tests.harness.members import ELECTION_MS, HEARTBEAT_MS, eventually, get, members, put, soon
from tests.harness.ports import REFUSING, free_ports
from tests.store.cluster.newcomers import join, newcomer

pytestmark = pytest.mark.covers("E15")


def voters(node: Node) -> set[str]:
    return {member.name for member in node.members() if not member.is_learner}


@pytest.mark.slow
@pytest.mark.covers("R16")
async def test_a_fourth_member_joins_and_is_promoted_and_the_old_leader_removed(
    tmp_path: Path,
) -> None:
    async with members(tmp_path) as cluster:
        old = await cluster.leader()
        for number in range(50):
            await put(cluster[old], f"k{number}", "x")
        follower = cluster[(await cluster.followers())[0]]
        config = newcomer(cluster, tmp_path, "s4")
        added = await soon(follower.add_member(config.initial_advertise_peer_urls, is_learner=True))
        with pytest.raises(LearnerNotReady):
            await soon(follower.promote_member(added))
        fourth = join(cluster, config)
        await cluster.start(fourth)
        assert cluster[fourth].header().member_id == added
        await eventually(lambda: cluster[fourth].header().revision == 51, "the newcomer's log")
        assert cluster[fourth].status().is_learner
        await promoted(follower, added)
        await eventually(lambda: not cluster[fourth].status().is_learner, "word of its promotion")
        await eventually(lambda: voters(cluster[fourth]) == {"s1", "s2", "s3", "s4"}, "its name")

        gone = cluster[old]
        await soon(gone.remove_member(gone.header().member_id))
        assert isinstance(await soon(gone.failed()), Removed)
        await cluster.stop(old)
        await cluster.leader()
        for node in cluster.running:
            await put(node, "after", "x")
            assert await get(node, "k49") == "x"
            assert len(voters(node)) == 3
        with pytest.raises(StartupError, match="was removed from the cluster"):
            await cluster.start(old)


@pytest.mark.slow
async def test_the_others_know_that_a_new_member_is_copying(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_end = asyncio.Event(), asyncio.Event()
    store = SnapshotReceiver._store

    async def store_slowly(*arguments: Any) -> None:
        has_begun.set()
        await may_end.wait()
        await store(*arguments)

    monkeypatch.setattr(SnapshotReceiver, "_store", store_slowly)
    async with members(tmp_path, size=1, snapshot_count=10) as cluster:
        for number in range(30):
            await put(cluster[0], "a", str(number))
        await eventually(lambda: cluster[0]._replica.raft.log.base.index > 10, "a shorter log")
        config = newcomer(cluster, tmp_path, "s2")
        added = await soon(cluster[0].add_member(config.initial_advertise_peer_urls, is_learner=True))
        assert not cluster[0].copying_members
        await cluster.start(join(cluster, config))
        await soon(has_begun.wait())
        assert list(cluster[0].copying_members) == [added]
        may_end.set()
        await eventually(lambda: not cluster[0].copying_members, "the end of the copy")


async def promoted(node: Node, member: int) -> None:
    while True:
        with suppress(LearnerNotReady):
            await soon(node.promote_member(member))
            return
        await asyncio.sleep(HEARTBEAT_MS / 1000)


@pytest.mark.slow
@pytest.mark.covers("R17")
async def test_an_added_voter_votes_once_it_has_caught_up_and_cannot_cost_the_quorum_before(
    tmp_path: Path,
) -> None:
    async with members(tmp_path, size=1) as cluster:
        config = newcomer(cluster, tmp_path, "s2")
        await put(cluster[0], "a", "1")
        with pytest.raises(NotEnoughStartedMembers):
            await soon(cluster[0].remove_member(cluster[0].header().member_id))
        added = await soon(cluster[0].add_member(config.initial_advertise_peer_urls, is_learner=False))
        await put(cluster[0], "a", "2")
        with pytest.raises(NotEnoughStartedMembers):
            await soon(cluster[0].add_member(("http://127.0.0.1:1",), is_learner=False))
        second = join(cluster, config)
        await cluster.start(second)
        await eventually(lambda: voters(cluster[0]) == {"s1", "s2"}, "its vote")
        assert await get(cluster[second], "a") == "2"
        with pytest.raises(NotALearner):
            await soon(cluster[second].promote_member(added))
        # A restart knows who counts, whatever the flags of the first start say.
        for number in (0, second):
            await cluster.stop(number)
        for number in (0, second):
            await cluster.start(number)
        await cluster.leader()
        assert voters(cluster[0]) == {"s1", "s2"}
        await put(cluster[second], "a", "3")


@pytest.mark.covers("R17")
async def test_the_members_are_known_after_the_log_is_trimmed(tmp_path: Path) -> None:
    """The log then has no configuration any more, and the flags of the first start must not count."""
    async with members(tmp_path, size=1, snapshot_count=10) as cluster:
        added = await soon(cluster[0].add_member((f"http://{REFUSING}",), is_learner=True))
        changed = cluster[0].status().applied_index
        for number in range(30):
            await put(cluster[0], "a", str(number))
        raft = cluster[0]._replica.raft
        await eventually(lambda: raft.log.base.index > changed, "a shorter log")
        await cluster.stop(0)
        node = await cluster.start(0)
        assert [member.is_learner for member in node.members() if member.id == added] == [True]
        await put(node, "a", "and it serves")


@pytest.mark.slow
@pytest.mark.covers("R16")
async def test_a_node_that_was_removed_before_it_had_a_log_learns_of_it(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.leader()
        config = newcomer(cluster, tmp_path, "s4")
        added = await soon(cluster[0].add_member(config.initial_advertise_peer_urls, is_learner=False))
        opened = await open_file(config)  # it knows who it is, and crashes
        assert opened.identity.member_id == added
        await opened.writer.stop(opened.database.close)
        await soon(cluster[1].remove_member(added))
        fourth = join(cluster, config)
        await cluster.start(fourth)
        assert "was removed from the cluster" in str(await soon(cluster[fourth].failed()))
        await cluster.stop(fourth)
        with pytest.raises(StartupError, match="was removed from the cluster"):
            await cluster.start(fourth)


@pytest.mark.slow
async def test_impossible_changes_are_rejected_by_any_member(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.leader()
        taken = cluster.configs[0].initial_advertise_peer_urls
        me = cluster[0].header().member_id
        for node in cluster.running:
            for call, error in (
                (node.remove_member(99), MemberNotFound),
                (node.promote_member(99), MemberNotFound),
                (node.promote_member(me), NotALearner),
                (node.move_member(99, ("http://127.0.0.1:1",)), MemberNotFound),
                (node.move_member(cluster[1].header().member_id, taken), PeerURLExists),
                (node.add_member(taken, is_learner=True), PeerURLExists),
            ):
                with pytest.raises(error):
                    await soon(call)
        spare = await soon(cluster[0].add_member(("http://127.0.0.1:1",), is_learner=True))
        with pytest.raises(TooManyLearners):
            await soon(cluster[1].add_member(("http://127.0.0.1:2",), is_learner=True))
        await soon(cluster[2].remove_member(spare))
        with pytest.raises(MemberNotFound):
            await soon(cluster[1].remove_member(spare))


@pytest.mark.slow
async def test_a_member_whose_address_changed_keeps_its_identity(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        moving, *others = [*await cluster.followers(), await cluster.leader()]
        member = cluster[moving].header().member_id
        await cluster.stop(moving)
        old = cluster.configs[moving]
        new = f"http://127.0.0.1:{free_ports(1)[0]}"
        await soon(cluster[others[0]].move_member(member, (new,)))
        await put(cluster[others[0]], "a", "1")
        cluster.configs[moving] = NodeConfig.from_flags(
            name=old.name,
            data_dir=old.data_dir,
            listen_client_urls=old.listen_client_urls[0],
            listen_peer_urls=new,
            initial_cluster=f"{old.name}={new}",
            initial_cluster_state="existing",
            heartbeat_interval=HEARTBEAT_MS,
            election_timeout=ELECTION_MS,
        )
        await cluster.start(moving)
        assert await get(cluster[moving], "a") == "1"
        assert cluster[moving].header().member_id == member


@pytest.mark.slow
async def test_an_invalid_host_name_does_no_harm(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.leader()
        await soon(cluster[0].add_member((f"http://{'x' * 70}..example:1",), is_learner=True))
        await put(cluster[0], "a", "1")
        await put(cluster[1], "a", "2")


@pytest.mark.slow
async def test_a_member_whose_disk_was_lost_comes_back_under_a_new_id(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        lost = (await cluster.followers())[0]
        other = cluster[await cluster.leader()]
        old = cluster[lost].header().member_id
        await eventually(lambda: all(m.client_urls for m in other.members()))
        await put(other, "a", "1")
        await cluster.stop(lost)
        cluster.configs[lost].database_path.unlink()
        config = newcomer(cluster, tmp_path, cluster.configs[lost].name)
        urls = cluster.configs[lost].initial_advertise_peer_urls
        again = NodeConfig.from_flags(
            name=config.name,
            data_dir=config.data_dir,
            listen_client_urls=f"http://{REFUSING}",
            listen_peer_urls=urls[0],
            initial_cluster=",".join(f"{c.name}={c.initial_advertise_peer_urls[0]}" for c in cluster.configs),
            initial_cluster_state="existing",
            heartbeat_interval=HEARTBEAT_MS,
            election_timeout=ELECTION_MS,
        )
        cluster.configs[lost] = again
        with pytest.raises(StartupError, match="ran before with data that is gone: run"):
            await cluster.start(lost)
        await soon(other.remove_member(old))
        added = await soon(other.add_member(urls, is_learner=False))
        await cluster.start(lost)
        assert cluster[lost].header().member_id == added != old
        await eventually(lambda: len(voters(other)) == 3, "its vote")
        assert await get(cluster[lost], "a") == "1"


@pytest.mark.slow
async def test_without_a_quorum_a_change_fails_and_is_not_made_later(
    tmp_path: Path,
) -> None:
    async with members(tmp_path, patient=False) as cluster:
        last, *others = [await cluster.leader(), *await cluster.followers()]
        for number in others:
            await cluster.stop(number)
        begun = cluster[last].add_member(("http://127.0.0.1:1",), is_learner=True)
        with pytest.raises((RequestTimedOut, NoLeader)) as told:
            await soon(begun)
        with pytest.raises(NoLeader):
            await soon(cluster[last].add_member(("http://127.0.0.1:2",), is_learner=True))
        for number in others:
            await cluster.start(number)
        await cluster.leader()
        await soon(cluster[last].read_barrier())
        urls = {url for member in cluster[last].members() for url in member.peer_urls}
        assert "http://127.0.0.1:2" not in urls
        assert "http://127.0.0.1:1" not in urls or told.type is RequestTimedOut


@pytest.mark.slow
async def test_concurrent_changes_are_made_one_after_the_other(tmp_path: Path) -> None:
    async with members(tmp_path) as cluster:
        await cluster.leader()
        spare = await soon(cluster[0].add_member(("http://127.0.0.1:1",), is_learner=True))
        moves = [
            cluster[number % 3].move_member(spare, (f"http://127.0.0.1:{number}",)) for number in range(2, 20)
        ]
        assert await soon(asyncio.gather(*moves)) == [None] * 18
        # Not at once, because each member reports its name and client URLs by a change too.
        await eventually(
            lambda: len({tuple(node.members()) for node in cluster.running}) == 1, "all know the same members"
        )
