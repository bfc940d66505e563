"""What callers are told about a command: never anything definite while it may still be applied."""

import asyncio
from unittest.mock import Mock

import pytest

from jobguard_store.cluster.messages import Forward, ForwardRefused
from jobguard_store.config import RequestLimits
from jobguard_store.errors import (
    LeaderChanged,
    LeaseNotFound,
    NoLeader,
    RequestTimedOut,
    ServerStopped,
    TooManyRequests,
)
from jobguard_store.machine.commands import Origin, Put, decode
from jobguard_store.machine.results import Applied, PutResult, Rows
from jobguard_store.node import forward_to_leader
from jobguard_store.node.forward_to_leader import Requests
from jobguard_store.raft.messages import EntryId
from jobguard_store.serving import pending_commands
from jobguard_store.serving.pending_commands import WAITING_MAX, Proposals
from tests.harness.members import soon
from tests.store.raft.alone import append, carry_out, reply, settled_leader, tell

pytestmark = pytest.mark.covers("E22", "E24")

DONE = Applied(PutResult(2), Rows(revision=2))


def limits(boot: int = 3) -> RequestLimits:
    return RequestLimits(boot=boot, leader_wait_s=3.0, timeout_s=7.0)


def submit(proposals: Proposals, now: float = 0.0, value: bytes = b"") -> asyncio.Future[Applied]:
    return proposals.submit(Put(b"k", value), now)


def send(proposals: Proposals, term: int) -> list[bytes]:
    return proposals.take(term)


async def test_a_result_comes_from_this_nodes_own_apply_since_its_start() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals)
    (data,) = send(proposals, 5)
    origin, command = decode(data)
    assert (origin.member, origin.boot, command) == (1, 3, Put(b"k", b""))
    proposals.applied(Origin(2, 3, origin.sequence), DONE)
    proposals.applied(Origin(1, 2, origin.sequence), DONE)
    assert not future.done()
    proposals.applied(origin, DONE)
    assert future.result() is DONE
    proposals.applied(origin, DONE)
    assert len(proposals) == 0


async def test_an_error_of_the_state_machine_is_the_result() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals)
    origin, _ = decode(send(proposals, 5)[0])
    proposals.applied(origin, Applied(LeaseNotFound(), Rows(revision=1)))
    assert isinstance(future.exception(), LeaseNotFound)


@pytest.mark.covers("R9")
async def test_a_newer_term_in_the_log_makes_a_lost_command_certain() -> None:
    proposals = Proposals(1, limits())
    lost = submit(proposals)
    send(proposals, 5)
    current = submit(proposals)
    send(proposals, 6)
    queued = submit(proposals)
    proposals.term_began(5)
    assert not lost.done()
    proposals.term_began(6)
    assert isinstance(lost.exception(), LeaderChanged)
    assert not current.done()
    assert not queued.done()


async def test_a_sent_command_without_a_result_may_still_be_applied() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals, now=10.0)
    send(proposals, 5)
    proposals.tick(16.9, has_leader=False)
    assert not future.done()
    proposals.tick(17.0, has_leader=False)
    assert isinstance(future.exception(), RequestTimedOut)


async def test_a_command_that_was_not_sent_fails_sooner() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals, now=10.0)
    proposals.tick(12.9, has_leader=False)
    assert not future.done()
    proposals.tick(13.0, has_leader=False)
    assert isinstance(future.exception(), NoLeader)
    assert send(proposals, 5) == []


async def test_with_a_leader_queued_commands_get_the_whole_timeout() -> None:
    """After a pause of this process the tick comes first, and right after it the queue is sent."""
    proposals = Proposals(1, limits())
    future = submit(proposals, now=10.0)
    proposals.tick(16.9, has_leader=True)
    assert not future.done()
    proposals.tick(17.0, has_leader=True)
    assert isinstance(future.exception(), NoLeader), "nobody took it, so it certainly was not done"
    assert send(proposals, 5) == []


@pytest.mark.covers("R12")
async def test_a_rejected_command_is_sent_to_the_next_leader() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals)
    (data,) = send(proposals, 5)
    sequence = decode(data)[0].sequence
    proposals.rejected([sequence])
    proposals.rejected([sequence])
    proposals.term_began(6)
    assert not future.done()
    assert send(proposals, 6) == [], "not before the next tick"
    proposals.tick(1.0, has_leader=False)
    assert send(proposals, 6) == [data]
    proposals.tick(1.1, has_leader=False)
    assert send(proposals, 6) == []


async def test_forwards_are_cut_by_size() -> None:
    proposals = Proposals(1, limits())
    for _ in range(5):
        submit(proposals, value=bytes(400))
    submit(proposals, value=bytes(5000))
    sizes = []
    for group in proposals.groups(1000):
        sizes.append(len(group))
        proposals.sent(group, 5)
    assert sizes == [2, 2, 1, 1]


async def test_a_stop_says_only_what_is_certain_of_a_command() -> None:
    proposals = Proposals(1, limits())
    sent = submit(proposals)
    send(proposals, 5)
    queued = submit(proposals)
    proposals.stop()
    assert isinstance(sent.exception(), RequestTimedOut)
    assert isinstance(queued.exception(), ServerStopped)


async def test_the_number_of_waiting_commands_is_limited() -> None:
    proposals = Proposals(1, limits())
    for _ in range(WAITING_MAX):
        submit(proposals)
    with pytest.raises(TooManyRequests):
        submit(proposals)


