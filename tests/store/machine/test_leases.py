"""Leases in the state machine: their ids, their keys, and how they end. Time does not pass here."""

import pytest

from jobguard_store.errors import LeaseExists, LeaseNotFound, LeaseTTLTooLarge
from jobguard_store.machine.commands import DeleteRange, ExpireLease, GrantLease, Put, RevokeLease, Txn
from jobguard_store.machine.results import ExpireResult, GrantResult, RevokeResult
from tests.store.machine.started import TERM, Started

pytestmark = pytest.mark.covers("E12")


def test_a_grant_takes_no_revision(store: Started) -> None:
    assert store.do(GrantLease(7, 60)) == GrantResult(id=7, ttl=60)
    assert store.revision == 1
    assert (store.machine.leases.ids(), store.machine.leases.ttl(7)) == ([7], 60)
    assert store.machine.leases.ttl(8) is None


def test_an_id_in_use_is_refused_until_it_is_free(store: Started) -> None:
    store.do(GrantLease(7, 60))
    assert store.refusal(GrantLease(7, 30)) is LeaseExists
    store.do(RevokeLease(7))
    assert store.do(GrantLease(7, 30)).ttl == 30


def test_a_ttl_beyond_etcds_limit_and_the_id_0_are_refused(store: Started) -> None:
    assert store.refusal(GrantLease(7, 9_000_000_001)) is LeaseTTLTooLarge
    assert store.refusal(GrantLease(0, 60)) is LeaseNotFound


def test_a_key_is_attached_to_one_lease_at_most(store: Started) -> None:
    store.do(GrantLease(1, 60))
    store.do(GrantLease(2, 60))
    store.put("k", lease=1)
    assert store.machine.leases.keys(1) == [b"k"]
    store.put("k", lease=2)
    assert (store.machine.leases.keys(1), store.machine.leases.keys(2)) == ([], [b"k"])
    store.put("k")
    assert store.machine.leases.keys(2) == []


def test_deleting_a_key_detaches_it_and_keeps_the_lease(store: Started) -> None:
    store.do(GrantLease(1, 60))
    store.put("k", lease=1)
    store.do(DeleteRange(b"k"))
    assert (store.machine.leases.keys(1), store.machine.leases.ids()) == ([], [1])
    store.put("k")
    store.do(RevokeLease(1))
    assert store.get(b"k") is not None


def test_revoking_deletes_the_keys_sorted_in_one_revision(store: Started) -> None:
    store.do(GrantLease(1, 60))
    store.put("c", "a", "b", lease=1)
    store.put("stays")
    applied = store.apply(RevokeLease(1))
    assert (applied.result, applied.revision) == (RevokeResult(), 6)
    assert [(event.record.key, event.revision) for event in applied.events] == [
        (b"a", 6),
        (b"b", 6),
        (b"c", 6),
    ]
    assert applied.rows.leases == ((1, 0),)
    assert store.get(b"stays") is not None


def test_revoking_a_lease_without_keys_takes_no_revision(store: Started) -> None:
    store.do(GrantLease(1, 60))
    assert store.do(RevokeLease(1)) == RevokeResult()
    assert store.revision == 1
    assert store.refusal(RevokeLease(1)) is LeaseNotFound


@pytest.mark.covers("S9")
def test_an_expiry_counts_only_in_the_term_that_proposed_it(store: Started) -> None:
    """A paused leader proposed the expiry. Its successor renewed the lease, and must not end it."""
    store.do(GrantLease(1, 60))
    store.put("k", lease=1)
    late = store.apply(ExpireLease(1, term=TERM - 1))
    assert late.result == ExpireResult(expired=False)
    assert (late.events, store.machine.leases.ids()) == ((), [1])
    assert store.do(ExpireLease(1, term=TERM)) == ExpireResult(expired=True)
    assert (store.get(b"k"), store.machine.leases.ids()) == (None, [])
    assert store.refusal(ExpireLease(1, term=TERM)) is LeaseNotFound


def test_a_txn_attaches_and_detaches_like_its_operations_alone(store: Started) -> None:
    store.do(GrantLease(1, 60))
    store.do(Txn(success=(Put(b"a", lease=1), Put(b"b", lease=1), DeleteRange(b"a"))))
    assert store.machine.leases.keys(1) == [b"b"]
