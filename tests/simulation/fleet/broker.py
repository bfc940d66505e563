"""A broker in this process, with the manners of Redis or of RabbitMQ, as a transport of kombu.

Both deliver a message to one consumer, and again if it is not acknowledged: RabbitMQ as soon as the
consumer's connection is gone, Redis when the visibility timeout is over, also while the consumer still lives.
"""

import json
import pickle
import socket
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from queue import Empty
from typing import Any

from celery.backends.base import KeyValueStoreBackend
from kombu.transport import virtual
from kombu.utils.encoding import ensure_bytes

from tests.simulation.fleet.kernel import Host, Kernel, Strand
from tests.simulation.fleet.processes import SimProcess

REDIS, RABBITMQ = "redis", "amqp"  # as kombu names them


@dataclass(slots=True)
class Held:
    """A message that was delivered and is not acknowledged."""

    queue: str
    payload: dict[str, Any]
    channel: Channel
    owner: SimProcess


class Broker:
    def __init__(self, kernel: Kernel, kind: str = REDIS, visibility_s: float = 300.0) -> None:
        self.kernel = kernel
        self.kind = kind
        self.visibility_s = visibility_s
        self.loses_message = 0.0  # how likely; a Redis that restarts forgets the last second
        self.loses_answer = 0.0
        self.answers_lost = 0
        self.delays_message = 0.0
        # A reply to remote control from this host, or from any if that is None, is so long in transit.
        self.reply_transit_s = 0.0
        self.slow_host: Host | None = None
        self.has_results = True  # whether the result backend can be reached
        self.delivery_limit: int | None = None  # of a quorum queue
        self.state = virtual.BrokerState()
        self.queues: dict[str, deque[bytes]] = {}
        self.held: dict[int, Held] = {}
        self.results: dict[str, Any] = {}
        self.deliveries = 0
        self.published = 0
        self.waiting: dict[Strand, None] = {}  # ordered, as a seed must replay it
        self.on_publish: Callable[[dict[str, Any]], None] = lambda message: None
        self.on_deliver: Callable[[Held], None] = lambda held: None
        self.on_drop: Callable[[dict[str, Any]], None] = lambda message: None  # at the delivery limit
        self.on_result: Callable[[str], None] = lambda task_id: None  # after its state was stored
        self._tags = 0

    def state_of(self, task_id: str) -> str:
        """Return the state of a task in Celery's result backend."""
        result = self.results.get(_OF_TASK + task_id.encode())
        return str(json.loads(result)["status"]) if result else "PENDING"

    def put(self, queue: str, payload: dict[str, Any], *, first: bool = False) -> None:
        known = self.queues.setdefault(queue, deque())
        (known.appendleft if first else known.append)(pickle.dumps(payload))
        for strand in self.waiting:
            self.kernel.wake(strand)

    def take(self, queue: str) -> dict[str, Any]:
        known = self.queues.get(queue)
        if not known:
            raise Empty
        payload: dict[str, Any] = pickle.loads(known.popleft())
        self._tags += 1
        payload["properties"]["delivery_tag"] = self._tags
        return payload

    def hold(self, tag: int, held: Held) -> None:
        self.held[tag] = held
        self.deliveries += 1
        self.on_deliver(held)
        if self.kind == REDIS:
            self.kernel.call_at(self.kernel.now + self.visibility_s, lambda: self.give_back(tag))

    def give_back(self, tag: int) -> None:
        """Deliver a message again that was not acknowledged."""
        held = self.held.pop(tag, None)
        if held is not None:
            self._deliver_again(held.queue, held.payload)

    def _deliver_again(self, queue: str, payload: dict[str, Any]) -> None:
        headers = payload["headers"]
        headers["redelivered"] = payload["properties"]["delivery_info"]["redelivered"] = True
        if self.delivery_limit is not None:
            headers["x-delivery-count"] = headers.get("x-delivery-count", 0) + 1
            if headers["x-delivery-count"] > self.delivery_limit:
                self.on_drop(payload)
                return
        self.put(queue, payload, first=True)

    def put_late(self, queue: str, payload: dict[str, Any]) -> None:
        """Publish a message that comes late, because it is first with a consumer that dies."""
        when, taken = self.kernel.now + self.kernel.random.uniform(0, 30), pickle.loads(pickle.dumps(payload))
        self.kernel.call_at(when, lambda: self._deliver_again(queue, taken))

    def put_reply_in(self, seconds: float, queue: str, payload: dict[str, Any]) -> None:
        """Let a reply arrive late. It is lost if its queue has been deleted meanwhile."""

        def arrive() -> None:
            if queue in self.queues:
                self.put(queue, payload)

        self.kernel.call_at(self.kernel.now + seconds, arrive)

    def connection_lost(self, owner: SimProcess) -> None:
        """Notice that a process has ended, and with it its connections."""
        if self.kind == RABBITMQ:
            for tag in [tag for tag, held in self.held.items() if held.owner is owner]:
                self.give_back(tag)