async def test_a_cancelled_command_needs_no_answer() -> None:
    proposals = Proposals(1, limits())
    future = submit(proposals)
    origin, _ = decode(send(proposals, 5)[0])
    future.cancel()
    proposals.applied(origin, DONE)
    proposals.tick(100.0, has_leader=False)
    assert len(proposals) == 0


@pytest.mark.covers("R12")
async def test_a_rejection_from_before_a_restart_sends_nothing_again() -> None:
    """A leader may reject a command that was sent before this node crashed and started again."""
    lives = [Proposals(1, limits(boot)) for boot in (4, 5)]
    for proposals in lives:
        submit(proposals)
    (old,), (new,) = (send(proposals, 5) for proposals in lives)
    assert decode(old)[0].boot < decode(new)[0].boot
    lives[1].rejected([decode(old)[0].sequence])
    lives[1].tick(1.0, has_leader=False)
    assert send(lives[1], 5) == [], "it would be applied twice"


@pytest.mark.covers("R12")
async def test_commands_for_another_term_are_rejected() -> None:
    """The caller of such a command may know by now that it was lost, and have sent it again."""
    raft, posted = settled_leader(term=4), Mock()
    requests = Requests(raft, limits(), posted, Mock(), Mock())
    before = raft.last_index
    for sequence, term in ((1, raft.term - 1), (2, raft.term), (3, raft.term + 1)):
        requests.receive(Forward(sender=2, to=1, term=term, sequences=(sequence,), commands=(b"x",)), 0)
    requests.dispatch(0.0, disk_full=False)
    assert raft.last_index == before + 1
    refused = [ForwardRefused(sender=1, to=2, sequences=(sequence,)) for sequence in (1, 3)]
    assert [each.args[0] for each in posted.post.call_args_list] == refused


async def test_a_leader_that_lags_in_applying_accepts_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """While one command takes long, all later ones would stay in memory."""
    monkeypatch.setattr(forward_to_leader, "UNAPPLIED_MAX", 2)
    raft = settled_leader()
    requests = Requests(raft, limits(), Mock(), Mock(), Mock())
    for expected in (1, 2, 2):
        submit(requests.proposals)
        requests.dispatch(0.0, disk_full=False)
        for entry in raft.ready().entries:
            raft.persisted(entry.id)
        raft.step(reply(raft, 2))
        assert raft.commit_index == raft.last_index == raft.applied_index + expected


async def test_commands_gather_until_the_last_append_is_committed() -> None:
    raft = settled_leader()
    requests, before = Requests(raft, limits(), Mock(), Mock(), Mock()), raft.last_index
    for _ in range(3):
        submit(requests.proposals)
        requests.dispatch(0.0, disk_full=False)
        assert raft.last_index == before + 1, "the first does not wait"
    carry_out(raft)
    tell(raft, reply(raft, 2))
    requests.dispatch(0.0, disk_full=False)
    assert raft.last_index == before + 3


async def test_commands_gather_only_for_a_moment_if_the_followers_are_slow() -> None:
    raft, round_due = settled_leader(), asyncio.Event()
    requests, before = Requests(raft, limits(), Mock(), Mock(), round_due.set), raft.last_index
    for _ in range(2):
        submit(requests.proposals)
        requests.dispatch(0.0, disk_full=False)
    await soon(round_due.wait())
    requests.dispatch(0.0, disk_full=False)
    assert (raft.commit_index, raft.last_index) == (before, before + 2)


async def test_a_forwarded_command_that_has_gathered_is_rejected_if_the_leader_steps_down() -> None:
    raft, posted = settled_leader(), Mock()
    requests = Requests(raft, limits(), posted, Mock(), Mock())
    submit(requests.proposals)
    requests.dispatch(0.0, disk_full=False)
    requests.receive(Forward(sender=2, to=1, term=raft.term, sequences=(7,), commands=(b"x",)), 0)
    requests.dispatch(0.0, disk_full=False)
    tell(raft, append(EntryId(0, 0), term=raft.term + 1))
    requests.dispatch(0.0, disk_full=False)
    posted.post.assert_called_once_with(ForwardRefused(sender=1, to=2, sequences=(7,)))


async def test_a_command_cancelled_before_it_was_sent_is_dropped() -> None:
    proposals = Proposals(1, limits())
    gone, there = submit(proposals, value=b"gone"), submit(proposals, value=b"there")
    gone.cancel()
    assert [decode(data)[1] for data in send(proposals, 5)] == [Put(b"k", b"there")]
    assert len(proposals) == 1
    waiting = [submit(proposals) for _ in range(3)]
    for future in waiting:
        future.cancel()
    proposals.tick(0.1, has_leader=False)
    assert len(proposals) == 1, "they do not fill the queue until a leader comes"
    there.cancel()
    proposals.tick(0.2, has_leader=False)
    assert len(proposals) == 1, "it was sent, and may be applied"


async def test_the_bytes_of_waiting_commands_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_commands, "WAITING_BYTES_MAX", 2500)
    proposals = Proposals(1, limits())
    futures = [submit(proposals, value=bytes(1000)) for _ in range(3)]
    with pytest.raises(TooManyRequests):
        submit(proposals)
    origin, _ = decode(send(proposals, 5)[0])
    proposals.applied(origin, DONE)
    futures.append(submit(proposals, value=bytes(1000)))
    with pytest.raises(TooManyRequests):
        submit(proposals)
    proposals.tick(7.0, has_leader=False)
    proposals.tick(7.0, has_leader=False)
    assert [future.exception() is None for future in futures] == [True, False, False, False]
    submit(proposals)
