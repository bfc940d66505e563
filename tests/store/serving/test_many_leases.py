"""Ten thousand leases at once: none ends early, and when they end, nothing else is held up."""

import asyncio
from pathlib import Path

import pytest

from jobguard_store.machine.commands import GrantLease
from jobguard_store.serving.leases import EXPIRIES_PER_TICK_MAX
from tests.harness.members import Members, eventually, members, put, soon

pytestmark = [pytest.mark.slow, pytest.mark.covers("E13")]

LEASES = range(1, 10_001)
TTL = 3600


async def grant_all(cluster: Members, leader: int) -> None:
    for start in range(0, len(LEASES), 2000):
        granted = (cluster[leader].propose(GrantLease(id_, TTL)) for id_ in LEASES[start : start + 2000])
        await soon(asyncio.gather(*granted), 60)


@pytest.mark.covers("S9")
async def test_ten_thousand_leases_outlive_their_leader_and_end_without_a_stall(tmp_path: Path) -> None:
    """The test moves the time that the leader counts."""
    async with members(tmp_path) as cluster:
        first = await cluster.leader()
        await grant_all(cluster, first)
        kept = [cluster[first].keepalive(id_) for id_ in LEASES[:2000]]
        assert set(await soon(asyncio.gather(*kept), 60)) == {TTL}
        while (leader := await cluster.leader()) == first:
            await soon(cluster[first].hand_over())
        replica = cluster[leader]._replica
        await eventually(lambda: replica._requests.lessor.term, "the new leader to count time")
        now, term = replica._loop.time(), replica._requests.lessor.term
        assert not replica._requests.lessor.due(now + TTL - 60), "each has its whole time again"
        assert len(await cluster[leader].leases()) == len(LEASES)

        replica._requests.lessor.start(term, [(id_, TTL) for id_ in LEASES], now - TTL - 1)
        ticks, served = replica._ticks, 0
        while left := len(await cluster[leader].leases()):
            ended = len(LEASES) - left + len(replica._requests.lessor._ending)
            assert ended <= EXPIRIES_PER_TICK_MAX * (replica._ticks - ticks), "a few at a time"
            await put(cluster[leader], "k", str(left))
            served += 1
        assert served > 2, "and puts in between, as many as the disk allows"
        assert replica._requests.lessor.term == term, "nor did the followers miss a heartbeat"
