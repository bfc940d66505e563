"""A leader hands over when it is told to, and before it stops. No request fails because of that."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store.errors import BadTransferee, NotTheLeader
from tests.harness.members import NEVER, eventually, members, put, soon

pytestmark = pytest.mark.covers("E16")


@pytest.mark.slow
@pytest.mark.covers("R19")
async def test_leadership_is_handed_over_under_load_without_a_failed_write(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        old = await three.leader()
        heir = (await three.followers())[0]
        done: list[int] = []

        async def write(number: int) -> None:
            while len(done) < 600:
                done.append(await put(three[number % 3], f"k{number}", "x"))

        writers = [asyncio.ensure_future(write(number)) for number in range(9)]
        await eventually(lambda: len(done) > 100, "a load")
        three.elect_after(NEVER)
        await soon(three[old].transfer_leadership(three[heir].header().member_id))
        assert await three.leader() == heir
        await soon(asyncio.gather(*writers))
        assert len(set(done)) == len(done)


@pytest.mark.slow
async def test_a_member_that_is_stopped_hands_over_first(tmp_path: Path) -> None:
    """The others need no election timeout. The test sets one that never comes."""
    async with members(tmp_path) as three:
        old = await three.leader()
        follower = three[(await three.followers())[0]]
        await put(follower, "a", "1")
        three.elect_after(NEVER)
        three[old].config = replace(
            three[old].config, election_timeout_ms=50_000
        )  # so that it does not give up sooner
        await soon(three[old].hand_over())
        me = three[old].header().member_id
        assert three[old].status().leader not in (None, me), "it returns once another leads"
        await eventually(lambda: follower.status().leader not in (None, me), "word of the new leader")
        await three.stop(old)
        await put(follower, "a", "2")


@pytest.mark.slow
@pytest.mark.covers("R19")
async def test_only_the_leader_hands_over_and_only_to_a_member(tmp_path: Path) -> None:
    async with members(tmp_path) as three:
        leader = three[await three.leader()]
        follower = three[(await three.followers())[0]]
        with pytest.raises(NotTheLeader):
            await follower.transfer_leadership(follower.header().member_id)
        with pytest.raises(BadTransferee):
            await leader.transfer_leadership(99)
        await leader.transfer_leadership(leader.header().member_id)
        assert leader.status().leader == leader.header().member_id


async def test_a_member_alone_goes_on_leading(tmp_path: Path) -> None:
    async with members(tmp_path, size=1) as one:
        await soon(one[0].hand_over())
        await put(one[0], "a", "1")
