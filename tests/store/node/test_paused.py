"""A leader that was paused believes for a moment that it still leads."""

import json
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.gateway import b64, unb64
from tests.harness.stores import Node, eventually, leader_of, nodes

pytestmark = [pytest.mark.slow, pytest.mark.covers("E13")]

TTL = 3  # long enough for a slow host to renew in time


@pytest.fixture
def three() -> Iterator[list[Node]]:
    with nodes(3) as stores:
        yield stores


@pytest.mark.covers("R7", "R23")
def test_a_paused_leader_serves_no_stale_read_and_ends_no_renewed_lease(three: list[Node]) -> None:
    old = leader_of(three)
    others = [store for store in three if store is not old]
    with old.gateway() as at_old, others[0].gateway() as at_new:
        at_old.put("a", "old")
        at_old.ok("/v3/lease/grant", {"TTL": TTL, "ID": 7})
        at_old.put("mine", "x", lease=7)
        old.pause()
        try:
            asked: list[Any] = []
            reader = threading.Thread(
                target=lambda: asked.append(at_old.post("/v3/kv/range", {"key": b64("a")}))
            )
            reader.start()  # its request waits in the socket until the leader wakes
            put(at_new, "a", "new")
            over = time.monotonic() + TTL + 0.5
            while time.monotonic() < over:  # until the old leader finds the lease expired
                assert renewed(at_new)
                pause_between_renewals()
        finally:
            old.resume()
        reader.join(60)
        answer = asked[0]
        if answer.status == 200:
            assert unb64(json.loads(answer.body)["kvs"][0]["value"]) == b"new"
        else:
            assert answer.status == 503
        eventually(lambda: renewed(at_new) and old.healthy(), 30, what="the old leader among the followers")
        assert at_old.ok("/v3/kv/range", {"key": b64("mine")}).get("count") == "1"
        assert renewed(at_old)


def renewed(gateway: Any) -> bool:
    return bool(gateway.ok("/v3/lease/keepalive", {"ID": 7})["result"].get("TTL") == str(TTL))


def put(gateway: Any, key: str, value: str) -> None:
    """Put a key, again and again until it is acknowledged: the paused leader may have got the first try."""
    eventually(
        lambda: gateway.post("/v3/kv/put", {"key": b64(key), "value": b64(value)}).status == 200,
        what="a put with the new leader",
    )


def pause_between_renewals() -> None:
    """Wait for a quarter of a second of the lease's time, which this test is about."""
    threading.Event().wait(0.25)
