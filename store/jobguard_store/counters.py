"""Count what a member does, for its metrics.

No locks are needed, because only one thread writes each number: the writer's or the event loop's.
"""

from bisect import bisect_left
from collections.abc import Hashable
from dataclasses import dataclass, field
from time import perf_counter

from jobguard_store.errors import GrpcCode
from jobguard_store.machine.results import (
    Applied,
    DeleteResult,
    ExpireResult,
    GrantResult,
    OpResult,
    PutResult,
    RevokeResult,
    TxnResult,
)

clock = perf_counter
"""The clock for durations, in seconds. The event loop's own is frozen while the loop works."""


class Histogram:
    """Counts values by size, in buckets. Each bucket's upper bound is twice the one before."""

    __slots__ = ("bounds", "buckets", "sum")

    def __init__(self, first: float, bounds: int) -> None:
        self.bounds = [first * 2**power for power in range(bounds)]
        # The last bucket counts the values that exceed every bound.
        self.buckets = [0] * (bounds + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.buckets[bisect_left(self.bounds, value)] += 1
        self.sum += value


class Calls:
    """How many calls of one API method began, and how many ended with each gRPC code."""

    __slots__ = ("handled", "started")

    def __init__(self) -> None:
        self.started = 0
        self.handled = [0] * len(GrpcCode)


class Traffic:
    """The bytes exchanged with one peer, without snapshots, and how long it takes to answer heartbeats."""

    __slots__ = ("_asked", "received", "round_trips", "sent")

    def __init__(self) -> None:
        self.sent = self.received = 0
        self.round_trips = Histogram(0.0001, 16)
        self._asked: tuple[int, float] | None = None

    def asked(self, context: int) -> None:
        """Begin to time the answer to heartbeat `context`, unless an earlier one is still unanswered."""
        if self._asked is None:
            self._asked = context, clock()

    def answered(self, context: int) -> None:
        if self._asked is not None and self._asked[0] == context:
            self.round_trips.observe(clock() - self._asked[1])
            self._asked = None

    def lost(self) -> None:
        """Stop timing the heartbeat, because the connection is lost."""
        self._asked = None


@dataclass(slots=True)
class Counts:
    """What this member has done since its start.

    As in etcd, every member counts each write, but only the member that answers a read counts it.

    `received` and `sent` count the bytes of request and response bodies. `slow_applies` counts how often the
    entries of one Ready took long to apply, and `late_heartbeats` how often this member ticked late as the
    leader. `calls` has the counts of each API method.
    """

    ranges: int = 0
    puts: int = 0
    deletes: int = 0
    txns: int = 0
    granted: int = 0
    revoked: int = 0
    healthy: int = 0
    unhealthy: int = 0
    received: int = 0
    sent: int = 0
    slow_applies: int = 0
    late_heartbeats: int = 0
    leaders_seen: int = 0
    calls: dict[Hashable, Calls] = field(default_factory=dict)

    def applied(self, applied: Applied) -> None:
        match applied.result:
            case PutResult():
                self.puts += 1
            case TxnResult() as result:
                self.txn(result)
            case DeleteResult():
                self.deletes += 1
            case GrantResult():
                self.granted += 1
            case RevokeResult() | ExpireResult(expired=True):
                self.revoked += 1
                self.deletes += len(applied.events)
                self.txns += len(applied.events) > 1

    def txn(self, result: TxnResult) -> None:
        """Count the operations of a txn, and the txn itself if there were several."""
        self.txns += self._ran(result) > 1

    def _ran(self, result: OpResult) -> int:
        """Count the operations of a result, and return their number."""
        match result:
            case TxnResult():
                return sum([self._ran(response) for response in result.responses])
            case PutResult():
                self.puts += 1
            case DeleteResult():
                self.deletes += 1
            case _:
                self.ranges += 1
        return 1


@dataclass(frozen=True, slots=True)
class Load:
    """The numbers for this member's metrics: current ones, and counts since its start.

    `slow_watchers` are behind, and read history. `pending_events` are queued for watchers.
    """

    keys: int
    compact_revision: int
    watchers: int
    slow_watchers: int
    pending_events: int
    proposals: int
    proposals_failed: int
    reads_slow: int
    reads_failed: int
    leases_renewed: int
    fsyncs: Histogram
    commits: Histogram
