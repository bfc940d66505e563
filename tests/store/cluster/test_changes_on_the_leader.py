"""How a leader answers requests to change the members. The tests play the other members."""

import asyncio
from unittest.mock import Mock

import pytest

from jobguard_store.cluster.member_changes import MemberChanges
from jobguard_store.cluster.messages import MemberStep
from jobguard_store.config import RequestLimits
from jobguard_store.errors import MemberNotFound, PeerURLExists
from jobguard_store.raft.core import Raft
from jobguard_store.raft.messages import Heartbeat
from tests.store.raft.alone import carry_out, reply, settled_leader, tell

URLS = ("http://s4:2380",)
REFUSED_ONCE_DONE = pytest.mark.parametrize(
    ("first", "then", "refusal"),
    [
        ((MemberStep.ADD_LEARNER, 4), (MemberStep.MOVE, 3), PeerURLExists),
        ((MemberStep.REMOVE, 3), (MemberStep.MOVE, 3), MemberNotFound),
    ],
)


def asked(
    first: tuple[MemberStep, int], then: tuple[MemberStep, int]
) -> tuple[Raft, MemberChanges, asyncio.Future[None]]:
    """Ask a leader for `then`, while `first` is in its log but not committed."""
    raft = settled_leader()
    member_changes = MemberChanges(raft, Mock(), RequestLimits(boot=1, leader_wait_s=3.0, timeout_s=7.0))
    member_changes.ask(*first, peer_urls=URLS)
    member_changes.send_and_append()
    assert raft.last_index > raft.commit_index
    answer = member_changes.ask(*then, peer_urls=URLS)
    member_changes.send_and_append()
    return raft, member_changes, answer


@REFUSED_ONCE_DONE
async def test_a_change_is_rejected_because_of_a_committed_one(
    first: tuple[MemberStep, int], then: tuple[MemberStep, int], refusal: type[Exception]
) -> None:
    raft, member_changes, answer = asked(first, then)
    assert not answer.done()
    carry_out(raft)
    tell(raft, reply(raft, 2))
    member_changes.send_and_append()
    assert isinstance(answer.exception(), refusal)


@REFUSED_ONCE_DONE
async def test_a_change_is_not_rejected_because_of_one_that_is_lost(
    first: tuple[MemberStep, int], then: tuple[MemberStep, int], refusal: type[Exception]
) -> None:
    """`member add` timed out at a leader that was cut off. The second try was rejected, as the URLs were
    known already. So the operator started the new member, but the next leader did not know it.
    """
    raft, member_changes, answer = asked(first, then)
    raft.step(Heartbeat(sender=2, to=1, term=raft.term + 1, commit=0, context=0))
    member_changes.send_and_append()
    assert not answer.done(), f"{refusal.__name__} is for the next leader to say"
