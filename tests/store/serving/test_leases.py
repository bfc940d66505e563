"""How a leader counts the time of leases."""

import pytest

from jobguard_store.cluster.messages import REFUSED, Ask, Question
from jobguard_store.errors import CorruptCluster
from jobguard_store.machine.commands import ExpireLease, GrantLease, RevokeLease
from jobguard_store.machine.results import Applied, ExpireResult, GrantResult, RevokeResult, Rows
from jobguard_store.serving.leases import EXPIRIES_PER_TICK_MAX, RETRY_S, Lessor

pytestmark = pytest.mark.covers("E12", "E13")

NOTHING = Rows(revision=1)


def grant(lessor: Lessor, lease: int, ttl: int, now: float) -> None:
    lessor.applied(GrantLease(lease, ttl), Applied(GrantResult(lease, ttl), NOTHING), now)


def expire(lessor: Lessor, lease: int, *, expired: bool = True) -> None:
    lessor.applied(ExpireLease(lease, 1), Applied(ExpireResult(expired), NOTHING), 0.0)


def test_a_lease_expires_not_before_its_ttl_and_once() -> None:
    lessor = Lessor()
    lessor.start(1, [], now=100.0)
    grant(lessor, 7, 5, now=100.0)
    assert lessor.expired(104.999) == []
    assert lessor.expired(105.0) == [7]
    assert lessor.expired(106.0) == []


def test_a_renewal_begins_the_ttl_again() -> None:
    lessor = Lessor()
    lessor.start(1, [(7, 5)], now=100.0)
    assert lessor.renew(7, 104.0) == 5
    assert lessor.remaining(7, 104.5) == (4, 5)
    assert lessor.expired(105.0) == []
    assert lessor.expired(109.0) == [7]


def test_an_expired_lease_cannot_be_renewed_even_before_its_end_is_proposed() -> None:
    lessor = Lessor()
    lessor.start(1, [(7, 5)], now=100.0)
    assert lessor.renew(7, 105.0) == 0
    assert lessor.remaining(7, 106.0) == (0, 5)
    assert lessor.expired(106.0) == [7]


def test_a_removed_lease_may_be_granted_again() -> None:
    lessor = Lessor()
    lessor.start(1, [(7, 5), (8, 5)], now=100.0)
    assert sorted(lessor.expired(105.0)) == [7, 8]
    expire(lessor, 7)
    lessor.applied(RevokeLease(8), Applied(RevokeResult(), NOTHING), 105.0)
    assert lessor.renew(7, 105.0) == 0
    assert lessor.remaining(8, 105.0) == (-1, 0)
    grant(lessor, 7, 3, now=106.0)
    assert lessor.renew(7, 107.0) == 3
    assert lessor.expired(110.0) == [7]


def test_an_expiry_that_was_refused_is_proposed_again() -> None:
    """An alarm rejects it. Otherwise the lease would look expired for ever, and its keys would stay."""
    lessor = Lessor()
    lessor.start(1, [(7, 5)], now=100.0)
    assert lessor.expired(105.0) == [7]
    lessor.applied(ExpireLease(7, 1), Applied(CorruptCluster(), NOTHING), 105.0)
    assert lessor.expired(105.0 + RETRY_S - 0.1) == []
    assert lessor.renew(7, 107.0) == 0
    assert lessor.expired(105.0 + RETRY_S) == [7]


def test_an_expiry_of_another_term_changes_nothing() -> None:
    lessor = Lessor()
    lessor.start(2, [(7, 5)], now=100.0)
    expire(lessor, 7, expired=False)
    assert lessor.renew(7, 101.0) == 5


def test_a_new_leader_starts_every_ttl_again() -> None:
    lessor = Lessor()
    lessor.start(1, [(7, 5)], now=100.0)
    lessor.stop()
    assert lessor.term == 0
    lessor.start(3, [(7, 5)], now=104.0)
    assert lessor.expired(108.9) == []
    assert lessor.expired(109.0) == [7]


def test_while_a_command_takes_long_lease_time_stands_still() -> None:
    """Renewals are only answered when the command is applied."""
    lessor = Lessor()
    lessor.start(1, [(6, 1), (7, 5)], now=100.0)
    lessor.pause(102.0)
    assert not lessor.due(200.0)
    assert lessor.remaining(7, 200.0) == (3, 5)
    lessor.resume(200.0)
    assert lessor.renew(6, 200.0) == 0, "it was over before"
    assert lessor.expired(202.9) == [6]
    assert lessor.renew(7, 202.9) == 5
    grant(lessor, 8, 5, now=203.0)
    assert lessor.expired(207.8) == []
    assert lessor.expired(208.0) == [7, 8]


@pytest.mark.covers("S9")
def test_ten_thousand_leases_expire_a_few_at_a_time() -> None:
    lessor = Lessor()
    lessor.start(1, [(lease, 5) for lease in range(1, 10_001)], now=0.0)
    seen: list[int] = []
    ticks = 0
    while portion := lessor.expired(5.0):
        assert len(portion) <= EXPIRIES_PER_TICK_MAX
        seen += portion
        ticks += 1
    assert sorted(seen) == list(range(1, 10_001))
    assert ticks == 10_000 / EXPIRIES_PER_TICK_MAX


def test_only_the_leader_answers_about_leases() -> None:
    lessor = Lessor()
    renew = Ask(sender=2, to=1, context=9, question=Question.RENEW, lease_id=7)
    assert lessor.answer(renew, 40, 0.0).index == REFUSED
    lessor.start(1, [(7, 5)], now=0.0)
    told = lessor.answer(renew, 40, 1.0)
    assert (told.sender, told.to, told.context, told.index, told.granted) == (1, 2, 9, 40, 5)
    asked = Ask(sender=2, to=1, context=10, question=Question.REMAINING, lease_id=7)
    assert lessor.answer(asked, 40, 3.5).remaining == 2
    barrier = Ask(sender=2, to=1, context=11, question=Question.BARRIER)
    assert lessor.answer(barrier, 41, 3.5).index == 41
