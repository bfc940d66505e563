"""Locks and elections with several callers: the order in which they succeed, and callers that give up."""

import asyncio
import json
import threading
from typing import Any

import pytest

from jobguard_store.errors import NoLeader
from tests.harness.api_requests import RANGE, REVOKE, range_
from tests.harness.gateway import Gateway, Stream, b64
from tests.harness.patience import ANSWER_S
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside
from tests.store.api.raw_connections import open_connections

pytestmark = pytest.mark.covers("E14")

LOCK, UNLOCK = "/v3/lock/lock", "/v3/lock/unlock"
CAMPAIGN, PROCLAIM, RESIGN = "/v3/election/campaign", "/v3/election/proclaim", "/v3/election/resign"
LEADER, OBSERVE = "/v3/election/leader", "/v3/election/observe"
HOLDER, WAITER, THIRD = 10, 11, 12


@pytest.fixture(autouse=True)
def leases(gateway: Gateway) -> None:
    for lease in (HOLDER, WAITER, THIRD):
        gateway.ok("/v3/lease/grant", {"ID": lease, "TTL": 600})


def name(lease: int) -> dict[str, Any]:
    return {"name": b64("n"), "lease": lease}


def keys(gateway: Gateway) -> list[str]:
    return [pair["key"] for pair in gateway.ok(RANGE, range_("n/", "n0")).get("kvs", ())]


def answer(stream: Stream) -> Any:
    """Read the answer to a call that may have to wait."""
    return json.loads(stream.chunk())


def waiting(inside: Inside, count: int) -> None:
    eventually(lambda: inside.watchers() == count, what=f"{count} who wait")


def test_a_lock_goes_to_the_caller_that_waited_longest(gateway: Gateway, inside: Inside) -> None:
    held = gateway.ok(LOCK, name(HOLDER))
    assert gateway.ok(LOCK, name(HOLDER)) == held, "locking again with the same lease changes nothing"
    with gateway.stream(LOCK, name(WAITER)) as second:
        waiting(inside, 1)
        with gateway.stream(LOCK, name(THIRD)) as third:
            waiting(inside, 2)
            gateway.ok(UNLOCK, {"key": held["key"]})
            second_key = answer(second)["key"]
            waiting(inside, 1)
            gateway.ok(UNLOCK, {"key": second_key})
            assert answer(third)["key"] == b64("n/c")
    assert keys(gateway) == [b64("n/c")]


def test_a_caller_that_leaves_the_queue_does_not_let_the_next_in_early(
    gateway: Gateway, inside: Inside
) -> None:
    held = gateway.ok(LOCK, name(HOLDER))
    with gateway.stream(LOCK, name(WAITER)) as second:
        waiting(inside, 1)
        with gateway.stream(LOCK, name(THIRD)) as third:
            waiting(inside, 2)
            second.close()
            eventually(lambda: len(keys(gateway)) == 2, what="the end of one that waited")
            waiting(inside, 1)
            gateway.ok(UNLOCK, {"key": held["key"]})
            assert answer(third)["key"] == b64("n/c")


@pytest.mark.covers("S8")
@pytest.mark.parametrize(
    ("path", "text"), [(LOCK, "mutex: session is expired"), (CAMPAIGN, "election: not leader")]
)
def test_a_caller_whose_lease_ended_while_it_waited_gets_an_error(
    path: str, text: str, gateway: Gateway, inside: Inside
) -> None:
    """Its key was deleted with the lease, so the callers behind it may hold the lock by now."""
    gateway.ok(path, name(HOLDER))
    with gateway.stream(path, name(WAITER)) as waiter:
        waiting(inside, 1)
        gateway.ok(REVOKE, {"ID": WAITER})
        gateway.ok(REVOKE, {"ID": HOLDER})
        assert answer(waiter) == {"error": text, "code": 2, "message": text}
        assert waiter.status == 500


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
def test_a_caller_that_disconnects_or_times_out_leaves_no_key(
    path: str, gateway: Gateway, inside: Inside
) -> None:
    gateway.ok(path, name(HOLDER))
    with gateway.stream(path, name(WAITER)):
        waiting(inside, 1)
    eventually(lambda: keys(gateway) == [b64("n/a")], what="the end of its key")
    late = gateway.post(path, name(WAITER), {"Grpc-Timeout": "100m"})
    assert late.error == (504, 4, "context deadline exceeded")
    assert keys(gateway) == [b64("n/a")]
    waiting(inside, 0)


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
def test_a_caller_that_disconnects_while_its_key_is_written_leaves_none(
    path: str, gateway: Gateway, inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise all callers behind it would wait for as long as its lease is renewed."""
    propose = inside.node._replica.propose
    go_on = threading.Event()

    async def told_late(command: Any, caller: Any) -> Any:
        proposed = asyncio.ensure_future(propose(command, caller))
        await asyncio.to_thread(go_on.wait, ANSWER_S)
        return await proposed

    gateway.ok(path, name(HOLDER))
    with monkeypatch.context() as patched:
        patched.setattr(inside.node._replica, "propose", told_late)
        with gateway.stream(path, name(WAITER)):
            eventually(lambda: len(keys(gateway)) == 2, what="its key")
        eventually(lambda: len(open_connections(inside)) == 1, what="the end of its connection")
        go_on.set()
        eventually(lambda: keys(gateway) == [b64("n/a")], what="the end of its key")


@pytest.mark.parametrize("path", [LOCK, CAMPAIGN])
def test_a_caller_that_gets_an_error_in_its_turn_leaves_no_key(
    path: str, gateway: Gateway, inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no quorum at the moment of its turn, so the caller does not learn that it holds the lock."""

    async def nobody_leads() -> None:
        raise NoLeader

    gateway.ok(path, name(HOLDER))
    with gateway.stream(path, name(WAITER)) as waiter:
        waiting(inside, 1)
        with monkeypatch.context() as away:
            away.setattr(inside.node._replica, "read_point", nobody_leads)
            gateway.ok(REVOKE, {"ID": HOLDER})
            assert "no leader" in answer(waiter)["error"]
    eventually(lambda: keys(gateway) == [], what="the end of its key")


def test_observers_see_each_value_and_each_leader(gateway: Gateway, inside: Inside) -> None:
    with gateway.stream(OBSERVE, {"name": b64("n")}) as stream:
        waiting(inside, 1)
        leader = gateway.ok(CAMPAIGN, {**name(HOLDER), "value": b64("first")})["leader"]
        assert stream.result()["kv"]["value"] == b64("first")
        waiting(inside, 1)
        gateway.ok(PROCLAIM, {"leader": leader, "value": b64("second")})
        assert stream.result()["kv"]["value"] == b64("second")
        with gateway.stream(CAMPAIGN, {**name(WAITER), "value": b64("third")}) as waiter:
            waiting(inside, 2)
            gateway.ok(RESIGN, {"leader": leader})
            assert answer(waiter)["leader"]["key"] == b64("n/b")
        assert stream.result()["kv"] == gateway.ok(LEADER, {"name": b64("n")})["kv"]
    waiting(inside, 0)