class QoS(virtual.QoS):  # type: ignore[misc]
    restore_at_shutdown = False

    def append(self, message: Any, delivery_tag: int) -> None:
        super().append(message, delivery_tag)
        channel = self.channel
        held = Held(channel.took_from, message._raw, channel, channel.connection.owner)
        channel.broker.hold(delivery_tag, held)

    def ack(self, delivery_tag: int) -> None:
        self.channel.check()
        self.channel.broker.held.pop(delivery_tag, None)
        super().ack(delivery_tag)

    def reject(self, delivery_tag: int, requeue: bool = False) -> None:
        self.channel.check()
        if requeue:
            self.channel.broker.give_back(delivery_tag)
        self.channel.broker.held.pop(delivery_tag, None)
        self._quick_ack(delivery_tag)


class Channel(virtual.Channel):  # type: ignore[misc]
    QoS = QoS
    do_restore = False
    supports_fanout = True
    body_encoding = None
    took_from = ""

    @property
    def broker(self) -> Broker:
        return Transport.broker

    def check(self) -> None:
        """Raise ConnectionError if the channel is closed, or if the broker cannot be reached."""
        if self.connection is None:
            raise ConnectionResetError("the channel is closed")
        self.connection.check()

    def _has_queue(self, queue: str, **_: Any) -> bool:
        return queue in self.broker.queues

    def _new_queue(self, queue: str, **_: Any) -> None:
        self.broker.queues.setdefault(queue, deque())

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        self.took_from = queue
        return self.broker.take(queue)

    def _put(self, queue: str, message: dict[str, Any], **_: Any) -> None:
        broker, chance = self.broker, self.broker.kernel.random
        time.sleep(chance.uniform(0.0001, 0.002))
        self.check()
        is_from_slow_host = broker.slow_host in (None, self.connection.owner.host)
        transit_s = broker.reply_transit_s if "ticket" in message["headers"] and is_from_slow_host else 0.0
        broker.published += 1
        broker.on_publish(message)
        if chance.random() >= broker.loses_message:
            message["headers"]["published_at"] = broker.kernel.now
            late = "task" in message["headers"] and chance.random() < broker.delays_message
            if transit_s:
                broker.put_reply_in(transit_s, queue, message)
            else:
                (broker.put_late if late else broker.put)(queue, message)
        elif "task" not in message["headers"]:  # a worker's answer to a beat
            worker = self.connection.owner
            worker.hidden_until = max(worker.hidden_until, broker.kernel.now)
        if chance.random() < broker.loses_answer:
            broker.answers_lost += 1
            raise ConnectionResetError("the broker's answer was lost")

    def _put_fanout(self, exchange: str, message: dict[str, Any], routing_key: str, **_: Any) -> None:
        self.check()
        for queue in self._lookup(exchange, routing_key):
            self.broker.put(queue, message)

    def _queue_bind(self, *_: Any) -> None: ...

    def _size(self, queue: str) -> int:
        return len(self.broker.queues.get(queue, ()))

    def _purge(self, queue: str) -> int:
        size = self._size(queue)
        self.broker.queues.pop(queue, None)
        return size

    def _delete(self, queue: str, exchange: str = "", *binding: Any, **_: Any) -> None:
        self.broker.queues.pop(queue, None)
        table = self.state.exchanges.get(exchange, {}).get("table", [])
        if binding in table:
            table.remove(binding)

    def close(self) -> None:
        if not self.closed:
            self._give_back()
        super().close()

    def _give_back(self) -> None:
        """Have the broker deliver again what is not acknowledged, once it notices that we are gone."""
        broker, reached = self.broker, self.connection.owner.host.reaches_broker
        tags = [tag for tag, held in broker.held.items() if held.channel is self]
        if reached:
            for tag in tags:
                broker.give_back(tag)
        elif broker.kind == RABBITMQ:  # after some heartbeats; Redis waits for the visibility timeout
            when = broker.kernel.now + broker.kernel.random.uniform(5, 30)
            broker.kernel.call_at(when, lambda: [broker.give_back(tag) for tag in tags])


