"""If an answer is lost, the client does not guess whether the request was done, and never does it twice."""

from contextlib import suppress
from typing import Any

import pytest

from jobguard.client import Client, compare_absent, get_op, put_op
from jobguard.errors import LeaseNotFound, OutcomeUnknown
from jobguard.etcd.wire import TxnResponse
from jobguard.lock import holders
from tests.harness.clocks import VirtualTime
from tests.harness.leftovers import threads_ended
from tests.harness.proxy import Proxy, proxied
from tests.harness.stores import Cluster, eventually

pytestmark = pytest.mark.covers("E22")


@pytest.fixture
def wire(store: Cluster):  # type: ignore[no-untyped-def]
    with proxied(store.endpoints[0]) as proxy:
        yield proxy


@pytest.fixture
def far(wire: Proxy, namespace: str):  # type: ignore[no-untyped-def]
    """A client whose connection goes through the proxy. Its threads need the proxy to revoke their leases."""
    with threads_ended(), Client([wire.url], namespace=namespace, timeout=30) as client:
        yield client


def test_a_put_whose_answer_is_lost_is_unknown_and_not_repeated(
    far: Client, client: Client, wire: Proxy
) -> None:
    key = client.key("k")
    wire.lose(1)
    with pytest.raises(OutcomeUnknown):
        far.put(key, "v")
    assert wire.seen == ["/v3/kv/put"]
    found = client.get(key)
    assert found is not None
    assert found.version == 1


@pytest.mark.parametrize("lost", [0, 1])
def test_a_likely_transaction_takes_a_second_request_only_to_fail(
    far: Client, wire: Proxy, lost: int
) -> None:
    key = far.key("claim")
    claim = [compare_absent(key)], [put_op(key, "nonce")], [get_op(key)]
    wire.lose(lost)
    first, repeated = far.txn_known(*claim, likely=True)
    assert (first.succeeded, repeated, len(wire.seen)) == (not lost, bool(lost), 1 + lost)
    second, repeated = far.txn_known(*claim, likely=True)
    assert (second.succeeded, repeated, len(wire.seen)) == (False, False, 3 + lost)
    for failed in [second, first][: 1 + lost]:
        assert failed.responses[0].response_range is not None
        assert failed.responses[0].response_range.kvs[0].value == b"nonce"


def test_a_transaction_is_sent_again_until_known_and_done_once(
    far: Client, client: Client, wire: Proxy
) -> None:
    key = client.key("claim")
    wire.lose(2)
    answer = far.txn_until_known([compare_absent(key)], [put_op(key, "nonce")], [get_op(key)])
    assert wire.seen == ["/v3/kv/txn"] * 3
    assert not answer.succeeded  # the first sending had made the compare false
    assert answer.responses[0].response_range is not None
    assert answer.responses[0].response_range.kvs[0].value == b"nonce"  # and it was ours
    found = client.get(key)
    assert found is not None
    assert found.version == 1


def test_an_outcome_that_stays_unknown_is_reported_at_the_deadline(
    far: Client, wire: Proxy, virtual_time: VirtualTime
) -> None:
    wire.lose(1000)
    with pytest.raises(OutcomeUnknown):
        far.txn_until_known([compare_absent("x")], [put_op(far.key("x"), "1")], timeout=2)
    assert virtual_time.slept_s == pytest.approx(2, abs=0.01)
    assert len(wire.seen) < 30  # a node in trouble is asked at growing intervals, not as fast as we can


def test_a_refusal_of_the_second_sending_says_nothing_about_the_first(far: Client, wire: Proxy) -> None:
    """The first may have been done before the lease ended."""
    lease = far.grant(60).id
    key = far.key("leased")
    real = far._call

    def revoking(path, request, kind, **options):  # type: ignore[no-untyped-def]
        try:
            return real(path, request, kind, **options)
        except OutcomeUnknown:
            real_client.revoke(lease)
            raise

    with Client([wire.url], timeout=30) as real_client:
        far._call = revoking  # type: ignore[method-assign]
        wire.lose(1)
        with pytest.raises(OutcomeUnknown, match="requested lease not found"):
            far.txn_until_known([compare_absent(key)], [put_op(key, "1", lease)])


def test_a_grant_whose_answer_is_lost_makes_one_lease(far: Client, wire: Proxy) -> None:
    wire.lose(1)
    lease = far.grant(70)
    assert wire.seen == ["/v3/lease/grant", "/v3/lease/grant", "/v3/lease/keepalive"]
    assert lease.ttl == 70
    assert far.time_to_live(lease.id).grantedTTL == 70


def test_a_lock_whose_answer_is_lost_is_held_once(far: Client, client: Client, wire: Proxy) -> None:
    lock = far.lock("l")
    with lock:
        pass  # so that a spare lease is there, and the next request is the lock's own
    wire.lose(1)
    assert lock.acquire()
    (queue,) = holders(client)
    assert queue.holder.token == lock.fencing_token
    assert queue.waiters == ()
    wire.lose(1)
    lock.release()  # its answer is lost too, and the second sending finds nothing: that was us
    assert holders(client) == []


def test_trying_a_free_lock_whose_answer_is_lost_gets_it(far: Client, wire: Proxy) -> None:
    with far.lock("l"):
        pass
    wire.lose(1)
    lock = far.lock("l")
    assert lock.acquire(timeout=0)
    lock.release()


def test_a_lock_that_stays_unknown_leaves_nothing_behind(far: Client, client: Client, wire: Proxy) -> None:
    with far.lock("l"):
        pass
    far.timeout = 0.5
    wire.lose(1_000)
    with pytest.raises(OutcomeUnknown):
        far.lock("l").acquire()
    wire.lose(0)
    eventually(lambda: holders(client) == [], what="the lease, revoked behind our back, takes the key along")


def test_an_entry_that_takes_effect_after_the_release_blocks_no_other(client: Client, other: Client) -> None:
    """Its node hung and goes on now. The key is absent again, and would be put on a lease in use."""
    late: list[Any] = []
    real = client._call

    def hanging(path: str, request: Any, *args: Any, **options: Any) -> Any:
        if path == "/v3/kv/txn" and not late:
            late.append(request)
            raise OutcomeUnknown("no answer")
        return real(path, request, *args, **options)

    client._call = hanging  # type: ignore[method-assign]
    with client.lock("l"):
        assert late
    with suppress(LeaseNotFound):
        other._call("/v3/kv/txn", late[0], TxnResponse, repeatable=False)
    with client.lock("l", timeout=20):
        pass
