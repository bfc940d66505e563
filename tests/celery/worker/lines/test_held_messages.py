"""A worker holds a message from Redis only for as long as no other worker can have it."""

import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from kombu import Connection, Queue

from jobguard.celery.worker.lines import held_messages
from jobguard.celery.worker.lines.held_messages import HeldMessage, HeldMessages


@pytest.fixture
def channel(redis_url: str) -> Iterator[Any]:
    with Connection(redis_url, transport_options={"global_keyprefix": f"{uuid4()}:"}) as connection:
        channel = connection.channel()
        Queue("calls")(channel).declare()
        channel.basic_qos(0, 1)
        yield channel


def receive(channel: Any, *, body: str | None = "call", age_s: float = 0.0) -> Any:
    if body:
        channel.connection.client.Producer(channel).publish(body, routing_key="calls")
    return SimpleNamespace(message=channel.basic_get("calls"), received_at=time.time() - age_s)


def hold(messages: HeldMessages, **how: Any) -> HeldMessage:
    held = messages.hold(receive(messages.channel, **how))
    assert held
    messages.make_room()
    return held


def test_a_message_that_another_worker_has_got_is_neither_started_nor_requeued(channel: Any) -> None:
    ours, theirs = HeldMessages(channel), HeldMessages(channel)
    held = hold(ours)
    assert ours.renew([held]) == [held]
    channel.qos.restore_by_tag(held.tag)
    assert ours.renew([held]) == []
    again = hold(theirs, body=None)
    assert ours.renew([held]) == []
    ours.requeue(held)
    assert channel.basic_get("calls") is None
    theirs.requeue(again)
    assert channel.basic_get("calls").payload == "call"


def test_a_message_is_given_up_when_its_visibility_timeout_is_near(channel: Any) -> None:
    messages = HeldMessages(channel)
    assert messages.hold(receive(channel, age_s=3000)) is None
    held = hold(messages)
    channel.visibility_timeout = 0
    assert messages.renew([held]) == []


def test_a_message_from_an_exchange_is_not_held_because_its_copies_share_a_tag(channel: Any) -> None:
    request = receive(channel)
    request.message.delivery_info["exchange"] = "broadcast"
    assert HeldMessages(channel).hold(request) is None


@pytest.mark.parametrize(("bound", "value"), [("CALLS_MAX", 2), ("BYTES_MAX", 12)])
def test_beyond_its_bounds_a_worker_leaves_the_calls_in_the_broker(
    channel: Any, monkeypatch: pytest.MonkeyPatch, bound: str, value: int
) -> None:
    monkeypatch.setattr(held_messages, bound, value)
    messages = HeldMessages(channel)
    first, _ = hold(messages, body="123456"), hold(messages, body="123456")
    assert channel.qos.can_consume()
    hold(messages, body="123456")
    assert not channel.qos.can_consume()
    messages.give_to_celery(first)
    messages.make_room()
    assert not channel.qos.can_consume()
    first.request.message.ack()
    assert channel.qos.can_consume()
