"""Keep messages from Redis unacknowledged for any length of time, and outside the prefetch count.

kombu notes in Redis when each unacknowledged message was delivered, and any worker requeues it after the
visibility timeout. A worker that holds a message writes a new time there now and then, its stamp. If it finds
another time, the message has been requeued or acknowledged, and the worker must forget it.

Invariant: a held message is started or requeued only just after its stamp was renewed.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Any

from kombu.transport import virtual

CALLS_MAX = 25_000
BYTES_MAX = 64 << 20
"""Beyond these bounds, held messages count against the prefetch limit, so the rest stays in the broker."""

_RENEW_MAX_S = 300.0
_PER_SCRIPT = 500
# The arguments are the new stamp, and then each message's tag and old stamp.
# If the client repeats the script after a lost answer, it finds the new stamp.
_RENEW = """
local renewed = {}
for i = 2, #ARGV, 2 do
    local stamp = tonumber(redis.call('ZSCORE', KEYS[1], ARGV[i]) or '')
    local old = ARGV[i + 1]
    local is_ours = stamp and (old == '' or stamp == tonumber(old) or stamp == tonumber(ARGV[1]))
    if is_ours then redis.call('ZADD', KEYS[1], ARGV[1], ARGV[i]) end
    renewed[i / 2] = is_ours and 1 or 0
end
return renewed
"""


@dataclass(eq=False, slots=True)
class HeldMessage:
    """A held message, and Celery's request for it. `stamp` is None until this worker has written one."""

    request: Any
    stamp: float | None = None

    @property
    def tag(self) -> str:
        return str(self.request.message.delivery_tag)

    @property
    def queue(self) -> str:
        """Without an exchange, the routing key is the queue's name."""
        return str(self.request.message.delivery_info["routing_key"])

    @property
    def size(self) -> int:
        return len(self.request.message.body)


class HeldMessages:
    """The messages that one worker holds. Methods that talk to Redis raise its errors."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self._uncounted: set[HeldMessage] = set()
        self._uncounted_bytes = 0
        self._counted: dict[HeldMessage, None] = {}

    def use(self, channel: Any) -> None:
        """Talk to Redis on the worker's new channel."""
        self.channel = channel

    @property
    def renew_after_s(self) -> float:
        return min(float(self.channel.visibility_timeout) / 4, _RENEW_MAX_S)

    def hold(self, request: Any) -> HeldMessage | None:
        """Begin to hold a message. Returns None if that would not be safe."""
        # An exchange may deliver one message to several queues or workers, and all copies have the same tag.
        if request.message.delivery_info.get("exchange"):
            return None
        # After a long countdown, another worker may have the message too.
        if time.time() - request.received_at > self.channel.visibility_timeout / 2:
            return None
        held = HeldMessage(request)
        if not self.renew([held]):
            return None
        self._counted[held] = None
        return held

    def renew(self, messages: Sequence[HeldMessage]) -> list[HeldMessage]:
        """Restart the visibility timeout of those messages that are still ours, and return them."""
        return [held for batch in batched(messages, _PER_SCRIPT, strict=False) for held in self._renew(batch)]

    def _renew(self, messages: Sequence[HeldMessage]) -> Iterator[HeldMessage]:
        now = time.time()
        # After a long pause of this worker, another one may be about to requeue the message.
        oldest = now - 0.9 * self.channel.visibility_timeout
        recent = [held for held in messages if (held.stamp or now) > oldest]
        stamps = [part for held in recent for part in (held.tag, held.stamp or "")]
        with self.channel.conn_or_acquire() as client:
            renewed = client.register_script(_RENEW)([self.channel.unacked_index_key], [now, *stamps])
        for held, is_ours in zip(recent, renewed, strict=True):
            if is_ours:
                held.stamp = now
                yield held

    def give_to_celery(self, held: HeldMessage) -> None:
        """Stop holding a message. It counts as prefetched again, and kombu requeues it at a shutdown."""
        message = held.request.message
        virtual.QoS.append(message.channel.qos, message, held.tag)  # type: ignore[no-untyped-call]
        self._remove(held)

    def forget(self, held: HeldMessage) -> None:
        """Stop holding a message, and leave it in Redis as it is."""
        if held in self._counted:
            _uncount(held)
        self._remove(held)

    def requeue(self, held: HeldMessage) -> None:
        """Put a message at the end of its queue, unless it is no longer ours."""
        if self.renew([held]):
            self.channel.qos.restore_by_tag(held.tag, leftmost=True)
        self.forget(held)

    def _remove(self, held: HeldMessage) -> None:
        self._counted.pop(held, None)
        if held in self._uncounted:
            self._uncounted.remove(held)
            self._uncounted_bytes -= held.size

    def is_beyond_prefetch(self, held: HeldMessage) -> bool:
        return held in self._uncounted

    def make_room(self) -> None:
        """Take the held messages out of the prefetch count, so that the broker sends the next ones."""
        while self._counted and len(self._uncounted) < CALLS_MAX and self._uncounted_bytes < BYTES_MAX:
            held = next(iter(self._counted))
            del self._counted[held]
            self._uncounted.add(held)
            self._uncounted_bytes += held.size
            _uncount(held)


def _uncount(held: HeldMessage) -> None:
    """Make kombu forget a delivery. Unlike the method for Redis, this one sends nothing."""
    virtual.QoS.ack(held.request.message.channel.qos, held.tag)  # type: ignore[no-untyped-call]
