"""What a member counts for its metrics."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store import counters
from jobguard_store.counters import Counts, Histogram, Traffic
from jobguard_store.errors import NoLeader, RequestTimedOut
from jobguard_store.machine.commands import Put, Range
from jobguard_store.machine.results import Applied, ChangeEvent, ExpireResult, Rows, tombstone
from jobguard_store.node import applier
from jobguard_store.raft.core import Raft
from tests.harness.members import eventually, members, put

pytestmark = pytest.mark.covers("E20")


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The clock for durations, which the test moves by hand."""
    now = [0.0]
    monkeypatch.setattr(counters, "clock", lambda: now[0])
    return now


def test_a_value_equal_to_a_bound_counts_below_it() -> None:
    histogram = Histogram(0.5, 3)
    for value in (0.1, 0.5, 0.6, 2.0, 7.0):
        histogram.observe(value)
    assert (histogram.bounds, histogram.buckets) == ([0.5, 1.0, 2.0], [2, 1, 1, 1])
    assert histogram.sum == pytest.approx(10.2)


def test_a_heartbeat_is_timed_by_its_own_answer(time: list[float]) -> None:
    traffic = Traffic()
    traffic.asked(7)
    time[0] = 1.0
    traffic.asked(8)  # while heartbeat 7 is unanswered
    traffic.answered(8)
    assert traffic.round_trips.sum == 0
    traffic.answered(7)
    assert traffic.round_trips.sum == 1.0
    traffic.asked(0)
    traffic.lost()
    time[0] = 50.0
    traffic.answered(0)
    assert traffic.round_trips.sum == 1.0, "what was asked on a connection that broke"


@pytest.mark.slow
async def test_without_a_quorum_writes_and_reads_are_counted_as_failed(tmp_path: Path) -> None:
    async with members(tmp_path, 3, patient=False) as three:
        await three.leader()
        await put(three[0], "a", "1")
        for member in (1, 2):
            await three.stop(member)
        await eventually(lambda: not three[0].has_leader)
        before = three[0].load()
        assert (before.proposals_failed, before.reads_failed, before.reads_slow) == (0, 0, 0)
        ends = await asyncio.gather(
            three[0].propose(Put(b"a", b"2")),
            three[0].range(Range(b"a"), serializable=False),
            return_exceptions=True,
        )
        assert [type(end) for end in ends] == [NoLeader, NoLeader]
        after = three[0].load()
        assert (after.proposals_failed, after.reads_failed, after.reads_slow) == (1, 1, 0)


async def test_a_read_without_a_quorum_counts_as_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with members(tmp_path, 1) as alone:
        reads = alone[0]._replica._requests.reads
        reads._limits = replace(reads._limits, timeout_s=0.2)
        monkeypatch.setattr(Raft, "read_index", lambda *_: None)
        with pytest.raises(RequestTimedOut):
            await alone[0].range(Range(b"a"), serializable=False)
        load = alone[0].load()
        assert (load.reads_slow, load.reads_failed) == (1, 0)


async def test_slow_applies_and_late_heartbeats_are_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with members(tmp_path, 1) as alone:
        counts = alone[0].counts
        slow, late = counts.slow_applies, counts.late_heartbeats
        monkeypatch.setattr(applier, "SLOW_S", -1.0)  # as if everything took too long
        await put(alone[0], "a", "1")
        assert counts.slow_applies > slow
        alone[0]._replica._ticked_at -= 1.0  # as if the last tick had been a second ago
        await eventually(lambda: counts.late_heartbeats > late)


async def test_events_that_wait_for_watchers_are_pending(tmp_path: Path) -> None:
    async with members(tmp_path, 1) as alone:
        subscription = alone[0].watch(b"a", b"\0")
        for number in range(3):
            await put(alone[0], "a", str(number))
        load = alone[0].load()
        assert (load.watchers, load.slow_watchers, load.pending_events) == (1, 0, 3)
        await anext(subscription)
        assert alone[0].load().pending_events == 2
        await subscription.aclose()


def test_an_expired_lease_counts_as_revoked() -> None:
    """As in etcd, an expiry is a revocation, each of its keys a delete, and several keys are a txn."""
    counted = Counts()
    gone = tuple(ChangeEvent(tombstone(key, 7), None) for key in (b"a", b"b"))
    counted.applied(Applied(ExpireResult(expired=False), Rows(6)))
    assert counted == Counts()
    counted.applied(Applied(ExpireResult(), Rows(7, gone)))
    assert counted == Counts(revoked=1, deletes=2, txns=1)
