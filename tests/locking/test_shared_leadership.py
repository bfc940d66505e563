"""The blocks of one Election share its leadership, which ends with the last of them."""

from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from jobguard import Client, Election
from tests.harness.clocks import HOUR_S
from tests.harness.stores import eventually
from tests.locking.queues import waiting


@pytest.fixture
def election(client: Client) -> Election:
    return client.election("x", HOUR_S)


def open_block(election: Election) -> Generator[None]:
    def block() -> Generator[None]:
        with election:
            yield

    next(opened := block())
    return opened


def lose_the_lead(election: Election, operator: Client) -> None:
    operator.revoke(election.session.lease_id)
    election.session._wake.set()
    eventually(lambda: not election.is_leader())


@pytest.mark.parametrize("first_to_end", [0, 1])
def test_it_resigns_when_its_last_block_ends(election: Election, first_to_end: int) -> None:
    blocks = [open_block(election), open_block(election)]
    with ExitStack() as stack:
        stack.enter_context(election)
    next(blocks.pop(first_to_end), None)
    assert election.is_leader()
    next(blocks.pop(), None)
    assert election.leader() is None


def test_a_stuck_block_neither_keeps_nor_ends_a_later_leadership(election: Election, other: Client) -> None:
    stuck = open_block(election)
    lose_the_lead(election, other)
    with election:
        assert election.is_leader()
    assert election.leader() is None
    with election:
        stuck.close()
        assert election.is_leader()


def test_the_end_of_a_stuck_block_leaves_a_later_campaign_alone(election: Election, other: Client) -> None:
    stuck = open_block(election)
    lose_the_lead(election, other)
    with ThreadPoolExecutor(1) as pool, other.election("x"):
        later = pool.submit(election(election.is_leader))
        eventually(lambda: waiting(other) == 1)
        stuck.close()
    assert later.result()


def test_a_block_that_campaigns_again_counts_again(election: Election, other: Client) -> None:
    with election:
        lose_the_lead(election, other)
        election.campaign()
        next(open_block(election), None)
        assert election.is_leader()
    assert election.leader() is None
