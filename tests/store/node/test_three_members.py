"""Any of three members answers, one may fail, and leases end late rather than early."""

import asyncio
import contextlib
import threading
from pathlib import Path

import pytest

from jobguard_store.cluster.messages import PeerMessage
from jobguard_store.errors import NoLeader, NoSpace, OutcomeUnknown, RequestTimedOut, StartupError, StoreError
from jobguard_store.machine.commands import (
    Command,
    Compare,
    CompareTarget,
    GrantLease,
    Put,
    Range,
    RevokeLease,
    Txn,
)
from jobguard_store.node import forward_to_leader, journal
from jobguard_store.node.access_control import GuardedNode
from jobguard_store.node.answers import Answer
from jobguard_store.node.node import Node
from jobguard_store.raft.messages import Heartbeat, PreVote, PreVoteRequest, Vote, VoteRequest
from jobguard_store.storage.database import Database
from jobguard_store.storage.file_errors import DiskFull
from jobguard_store.storage.write_batch import Batch
from tests.harness.members import (
    ELECTION_TICKS,
    NEVER,
    Members,
    eventually,
    get,
    heartbeats,
    members,
    pass_time,
    put,
    soon,
)

pytestmark = [pytest.mark.slow, pytest.mark.covers("E13")]


async def test_every_member_takes_reads_and_writes(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        await three.leader()
        for writer in three.running:
            for round_ in range(5):
                value = f"{writer.header().member_id}/{round_}"
                await put(writer, "a", value)
                for reader in three.running:
                    assert await get(reader, "a") == value
        everything = Range(b"\0", b"\0")
        answers = [await soon(node.range(everything, serializable=False)) for node in three.running]
        assert answers[0] == answers[1] == answers[2]
        assert len({node.header().cluster_id for node in three.running}) == 1
        assert len({node.header().member_id for node in three.running}) == 3
        # This waits for the disk of each member, while an answer needs only a quorum.
        await eventually(lambda: len({node.header().term for node in three.running}) == 1, "one term")


async def test_many_writers_everywhere_each_count_once(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        await three.leader()
        revisions: list[int] = []

        async def write(number: int) -> None:
            for _ in range(10):
                revisions.append(await put(three[number % 3], f"k{number}", "x"))

        await asyncio.gather(*(write(number) for number in range(30)))
        assert sorted(revisions) == list(range(2, 302))


async def test_the_members_know_each_other(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        await three.leader()
        await eventually(lambda: all(m.client_urls for n in three.running for m in n.members()))
        lists = [node.members() for node in three.running]
        assert lists[0] == lists[1] == lists[2]
        assert sorted(member.name for member in lists[0]) == ["s1", "s2", "s3"]
        ids = sorted(node.header().member_id for node in three.running)
        assert [member.id for member in lists[0]] == ids


async def test_the_others_go_on_without_the_leader_and_it_comes_back(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        old = await three.leader()
        await put(three[old], "a", "1")
        term = three[old].header().term
        await three.stop(old)
        new = await three.leader()
        assert new != old
        for node in three.running:
            assert await get(node, "a") == "1"
        await put(three[new], "a", "2")
        await three.start(old)
        assert await get(three[old], "a") == "2"
        await eventually(lambda: three[old].header().term > term, "the new term, on its disk")


async def test_a_closed_connection_is_noticed_before_the_election_timeout(tmp_path: Path) -> None:
    """The test sets an election timeout that never comes."""
    async with members(tmp_path) as three:
        old = await three.leader()
        follower = three[(await three.followers())[0]]
        three.elect_after(NEVER)
        await three.stop(old)
        await put(follower, "a", "1")


async def test_a_pre_vote_waits_for_a_member_that_notices_the_leaders_end_a_moment_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead leader's connections close one by one. A pre-vote rejected in between costs a whole round."""
    async with members(tmp_path) as three:
        leader = three[await three.leader()]
        first, second = [three[number]._replica for number in await three.followers()]
        silent, step = leader.header().member_id, second.raft.step
        # Cut off where it receives: a message that the leader has sent before may still be on its way.
        monkeypatch.setattr(second.raft, "step", lambda m: None if m.sender == silent else step(m))
        said: list[PeerMessage] = []
        monkeypatch.setattr(second._outgoing, "post", said.append)
        peers = {"sender": first.identity.member_id, "to": second.identity.member_id}
        ask = PreVoteRequest(**peers, term=second.raft.term + 1, last=second.raft.log.last)
        second.rounds.handle(second._receive, ask)
        second.peers._lost(silent)
        votes = await eventually(lambda: [each for each in said if isinstance(each, PreVote)], "a vote")
        assert votes[0].granted


@pytest.mark.covers("R1")
async def test_a_vote_waits_until_it_is_on_the_voters_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_through = threading.Event()
    slow: list[Database] = []
    write = Database.write

    def write_when_let(database: Database, batch: Batch) -> None:
        if database in slow:
            let_through.wait()
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_when_let)
    async with members(tmp_path) as three:
        first, second = [three[number]._replica for number in await three.followers()]
        said: list[PeerMessage] = []
        monkeypatch.setattr(first._outgoing, "post", said.append)
        slow.append(first._database)
        try:
            peers = {"sender": second.identity.member_id, "to": first.identity.member_id}
            term, last = first.raft.term + 1, first.raft.log.last
            # Its vote in the first election may still be on its way, because the others did not need it.
            vote = Vote(sender=peers["to"], to=peers["sender"], term=term, granted=True)
            request = VoteRequest(**peers, term=term, last=last, at_leaders_wish=True)
            first.rounds.handle(first._receive, request)
            await eventually(lambda: first.raft.voted_for == peers["sender"], "its decision")
            await heartbeats(2)
            assert vote not in said
        finally:
            let_through.set()
        await eventually(lambda: vote in said, "its vote")


@pytest.mark.covers("R7", "S9")
async def test_a_leader_without_a_quorum_neither_reads_nor_renews(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another member may lead by now, and have ended the lease. So each answer takes a quorum."""
    async with members(tmp_path) as three:
        cut_off = three[await three.leader()]
        await soon(cut_off.propose(GrantLease(7, 60)))
        await three.settled()
        monkeypatch.setattr(cut_off._replica._outgoing, "post", lambda _: False)
        calls = (
            cut_off.keepalive(7),
            cut_off.time_to_live(7, keys=True),
            cut_off.leases(),
            get(cut_off, "a"),
            GuardedNode(cut_off).remove_member(99),  # as for clients: another member may have added it
        )
        asked = [asyncio.ensure_future(call) for call in calls]
        me = cut_off.header().member_id
        await eventually(lambda: cut_off.status().leader != me, "stepping down")
        assert not any(each.done() for each in asked)
        for each in asked:
            each.cancel()


@pytest.mark.covers("S12")
async def test_a_key_claimed_by_many_before_there_is_a_leader_is_claimed_once(tmp_path: Path) -> None:
    """The claims may come to any member, and wait however long for the others to start."""
    absent = Compare(b"lock", target=CompareTarget.CREATE, number=0)
    three = Members(tmp_path, 3)
    claims = []
    try:
        for number in range(3):
            node = await three.start(number)
            claim = Txn((absent,), (Put(b"lock", b"%d" % number),))
            claims.append(asyncio.ensure_future(node.propose(claim)))
            await heartbeats(2)
            assert number or not claims[0].done(), "one of three decides nothing"
        answers = await soon(asyncio.gather(*claims))
        (holder,) = (number for number, answer in enumerate(answers) if answer.result.succeeded)
        assert {await get(node, "lock") for node in three.running} == {str(holder)}
    finally:
        await three.stop_all()


async def appended_alone(leader: Node, command: Command) -> asyncio.Future[Answer]:
    """Propose at a leader that is unknowingly cut off. Return the answer once it has the entry in its log."""
    raft = leader._replica.raft
    last = raft.last_index
    answer = asyncio.ensure_future(leader.propose(command))
    await eventually(lambda: raft.last_index > last, "the entry")
    assert leader.has_leader
    return answer


async def test_without_a_quorum_there_is_no_leader_until_one_member_comes_back(tmp_path: Path) -> None:
    async with members(tmp_path, patient=False) as three:
        leader = await three.leader()
        await put(three[leader], "a", "1")
        first, second = await three.followers()
        three.elect_after(NEVER)
        await three.stop(first)
        await three.stop(second)
        survivor = three[leader]
        unknown = await appended_alone(survivor, Put(b"a", b"2"))  # it may still be applied
        three.elect_after(ELECTION_TICKS)
        await eventually(lambda: not survivor.has_leader, "stepping down")
        refused = [put(survivor, "a", "3"), get(survivor, "a"), soon(survivor.keepalive(1))]
        for error in await asyncio.gather(*refused, return_exceptions=True):
            assert isinstance(error, NoLeader)
        if unknown.done():  # if this host is so slow that it has timed out
            assert isinstance(unknown.exception(), RequestTimedOut)
        assert survivor.status().errors == ("etcdserver: no leader",)
        assert await get(survivor, "a", serializable=True) == "1"
        await three.start(first)
        await three.leader()
        await put(survivor, "a", "4")
        assert await get(three[first], "a") == "4"
        with contextlib.suppress(StoreError, OutcomeUnknown):
            await soon(unknown)


async def test_a_write_lost_with_its_leader_is_answered_when_the_next_one_leads(tmp_path: Path) -> None:
    """The leader loses its quorum with a write in its log. With the next leader it is certainly lost."""
    async with members(tmp_path) as three:
        leader = await three.leader()
        first, second = await three.followers()
        await put(three[leader], "a", "1")
        three.elect_after(NEVER)
        await three.stop(first)
        await three.stop(second)
        cut_off = await appended_alone(three[leader], Put(b"a", b"lost or not"))
        three.elect_after(ELECTION_TICKS)
        await eventually(lambda: not three[leader].has_leader, "stepping down")
        await three.start(first)
        await three.start(second)
        with contextlib.suppress(StoreError, OutcomeUnknown):
            await soon(cut_off)
        values = {await get(node, "a") for node in three.running}
        assert len(values) == 1


async def test_a_follower_reads_what_another_member_has_acknowledged(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        leader = await three.leader()
        for number in range(50):
            await put(three[leader], "a", str(number))
            reads = [get(three[follower], "a") for follower in await three.followers()]
            assert await asyncio.gather(*reads) == [str(number)] * 2


async def test_a_watch_on_any_member_sees_every_revision_once(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        await three.leader()
        await put(three[0], "a/0", "before")
        watches = [node.watch(b"a/", b"a0", 2) for node in three.running]
        for number in range(1, 20):
            await put(three[number % 3], f"a/{number}", "x")
            await put(three[number % 3], f"b/{number}", "not watched")
        for watch in watches:
            keys: list[bytes] = []
            while len(keys) < 20:
                batch = await soon(anext(watch))
                keys += [event.record.key for event in batch.events]
            assert keys == [f"a/{number}".encode() for number in range(20)]
            await watch.aclose()
            with pytest.raises(StopAsyncIteration):
                await anext(watch)


@pytest.mark.covers("S5")
async def test_a_watch_goes_on_over_a_restart_from_where_it_was(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        last = await put(three[follower], "a", "1")
        await three.stop(follower)
        others = await three.followers()
        missed = [await put(three[others[0]], "a", str(number)) for number in range(2, 5)]
        watch = (await three.start(follower)).watch(b"a", b"", last + 1)
        seen: list[int] = []
        while len(seen) < len(missed):
            seen += [event.revision for event in (await soon(anext(watch))).events]
        assert seen == missed


async def test_a_lease_is_kept_alive_through_any_member_and_ends_after_its_ttl_without(
    tmp_path: Path,
) -> None:
    async with members(tmp_path) as three:
        leader = three[await three.leader()]
        loop = asyncio.get_running_loop()
        await soon(three[0].propose(GrantLease(7, 60)))
        revision = await put(three[0], "mine", "x", lease=7)
        watch = three[1].watch(b"mine", b"", revision + 1)
        for number in range(6):
            pass_time(leader, 40)
            await heartbeats(2)
            renewed = loop.time()
            assert await soon(three[number % 3].keepalive(7)) == 60
            status = await soon(three[(number + 1) % 3].time_to_live(7, keys=True))
            assert (status.granted, status.keys) == (60, (b"mine",))
            assert status.remaining > 40
        pass_time(leader, 59)
        (event,) = (await soon(anext(watch))).events
        assert not event.record.version
        assert loop.time() - renewed >= 1.0, "a lease never ends early"
        assert await soon(three[2].keepalive(7)) == 0
        assert (await soon(three[2].time_to_live(7, keys=True))).remaining == -1
        assert await soon(three[2].leases()) == []


@pytest.mark.covers("S9")
async def test_a_new_leader_gives_every_lease_its_full_time_again(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        leader = await three.leader()
        await soon(three[leader].propose(GrantLease(7, 60)))
        revision = await put(three[leader], "mine", "x", lease=7)
        pass_time(three[leader], 40)
        left = await soon(three[leader].time_to_live(7, keys=False))
        assert left.remaining <= 20
        loop = asyncio.get_running_loop()
        stopped = loop.time()
        await three.stop(leader)
        left = await soon(three.running[0].time_to_live(7, keys=False))
        assert 60 - (loop.time() - stopped) - 1 < left.remaining <= 60  # whole seconds, rounded down
        watch = three.running[0].watch(b"mine", b"", revision + 1)
        pass_time(three[await three.leader()], 60)
        await soon(anext(watch))


async def test_revoking_a_lease_takes_its_keys_in_one_revision(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        await three.leader()
        await soon(three[0].propose(GrantLease(7, 60)))
        for key in ("a/1", "a/2", "a/3"):
            await put(three[1], key, "x", lease=7)
        watch = three[2].watch(b"a/", b"a0", three[1].header().revision + 1)
        await soon(three[0].propose(RevokeLease(7)))
        batch = await soon(anext(watch))
        assert [event.record.key for event in batch.events] == [b"a/1", b"a/2", b"a/3"]
        assert {event.revision for event in batch.events} == {batch.revision}
        assert await soon(three[1].keepalive(7)) == 0


async def test_a_member_that_lost_its_data_says_what_to_do(
    tmp_path: Path,
) -> None:
    """The leader's heartbeat may come before a peer's refusal. The operator once read an internal error.

    If a disk went back in time, perhaps only the leader can tell. The member must remember it at every later
    start, or it would vote.
    """
    async with members(tmp_path) as three:
        number = (await three.followers())[0]
        member = three[number]
        raft = member._replica.raft
        peers = {"sender": member.status().leader, "to": member.header().member_id}
        commit = raft.last_index + 5
        heartbeat = Heartbeat(**peers, term=raft.term, commit=commit, context=1)
        member._replica.rounds.handle(member._replica._receive, heartbeat)
        assert "member replace" in str(await soon(member.failed()))
        await three.stop(number)
        with pytest.raises(StartupError, match="member replace"):
            await three.start(number)


async def test_a_member_without_its_data_is_refused_under_its_old_id(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        await three.stop(follower)
        three.configs[follower].database_path.unlink()
        reborn = await three.start(follower)
        failure = await soon(reborn.failed())
        assert "ran before with data that is gone" in str(failure)
        assert "`jobguard cluster member replace s" in str(failure)
        assert reborn.header().revision == 1


@pytest.mark.covers("R1")
async def test_a_lost_disk_is_noticed_by_members_that_restarted_since(tmp_path: Path) -> None:
    """Members store which disk each peer has. Otherwise a peer that has lost its disk might vote twice."""
    async with members(tmp_path) as three:
        follower = (await three.followers())[0]
        await put(three[follower], "a", "1")
        await three.stop_all()
        three.configs[follower].database_path.unlink()
        for number in range(3):
            await three.start(number)
        failure = await soon(three[follower].failed())
        assert "ran before with data that is gone" in str(failure)


@pytest.mark.covers("R2", "R20")
async def test_a_leader_limits_what_its_quorum_does_not_have_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Followers whose disks hang still answer heartbeats. The log must not fill the leader's memory then."""
    monkeypatch.setattr(forward_to_leader, "UNAPPLIED_BYTES_MAX", 100_000)
    let_through = threading.Event()
    let_through.set()
    quick: list[Database] = []
    write = Database.write

    def write_when_let(database: Database, batch: Batch) -> None:
        if database not in quick:
            let_through.wait()
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_when_let)
    async with members(tmp_path) as three:
        leader = await three.leader()
        follower = three[(await three.followers())[0]]
        await put(follower, "a", "1")
        await soon(three.settled())
        quick.append(three[leader]._replica._database)
        let_through.clear()
        try:
            raft = three[leader]._replica.raft
            before = raft.last_index
            puts = []
            for number in range(40):
                node = three[leader] if number % 2 else follower
                puts.append(asyncio.ensure_future(node.propose(Put(b"k%d" % number, bytes(20_000)))))
                await heartbeats(1)
            assert 5 <= raft.last_index - before <= 7
            assert raft.commit_index == before
            for task in puts[20:30]:
                task.cancel()
        finally:
            let_through.set()
        outcomes = await soon(asyncio.gather(*puts, return_exceptions=True))
        assert not [each for each in outcomes[:20] + outcomes[30:] if isinstance(each, BaseException)]
        answer = await soon(follower.range(Range(b"k", b"l", count_only=True), serializable=False))
        assert answer.result.count == 30, "of those that went away nobody was sent on"


@pytest.mark.covers("R20")
async def test_a_leader_whose_disk_hangs_hands_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader whose disk hangs still sends heartbeats, but no write succeeds, and no member can join."""
    let_through = threading.Event()
    hanging: list[Database] = []
    write = Database.write

    def write_when_let(database: Database, batch: Batch) -> None:
        if database in hanging:
            let_through.wait()
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_when_let)
    async with members(tmp_path, disk_may_lag=True) as three:
        old = await three.leader()
        one, other = await three.followers()
        await put(three[one], "a", "1")
        await soon(three.settled())
        await three.stop(other)
        hanging.append(three[old]._replica._database)
        try:
            late = asyncio.ensure_future(put(three[one], "a", "2"))
            await three.start(other)
            await soon(late)
            assert three[one].status().leader != three[old].header().member_id
        finally:
            let_through.set()
        assert await get(three[old], "a") == "2"


@pytest.mark.covers("R25")
@pytest.mark.parametrize("is_down", [True, False])
async def test_a_leader_whose_disk_is_full_goes_on_if_the_others_need_its_vote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_down: bool
) -> None:
    """A vote needs the disk. And without a leader no lease could be renewed, which needs no disk.

    The others need its vote if the third member is down, or has a full disk, too.
    """
    monkeypatch.setattr(journal, "DISK_FULL_RETRY_S", 0.02)
    full: list[Database] = []
    write = Database.write

    def write_if_there_is_space(database: Database, batch: Batch) -> None:
        if database in full:
            raise DiskFull
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_if_there_is_space)
    async with members(tmp_path) as three:
        old = await three.leader()
        one, other = await three.followers()
        await soon(three[one].propose(GrantLease(7, 60)))
        await soon(three.settled())
        if is_down:
            await three.stop(other)
        else:
            full.append(three[other]._replica._database)
            await put(three[one], "a", "0")
            await eventually(lambda: three[other].status().errors, "the third member's alarm")
        full.append(three[old]._replica._database)
        late = asyncio.ensure_future(put(three[one], "a", "1"))
        await eventually(lambda: three[old].status().errors, "the alarm")
        await heartbeats(2 * ELECTION_TICKS)
        assert await soon(three[one].keepalive(7)) == 60
        assert three[one].status().leader == three[old].header().member_id
        full.clear()
        await soon(late)


@pytest.mark.covers("R25")
async def test_a_leader_whose_disk_is_full_hands_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without another leader, one full disk of three would stop all writes."""
    monkeypatch.setattr(journal, "DISK_FULL_RETRY_S", 0.02)
    full: list[Database] = []
    write = Database.write

    def write_if_there_is_space(database: Database, batch: Batch) -> None:
        if database in full:
            raise DiskFull
        write(database, batch)

    monkeypatch.setattr(Database, "write", write_if_there_is_space)
    async with members(tmp_path) as three:
        old = await three.leader()
        follower = three[(await three.followers())[0]]
        await put(follower, "a", "1")
        full.append(three[old]._replica._database)
        await put(follower, "a", "2")
        await put(follower, "a", "3")
        await eventually(lambda: follower.status().leader not in (None, three[old].header().member_id))
        assert await three.leader() != old
        assert await get(three[old], "a", serializable=True) is not None
        with pytest.raises(NoSpace):
            await put(three[old], "a", "4")
        full.clear()
        await eventually(lambda: three[old].status().errors == (), "space")
        await put(three[old], "a", "5")
        assert await get(follower, "a") == "5"