class Transport(virtual.Transport):  # type: ignore[misc]
    broker: Broker
    Channel = Channel
    connection_errors = (*virtual.Transport.connection_errors, OSError)
    channel_errors = virtual.Transport.channel_errors
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.state = self.broker.state
        self.driver_type = self.driver_name = self.broker.kind
        strand = self.broker.kernel.running
        assert strand is not None
        self.owner: SimProcess = strand.process  # type: ignore[assignment]

    def driver_version(self) -> str:
        return "N/A"

    def check(self) -> None:
        """Raise ConnectionError if the broker cannot be reached from the process that runs now."""
        strand = self.broker.kernel.running
        if strand is not None and not strand.process.host.reaches_broker:  # type: ignore[attr-defined]
            raise ConnectionResetError("the broker cannot be reached")

    def establish_connection(self) -> Any:
        self.check()
        self.owner.connected_at = self.broker.kernel.now
        return super().establish_connection()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        loop.sources.append(self)

    def deliver_one(self) -> bool:
        """Deliver the next message to its consumer, if there is one and the consumer may have more."""
        self.check()
        for channel in list(self.channels):
            if channel._consumers and channel.qos.can_consume():
                for queue in list(channel._active_queues):
                    try:
                        payload = channel._get(queue)
                    except Empty:
                        continue
                    self._deliver(payload, queue)
                    return True
        return False

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        kernel = self.broker.kernel
        until = None if timeout is None else time.monotonic() + timeout
        while not self.deliver_one():
            left = None if until is None else until - time.monotonic()
            if left is not None and left <= 0:
                raise socket.timeout  # noqa: UP041 - as kombu expects it
            wait_for_message(self.broker, kernel, left)


def wait_for_message(broker: Broker, kernel: Kernel, seconds: float | None) -> None:
    strand = kernel.running
    assert strand is not None
    broker.waiting[strand] = None
    try:
        kernel.pause(seconds)
    finally:
        broker.waiting.pop(strand, None)


_OF_TASK = b"celery-task-meta-"


class ResultBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """Celery's results, in the memory of the simulated broker."""

    implements_incr = True
    supports_autoexpire = True

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, ConnectionError)

    @property
    def _results(self) -> dict[str, Any]:
        if not Transport.broker.has_results:
            raise ConnectionRefusedError("the result backend cannot be reached")
        return Transport.broker.results

    def _wait(self) -> None:
        """Wait until the backend is there, as Redis' own client can. Celery repeats only `get` and `set`."""
        while not Transport.broker.has_results:
            time.sleep(0.5)

    def get(self, key: Any) -> Any:
        time.sleep(0.0002)
        return self._results.get(self.key_t(key))

    def mget(self, keys: Any) -> Any:
        self._wait()
        return [self.get(key) for key in keys]

    def set(self, key: Any, value: Any) -> None:
        time.sleep(0.0002)
        name = self.key_t(key)
        self._results[name] = ensure_bytes(value)  # as Redis gives it back
        if name.startswith(_OF_TASK):
            Transport.broker.on_result(name.removeprefix(_OF_TASK).decode())

    def delete(self, key: Any) -> None:
        self._wait()
        self._results.pop(self.key_t(key), None)

    def incr(self, key: Any) -> int:
        self._wait()
        value = int(self._results.get(self.key_t(key), 0)) + 1
        self._results[self.key_t(key)] = value
        return value

    def expire(self, key: Any, value: Any) -> None: ...
