"""A linearizable read waits for a round that began after it came, and until its index is applied."""

import asyncio
from pathlib import Path

import pytest

from jobguard_store.cluster.messages import Ask, Question
from jobguard_store.config import RequestLimits
from jobguard_store.errors import NoLeader, RequestTimedOut, ServerStopped
from jobguard_store.raft.core import Raft
from jobguard_store.serving.leases import LeaseQuestions
from jobguard_store.serving.linearizable_reads import ROUND_TICKS_MAX, Reads
from tests.harness.members import get, members, put

pytestmark = pytest.mark.covers("E4", "E6")


def limits(boot: int = 1) -> RequestLimits:
    return RequestLimits(boot=boot, leader_wait_s=3.0, timeout_s=7.0)


async def test_reads_of_one_turn_share_a_round_and_later_ones_do_not() -> None:
    reads = Reads(limits())
    early = [reads.wait(0.0), reads.wait(0.0)]
    first = reads.begin()
    late = reads.wait(0.0)
    reads.confirmed(first.context, index=5)
    reads.applied(5)
    assert all(future.done() for future in early)
    assert not late.done()
    assert reads.begin().context > first.context


@pytest.mark.covers("S11")
async def test_a_read_waits_until_its_index_is_applied() -> None:
    reads = Reads(limits())
    future = reads.wait(0.0)
    reads.confirmed(reads.begin().context, index=5)
    reads.applied(4)
    assert not future.done()
    reads.applied(6)
    assert future.done()


async def test_a_round_also_confirms_lost_rounds_before_it() -> None:
    reads = Reads(limits())
    one = reads.wait(0.0)
    reads.begin()
    two = reads.wait(0.0)
    second = reads.begin()
    three = reads.wait(0.0)
    reads.begin()
    reads.confirmed(second.context, index=5)
    reads.applied(5)
    assert [one.done(), two.done(), three.done()] == [True, True, False]


async def test_an_old_answer_does_not_confirm_later_reads() -> None:
    reads = Reads(limits())
    future = reads.wait(0.0)
    old = reads.begin()
    reads.leader_changed()
    new = reads.begin()
    reads.confirmed(old.context, index=5)
    reads.applied(5)
    assert not future.done(), "its round went on under a new context"
    reads.confirmed(new.context, index=5)
    reads.applied(5)
    assert future.done()


async def test_followers_are_answered_with_the_index_they_must_reach() -> None:
    reads = Reads(limits())
    ask = Ask(sender=2, to=1, context=77, question=Question.BARRIER)
    reads.asked(ask)
    reads.confirmed(reads.begin().context, index=5)
    assert reads.applied(4) == []
    assert reads.applied(8) == [(5, ask)]
    assert reads.applied(9) == []


async def test_a_repeated_question_is_added_once() -> None:
    """Behind a long command, the renewals of 5,000 leases once became 100,000, and held up the loop."""
    reads = Reads(limits())
    renewal = Ask(sender=2, to=1, context=77, question=Question.RENEW, lease_id=7)
    barrier = Ask(sender=2, to=1, context=77, question=Question.BARRIER)  # has a number of its own kind
    for ask in (renewal, barrier, renewal):
        reads.asked(ask)
    reads.confirmed(reads.begin().context, index=5)
    reads.asked(renewal)
    assert not reads.gathered
    assert reads.applied(5) == [(5, renewal), (5, barrier)]
    for leaderships in range(2):
        reads.asked(renewal)
        assert reads.gathered, ("the answer was lost", "it was asked of another term")[leaderships]
        reads.leader_changed()


async def test_a_follower_asks_again_without_an_answer() -> None:
    reads = Reads(limits())
    future = reads.wait(0.0)
    first = reads.begin()
    for _ in range(ROUND_TICKS_MAX):
        assert not reads.gathered
        reads.tick(0.1, has_leader=True, leading=False)
    assert reads.gathered
    again = reads.begin()
    assert again.context != first.context
    reads.confirmed(again.context, index=1)
    reads.applied(1)
    assert future.done()


async def test_reads_do_not_wait_for_ever() -> None:
    reads = Reads(limits())
    leaderless, slow, until = reads.wait(0.0), reads.wait(2.0), reads.until_applied(9, 2.0)
    reads.tick(2.9, has_leader=False, leading=False)
    assert not leaderless.done()
    reads.tick(3.0, has_leader=False, leading=False)
    assert isinstance(leaderless.exception(), NoLeader)
    reads.tick(8.9, has_leader=True, leading=True)
    assert not slow.done()
    reads.tick(9.0, has_leader=True, leading=True)
    assert isinstance(slow.exception(), RequestTimedOut)
    assert isinstance(until.exception(), RequestTimedOut)
    last = reads.wait(10.0)
    reads.stop()
    assert isinstance(last.exception(), ServerStopped)


async def test_a_cancelled_read_is_skipped() -> None:
    reads = Reads(limits())
    gone: asyncio.Future[None] = reads.wait(0.0)
    gone.cancel()
    reads.confirmed(reads.begin().context, index=1)
    assert reads.applied(1) == []
    reads.tick(100.0, has_leader=False, leading=False)


@pytest.mark.covers("R6")
async def test_an_answer_from_before_a_restart_confirms_no_read() -> None:
    """The leader answers after the asker has crashed and started again. Its index is too old by then."""
    lives = [Reads(limits(boot)) for boot in (4, 5)]
    for _ in range(1000):
        lives[0].wait(0.0)
        old = lives[0].begin()
    future = lives[1].wait(0.0)
    lives[1].begin()
    lives[1].confirmed(old.context, index=1)
    lives[1].applied(1)
    assert not future.done()


async def test_an_answer_from_before_a_restart_renews_no_lease() -> None:
    lives = [LeaseQuestions(limits(boot)) for boot in (4, 5)]
    for questions, lease_id in zip(lives, (7, 8), strict=True):
        future = questions.put(Question.RENEW, lease_id, 0.0)
    (old,) = lives[0].to_ask(0.0)
    lives[1].to_ask(0.0)
    lives[1].answered(old.ask(1, 2).reply(5, remaining=60, granted=60))
    assert not future.done()


async def test_a_question_to_a_former_leader_is_dropped() -> None:
    reads = Reads(limits())
    reads.asked(Ask(sender=2, to=1, context=1, question=Question.RENEW, lease_id=7))
    own = reads.wait(0.0)
    reads.confirmed(reads.begin().context, index=5)
    reads.leader_changed()
    assert reads.applied(5) == []
    assert own.done(), "a read point stays one"


@pytest.mark.slow
@pytest.mark.parametrize("at", ["the leader", "a follower"])
async def test_many_reads_share_few_rounds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: str) -> None:
    rounds: list[int] = []
    begin = Raft.read_index

    def counted(raft: Raft, context: int) -> None:
        rounds.append(context)
        begin(raft, context)

    async with members(tmp_path) as three:
        node = three[await three.leader() if at == "the leader" else (await three.followers())[0]]
        await put(node, "a", "1")
        monkeypatch.setattr(Raft, "read_index", counted)
        await asyncio.gather(*(get(node, "a") for _ in range(200)))
        assert len(rounds) < 10  # one, and one more for each change of leader on a slow host

        async def reader() -> None:
            for _ in range(10):
                await get(node, "a")

        rounds.clear()
        await asyncio.gather(*(reader() for _ in range(100)))
        assert 10 <= len(rounds) < 100  # most of them share each round
