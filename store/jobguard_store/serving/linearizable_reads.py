"""Linearizable reads: wait until everything that was acknowledged before a read came is applied here.

A read needs two things. First, the leader must confirm its commit index after the read came. Then this node
must have applied everything up to that index. Reads that come at about the same time form a round, which asks
the leader once.

When a round is confirmed, all earlier rounds are confirmed, too, because the commit index never falls. So if
an answer is lost, the next round serves those reads.

Invariant: a read never joins a round that began before it came. Its index could be too old.
"""

import asyncio
import heapq
from collections import deque
from dataclasses import dataclass

from jobguard_store.cluster.messages import Ask, numbers
from jobguard_store.config import RequestLimits
from jobguard_store.errors import NoLeader, RequestTimedOut, ServerStopped

ROUND_TICKS_MAX = 5


@dataclass(slots=True)
class ReadRound:
    """Reads and followers' questions that share one request to the leader to confirm its commit index."""

    context: int
    futures: list[asyncio.Future[None]]
    asks: list[Ask]
    age: int = 0  # in ticks


class Reads:
    """The reads that wait at this node. If it leads, also the followers' questions about reads and leases.

    `slow` counts the reads that timed out, and `failed` those that found no leader to ask.
    """

    def __init__(self, limits: RequestLimits) -> None:
        self._loop = asyncio.get_running_loop()
        self._limits = limits
        self._futures: list[asyncio.Future[None]] = []
        self._asks: list[Ask] = []
        # This has the questions in `_asks`, and those of all rounds.
        self._unanswered: set[Ask] = set()
        # A round waits in `_rounds` until it is confirmed, and in `_unapplied` until its index is applied.
        self._rounds: deque[ReadRound] = deque()
        self._unapplied: list[tuple[int, int, ReadRound]] = []
        self._by_age: deque[tuple[float, asyncio.Future[None]]] = deque()
        self._numbers = numbers(limits.boot)
        self.slow = 0
        self.failed = 0

    def wait(self, now: float) -> asyncio.Future[None]:
        """Add a read. The future ends as soon as the read may go ahead."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._futures.append(future)
        self._by_age.append((now, future))
        return future

    def asked(self, ask: Ask) -> None:
        if ask not in self._unanswered:
            self._unanswered.add(ask)
            self._asks.append(ask)

    @property
    def gathered(self) -> bool:
        return bool(self._futures or self._asks)

    def begin(self) -> ReadRound:
        round_ = ReadRound(next(self._numbers), self._futures, self._asks)
        self._futures = []
        self._asks = []
        self._rounds.append(round_)
        return round_

    def confirmed(self, context: int, index: int) -> None:
        while self._rounds and self._rounds[0].context <= context:
            round_ = self._rounds.popleft()
            heapq.heappush(self._unapplied, (index, round_.context, round_))

    def leader_changed(self) -> None:
        """Queue our own reads for the next leader, and drop followers' questions, which they ask again."""
        for round_ in self._rounds:
            self._futures.extend(future for future in round_.futures if not future.done())
        self._rounds.clear()
        # If this node kept a question about a lease until it leads again, it might renew the lease because of
        # an old confirmation that it leads. But another leader may have let the lease expire meanwhile.
        self._asks = []
        self._unanswered.clear()
        for _, _, round_ in self._unapplied:
            round_.asks = []

    def applied(self, index: int) -> list[tuple[int, Ask]]:
        """Let the reads go ahead that waited until log entry `index` was applied here.

        Return the members' questions that this leader can answer now, each with the index of the log entry
        that the asking member must have applied before it uses the answer.
        """
        answerable: list[tuple[int, Ask]] = []
        while self._unapplied and self._unapplied[0][0] <= index:
            at, _, round_ = heapq.heappop(self._unapplied)
            answerable.extend((at, ask) for ask in round_.asks)
            self._unanswered.difference_update(round_.asks)
            for future in round_.futures:
                if not future.done():
                    future.set_result(None)
        return answerable

    def until_applied(self, index: int, now: float) -> asyncio.Future[None]:
        future: asyncio.Future[None] = self._loop.create_future()
        number = next(self._numbers)
        heapq.heappush(self._unapplied, (index, number, ReadRound(number, [future], [])))
        self._by_age.append((now, future))
        return future

    def tick(self, now: float, *, has_leader: bool, leading: bool) -> None:
        for round_ in self._rounds:
            round_.age += 1
        if not leading and self._rounds and self._rounds[0].age >= ROUND_TICKS_MAX:
            # The leader may be the same, but asking again does no harm.
            self.leader_changed()
        while self._by_age:
            since, future = self._by_age[0]
            if not future.done():
                if now - since >= self._limits.timeout_s:
                    self.slow += 1
                    future.set_exception(RequestTimedOut())
                elif not has_leader and now - since >= self._limits.leader_wait_s:
                    self.failed += 1
                    future.set_exception(NoLeader())
                else:
                    break
            self._by_age.popleft()

    def stop(self) -> None:
        for _, future in self._by_age:
            if not future.done():
                future.set_exception(ServerStopped())
        self._by_age.clear()
