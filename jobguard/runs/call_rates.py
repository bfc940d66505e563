"""Let at most so many calls of a key start in any window of time, across all workers.

A call enters the queue of its key, like a call with any other `limit`. It may start if the entries ahead of
it and the recent starts are fewer than the limit. It then exchanges its entry for a count:

    starts/<name>/<time>    its version counts the calls that start just before that time

Invariant: from its entry until a whole window after its start, a call is visible to all later calls, either
as an entry or as a count. So the last of any calls that start within one window has seen all the others.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from jobguard.etcd.txn import (
    compare_present,
    delete_op,
    get_op,
    get_prefix_op,
    prefix_end,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import KeyValue, RequestOp, TxnResponse
from jobguard.runs.call_limits import QueuedCall
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.transaction_parts import Transaction, only_if

# A window has at most this many counts, however high its limit is.
_COUNTS_MAX = 100


@dataclass(frozen=True, slots=True)
class Limit:
    """`at_most` calls of a key may run at a time. With `per_s`, so many may start in that time instead."""

    at_most: int
    per_s: float = 0.0


@dataclass(frozen=True, slots=True)
class QueueRoom:
    """The queue of a key at one moment. The first `slots` of its entries, the `places`, may start.

    If recent starts take up slots, the first of those is free again in `free_in_s`. `calls` has the task id
    and the retry of each entry that a pool process has written.
    """

    places: tuple[bytes, ...]
    slots: int
    free_in_s: float = 0.0
    calls: tuple[tuple[str, int], ...] = ()

    def admits(self, place: bytes) -> bool:
        return place in self.places[: max(self.slots, 0)]


def reads(keys: Keys, name: str, limit: Limit, now: float) -> tuple[RequestOp, ...]:
    """Return the operations whose answers `room` needs. `now` is the store's time, in seconds since 1970."""
    entries = get_prefix_op(keys.turns(name))
    if not limit.per_s:
        return (entries,)
    oldest = keys.start_count(name, max(math.floor(1000 * (now - limit.per_s)), 0))
    return entries, get_op(oldest, prefix_end(keys.prefix("starts", name)))


def room(limit: Limit, now: float, entries: Sequence[KeyValue], counts: Iterable[KeyValue] = ()) -> QueueRoom:
    places = tuple(kv.key for kv in sorted(entries, key=lambda kv: kv.create_revision))
    recent = {int(kv.key.rpartition(b"/")[2]) / 1000: int(kv.version) for kv in counts}
    free_in_s = min(recent) + limit.per_s - now if recent else 0.0
    calls = tuple((call.task_id, call.r) for call in readable(entries, QueuedCall) if call.task_id)
    return QueueRoom(places, limit.at_most - sum(recent.values()), max(free_in_s, 0.0), calls)


def enter(keys: Keys, turn: QueuedCall, lease: int, limit: Limit, now: float) -> Transaction[QueueRoom]:
    """Put a call in the queue of its key. If its entry exists already, as a ticket, it keeps its place."""

    def read(answer: TxnResponse) -> QueueRoom:
        _write, *ranges = ranges_read(answer)
        return room(limit, now, *ranges)

    put = put_op(keys.turn(turn.name, lease, turn.nonce), encode(turn), lease)
    return Transaction((), (put, *reads(keys, turn.name, limit, now)), (), read)


def counted_until(limit: Limit, starts_by: float) -> float:
    """Return the time of the count for a call that will start before `starts_by`."""
    width_ms = max(round(1000 * limit.per_s / _COUNTS_MAX), 1)
    return math.ceil(1000 * starts_by / width_ms) * width_ms / 1000


def count(keys: Keys, name: str, until: float, lease: int, place: bytes | None) -> Transaction[bool]:
    """Exchange the entry `place` for a count. Returns False, and counts nothing, if the entry is gone.

    Without a `place`, this adds a later count for a call whose earlier count is still in the window.
    """
    put = put_op(keys.start_count(name, round(1000 * until)), b'{"v":1}', lease)
    return only_if((compare_present(place),), delete_op(place), put) if place else only_if((), put)
