"""Waiters of one object queue inside their process, and a block keeps its lock through an outage."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from benchmarks.lock_crowd import FORMS, measure
from jobguard.client import Client
from jobguard.errors import LockLost, NotAcquired, Unavailable
from jobguard.lock import Lock, holders
from jobguard.locking.gate import Gate
from jobguard.session import Session, is_renewed
from tests.harness.missing import HAS_PROC
from tests.harness.stores import Cluster, eventually
from tests.locking.queues import lose, waiting


@pytest.mark.parametrize("limit", [1, 3])
async def test_only_the_first_waiters_stand_in_the_stores_queue(
    client: Client, other: Client, limit: int
) -> None:
    shared, order = client.semaphore("x", limit, 600), []

    @shared
    async def work(number: int) -> None:
        order.append(number)

    with ExitStack() as elsewhere:
        for _ in range(limit):
            elsewhere.enter_context(other.semaphore("x", limit, 600))
        crowd = asyncio.gather(*map(work, range(10)))
        await asyncio.to_thread(eventually, lambda: len(holders(other)[0].waiters) >= limit)
        assert not await asyncio.to_thread(shared.acquire, 0.01)
        assert len(holders(other)[0].waiters) == limit
    await crowd
    assert (order if limit == 1 else sorted(order)) == list(range(10))


async def test_a_task_times_out_at_the_gate(client: Client, other: Client) -> None:
    lock = client.lock("x", 600, timeout=0.01)
    with ThreadPoolExecutor(1) as pool, other.lock("x", 600):
        first = pool.submit(lock.acquire, 600)
        eventually(lambda: waiting(other))
        with pytest.raises(NotAcquired):
            await lock.__aenter__()
    assert first.result()
    lock.release()


def test_a_stuck_holder_that_was_released_delays_no_other(
    client: Client, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.locking.gate._HAND_OVER_S", 3600)
    lock = client.lock("x", 600)
    lock.acquire()
    lose(lock, 0, other)
    with lock:
        lock.check()


def test_an_outage_refuses_only_those_who_came_while_the_store_did_not_answer() -> None:
    gate, down = Gate(), Unavailable("no node answers")
    with gate.line(None, limit=1) as first, gate.line(None, limit=1) as early:
        first.on_entry(None)
        first.on_entry(down)
        with gate.line(None, limit=1) as late:
            first.on_entry(down)
            with pytest.raises(Unavailable, match="no node answers"):
                gate.pass_through(late, answer_s=0)
        assert (early.is_patient, early.admitted.done()) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [None, 0])
def test_a_whole_crowd_hears_that_the_store_is_down(own_store: Cluster, timeout: float | None) -> None:
    own_store.stop()
    with Client(own_store.endpoints, timeout=2) as client, ThreadPoolExecutor(20) as pool:
        lock = client.lock("x")
        crowd = [pool.submit(lock.acquire, timeout) for _ in range(20)]
        assert all(isinstance(each.exception(200), Unavailable) for each in crowd)


@pytest.mark.slow
@pytest.mark.skipif(not HAS_PROC, reason="This machine has no /proc")
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.needs_a_server
def test_a_crowd_needs_few_files_and_threads(store: Cluster, form: str) -> None:
    used = measure(store.endpoints[0], form, 100)
    assert used["files"] < 40
    assert used["threads"] < 20


@pytest.mark.slow
def test_after_an_outage_only_a_locks_block_keeps_its_place(own_store: Cluster) -> None:
    (node,) = own_store.nodes
    with Client(own_store.endpoints, timeout=30) as client:
        # These two have the longer TTL, so the block's lease would expire before theirs.
        (acquired := client.lock("acquired", 10)).acquire()
        with client.election("e", 10) as election, client.lock("block", 8) as lock:
            node.kill()
            eventually(lambda: not (lock.seconds_left() or acquired.is_valid() or election.is_leader()))
            node.start()
            own_store.wait_healthy()
            eventually(lambda: not (holders(client, "acquired") or election.leader()))
            assert holders(client, "block")
        assert holders(client) == []


def lose_but_keep_key(lock: Lock) -> Session:
    """Let the lease be lost in this process alone, as after an outage. Renewals then come without a pause."""
    session = lock._holds[-1].place.session
    session.ttl = 0.03
    session._deadline = 0.0
    session._wake.set()
    eventually(lambda: session.why_lost)
    return session


@pytest.mark.parametrize("told_by", ["on_lost", "check", "is_valid"])
def test_a_holder_that_was_told_of_the_loss_stops_renewing(client: Client, told_by: str) -> None:
    lock = client.lock("x", 600)
    with lock:
        session = lose_but_keep_key(lock)
        assert repr(lock) == "<Lock 'x' not held>"
        assert session._renewals_end_at == math.inf
        if told_by == "on_lost":
            lock.on_lost(lambda: None)
        else:
            with suppress(LockLost):
                getattr(lock, told_by)()
        eventually(lambda: not is_renewed(session), within=10)


def test_a_holder_that_acquires_again_stops_renewing_the_lost_lease(client: Client) -> None:
    with client.lock("x", 600) as lock:
        session = lose_but_keep_key(lock)
        with ThreadPoolExecutor(1) as pool:
            assert not pool.submit(lock.acquire, 0).result()
        assert is_renewed(session), "another thread's attempt says nothing about the holder"
        assert not lock.acquire(0)
        assert not is_renewed(session)
