"""Decide which of the calls that wait in one worker for their `limit` goes to the pool next.

The calls of each key wait in a line. The line has one entry, its ticket, in the store's queue of that key. So
the workers take turns, and the queue stays short however many calls wait.

    the line wants a ticket ──▶ ticket waits ──▶ granted ──▶ in the pool with a call ──▶ deleted
                                                    ▲                  │
                                                    └── passed on ─────┘

A scheduled run has a ticket of its own, and other tickets make way for it.

Invariant: a pool process takes the ticket over, and only the store's answer to that lets a body start. So a
mistake in this module costs time, but starts no call beyond its limit.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from msgspec.structs import replace

from jobguard.etcd.txn import delete_op, put_op, ranges_read
from jobguard.etcd.wire import TxnResponse
from jobguard.runs import call_rates
from jobguard.runs.call_limits import KEY_OF_RUN, QueuedCall
from jobguard.runs.call_rates import Limit, QueueRoom
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.transaction_parts import Transaction

PASSES_ON_S = 2.0
"""For this long, a slot passes from one call of a line to the next, without a new ticket."""

UNUSED_MAX_S = 1.0
"""A slot that a busy pool has not used for this long is left to other workers."""

RUN_HOLDS_MAX_S = 5.0
"""A scheduled run needs a slot and a pool process. It holds one this long while it awaits the other."""

# A queue is read again after a share of the time since it last moved.
_PAUSE_SHARE = 0.05
_PAUSE_MIN_S = 1 / 64
_PAUSE_MAX_S = 1.0
_USED_UP_PAUSE_MAX_S = 30.0
# A request deletes, writes and reads this many of each. A rate takes two reads, and etcd allows 128 in all.
_PER_REQUEST = 30
_NOT_READ = QueueRoom((), 0)


@dataclass(eq=False, slots=True)
class WaitingCall[M]:
    """A waiting call of the key `name`. A lower `priority` starts first, as on Redis."""

    message: M
    name: str
    limit: Limit
    since: float
    priority: int = 0
    is_run: bool = False


@dataclass(eq=False, slots=True)
class Ticket[M]:
    """An entry `place` in the queue of a key, which belongs to a scheduled `run`, or else to the whole line.

    If it `passes_on`, the pool process leaves the entry in the queue after a body that has returned.
    """

    name: str
    limit: Limit
    nonce: str
    place: bytes
    run: WaitingCall[M] | None
    granted_at: float = math.inf
    passes_on: bool = False

    @property
    def unused_max_s(self) -> float:
        return RUN_HOLDS_MAX_S if self.run else UNUSED_MAX_S


@dataclass(frozen=True, slots=True)
class Round[M]:
    """One request to the store. It deletes and writes tickets, and then reads the queues of some keys."""

    deletes: tuple[Ticket[M], ...]
    writes: tuple[Ticket[M], ...] = ()
    reads: tuple[tuple[str, Limit], ...] = ()
    lease: int = 0

    def transaction(self, keys: Keys, worker: QueuedCall, now: datetime) -> Transaction[list[QueueRoom]]:
        """`worker` is the record of a ticket, as far as all of this worker's tickets have it in common."""
        changes = [delete_op(ticket.place) for ticket in self.deletes]
        for ticket in self.writes:
            turn = replace(worker, name=ticket.name, nonce=ticket.nonce, since=now, most=ticket.limit.at_most)
            changes.append(put_op(ticket.place, encode(turn), self.lease))
        reads = [call_rates.reads(keys, name, limit, now.timestamp()) for name, limit in self.reads]

        def read(answer: TxnResponse) -> list[QueueRoom]:
            ranges = iter(ranges_read(answer)[len(changes) :])
            return [
                call_rates.room(limit, now.timestamp(), *itertools.islice(ranges, len(ops)))
                for (_, limit), ops in zip(self.reads, reads, strict=True)
            ]

        return Transaction((), (*changes, *itertools.chain.from_iterable(reads)), (), read)


@dataclass(eq=False, slots=True)
class _Line[M]:
    """`calls` is a heap. `runs` have no ticket yet, and `tickets` are not in the pool yet."""

    name: str
    limit: Limit
    calls: list[tuple[int, int, WaitingCall[M]]] = field(default_factory=list)
    runs: list[WaitingCall[M]] = field(default_factory=list)
    tickets: list[Ticket[M]] = field(default_factory=list)
    seen: QueueRoom = _NOT_READ
    moved_at: float = 0.0
    has_spare_slot: bool = False

    @property
    def wants_ticket(self) -> bool:
        return bool(self.calls) and all(ticket.run for ticket in self.tickets)

    @property
    def waiting_runs(self) -> list[WaitingCall[M]]:
        return [*(ticket.run for ticket in self.tickets if ticket.run), *self.runs]

    @property
    def has_waiting_run(self) -> bool:
        """Whether a scheduled run of any worker waits for this key."""
        waiting = self.seen.places[max(self.seen.slots, 0) :]
        return bool(self.waiting_runs) or any(place.endswith(KEY_OF_RUN.encode()) for place in waiting)


class Lines[M]:
    """The lines of one worker. `size` is how many tasks its pool can run, and all times are monotonic.

    Send one `Round` at a time, and pass its answer to `learn` before you ask for the next.
    """

    def __init__(self, keys: Keys, new_nonce: Callable[[], str]) -> None:
        self._keys = keys
        self._new_nonce = new_nonce
        self._numbers = itertools.count()
        self._lines: dict[str, _Line[M]] = {}
        # Dictionaries without values are ordered sets. Keys take turns in the order of `_wanting`.
        self._wanting: dict[_Line[M], None] = {}
        self._with_new_runs: dict[_Line[M], None] = {}
        self._granted: dict[Ticket[M], None] = {}
        self._in_pool: set[Ticket[M]] = set()
        self._read_at: dict[_Line[M], float] = {}
        self._first_read_at = math.inf
        self._garbage: list[Ticket[M]] = []
        self._failed_at = -math.inf
        self._looked_at = -math.inf
        self.nonces: set[str] = set()
        """The tickets that are in use. Other entries of this worker are abandoned, unless a body has them."""

    # --- calls ---

    def add(self, call: WaitingCall[M]) -> None:
        line = self._lines.get(call.name) or self._lines.setdefault(call.name, _Line(call.name, call.limit))
        if call.is_run:
            line.runs.append(call)
        else:
            heapq.heappush(line.calls, (call.priority, next(self._numbers), call))
        self._file(line)

    def remove(self, calls: Collection[WaitingCall[M]]) -> None:
        """Take waiting calls out of their lines, and give up the tickets that no call needs any more."""
        gone = set(calls)
        for line in filter(None, map(self._lines.get, dict.fromkeys(call.name for call in calls))):
            line.calls = sorted(entry for entry in line.calls if entry[2] not in gone)
            line.runs = [run for run in line.runs if run not in gone]
            for ticket in [ticket for ticket in line.tickets if ticket.run in gone]:
                self._discard(line, ticket)
            self._file(line)

    def backlog(self) -> Iterator[tuple[str, int, float]]:
        """Yield each key, how many calls wait for it, and since when the next of them has waited."""
        for line in self._lines.values():
            heads = [*line.waiting_runs, *(call for *_, call in line.calls[:1])]
            yield line.name, len(line.calls) + len(line.waiting_runs), min(call.since for call in heads)

    @property
    def is_blocked(self) -> bool:
        """Whether the store has said that a line must wait for its limit."""
        return bool(self._read_at)

    def take_underused(self, size: int) -> set[str]:
        """Return the keys whose calls wait only for the pool, once for each read that found a free slot."""
        if len(self._in_pool) < size:
            return set()
        lines = [line for line in self._wanting if line.has_spare_slot]
        for line in lines:
            line.has_spare_slot = False
        return {line.name for line in lines}

    # --- the store ---

    def next_round(self, now: float, lease: int, size: int) -> Round[M] | None:
        """Return the request to send now, if any. `lease` is 0 while the worker has none."""
        for ticket in [ticket for ticket in self._granted if now > ticket.granted_at + UNUSED_MAX_S]:
            if not ticket.passes_on:
                self._withdraw(ticket)
        if not lease or now < self._failed_at + _PAUSE_MAX_S:
            return None
        writes = self._new_tickets(lease, size)
        lines = dict.fromkeys(self._lines[ticket.name] for ticket in writes)
        # A slot that has just become free may be for this worker's next ticket.
        freed = (self._lines.get(ticket.name) for ticket in self._garbage[:_PER_REQUEST])
        lines |= dict.fromkeys(line for line in freed if line in self._read_at)
        if now >= self._first_read_at:
            due = (line for line, at in self._read_at.items() if at <= now)
            lines |= dict.fromkeys(heapq.nsmallest(_PER_REQUEST, due, key=self._read_at.__getitem__))
            self._first_read_at = min(self._read_at.values(), default=math.inf)
        # A full pool asks for no ticket, so it would not see the slots that it leaves idle.
        if len(self._in_pool) >= size and now >= self._looked_at + _PAUSE_MAX_S:
            self._looked_at = now
            lines |= dict.fromkeys(itertools.islice(self._wanting, _PER_REQUEST))
        reads = tuple((line.name, line.limit) for line in lines if line)[:_PER_REQUEST]
        deletes = self.take_garbage()
        return Round(deletes, tuple(writes), reads, lease) if deletes or reads else None

    @property
    def has_garbage(self) -> bool:
        return bool(self._garbage)

    def take_garbage(self) -> tuple[Ticket[M], ...]:
        """Return as many tickets to delete as fit into a request."""
        taken = tuple(self._garbage[:_PER_REQUEST])
        del self._garbage[:_PER_REQUEST]
        return taken

    def learn(self, sent: Round[M], rooms: Sequence[QueueRoom] | None, now: float) -> None:
        """Note the store's answer, or None if there was none."""
        if rooms is None:
            self._failed_at = now
            self._garbage += sent.deletes
            for ticket in sent.writes:
                if (line := self._lines.get(ticket.name)) and ticket in line.tickets:
                    self._withdraw(ticket)
            return
        for (name, _), room in zip(sent.reads, rooms, strict=True):
            if line := self._lines.get(name):
                self._judge(line, room, now)

    def next_round_at(self) -> float:
        """Return when `next_round` has work, unless a call arrives or ends before. This may be too early."""
        return max(self._first_read_at, self._failed_at + _PAUSE_MAX_S)

    def _new_tickets(self, lease: int, size: int) -> list[Ticket[M]]:
        """Make a ticket for each new run, and for as many lines as the pool could serve at once."""
        tickets: list[Ticket[M]] = []
        while self._with_new_runs and len(tickets) < _PER_REQUEST:
            line = next(iter(self._with_new_runs))
            tickets.append(self._new_ticket(line, lease, line.runs.pop(0)))
        most = min(len(tickets) + size - len(self._in_pool) - len(self._granted), _PER_REQUEST)
        while self._wanting and len(tickets) < most:
            tickets.append(self._new_ticket(next(iter(self._wanting)), lease, None))
        return tickets

    def _new_ticket(self, line: _Line[M], lease: int, run: WaitingCall[M] | None) -> Ticket[M]:
        nonce = self._new_nonce()
        place = self._keys.turn(line.name, lease, nonce + KEY_OF_RUN if run else nonce)
        ticket = Ticket(line.name, line.limit, nonce, place, run)
        self.nonces.add(nonce)
        line.tickets.append(ticket)
        self._file(line)
        return ticket

    def _judge(self, line: _Line[M], room: QueueRoom, now: float) -> None:
        if (room.places, room.slots) != (line.seen.places, line.seen.slots):
            line.moved_at = now
        line.seen = room
        line.has_spare_slot = len(room.places) < room.slots
        for ticket in [ticket for ticket in line.tickets if ticket not in self._granted]:
            if ticket.place not in room.places or _is_ahead_of_waiting_run(ticket, room):
                self._withdraw(ticket)
            elif room.admits(ticket.place):
                ticket.granted_at = now
                self._granted[ticket] = None
        if any(ticket not in self._granted for ticket in line.tickets):
            self._read_at[line] = _next_read_at(room, now - line.moved_at, now)
            self._first_read_at = min(self._first_read_at, self._read_at[line])
        else:
            self._read_at.pop(line, None)

    # --- the pool ---

    def next_start(self, now: float, size: int) -> tuple[WaitingCall[M], Ticket[M]] | None:
        """Return a call to give to the pool now, with its ticket. Call `ended` for that ticket later."""
        has_room = len(self._in_pool) < size
        ticket = next(
            (ticket for ticket in self._granted if has_room or ticket.run or ticket.passes_on), None
        )
        if ticket is None:
            return None
        line = self._lines[ticket.name]
        del self._granted[ticket]
        line.tickets.remove(ticket)
        self._in_pool.add(ticket)
        call = ticket.run or heapq.heappop(line.calls)[2]
        is_recent = now < ticket.granted_at + PASSES_ON_S
        ticket.passes_on = is_recent and bool(line.calls) and not (ticket.run or line.limit.per_s)
        self._file(line)
        return call, ticket

    def ended(self, ticket: Ticket[M], now: float, size: int, *, has_returned: bool) -> None:
        """Note that a pool process has finished with the call of this ticket."""
        self._in_pool.discard(ticket)
        line = self._lines.get(ticket.name)
        is_kept = has_returned and ticket.passes_on and ticket.nonce in self.nonces
        if line and is_kept and now < ticket.granted_at + PASSES_ON_S and self._may_pass_on(line, size):
            line.tickets.append(ticket)
            self._granted[ticket] = None
            self._file(line)
        else:
            self.give_up(ticket)

    def give_up(self, ticket: Ticket[M]) -> None:
        """Delete a ticket that no body uses. If its call is in the pool, it continues to count there."""
        self.nonces.discard(ticket.nonce)
        self._garbage.append(ticket)

    def forget(self, ticket: Ticket[M]) -> None:
        """Leave a ticket in the store, because its body may still run. The worker's audit deletes it."""
        self._in_pool.discard(ticket)
        self.nonces.discard(ticket.nonce)

    def _may_pass_on(self, line: _Line[M], size: int) -> bool:
        """Whether the line's next call can have the slot, and leaves a pool process for other keys."""
        others_want = any(other is not line for other in self._wanting)
        room = size - len(self._in_pool) - len(self._granted)
        return bool(line.calls) and not line.has_waiting_run and room > others_want

    # --- keeping the lists in step ---

    def _withdraw(self, ticket: Ticket[M]) -> None:
        """Delete a ticket that is not in the pool. Its call gets another, at the end of the queue."""
        line = self._lines[ticket.name]
        if ticket.run:
            line.runs.append(ticket.run)
        self._discard(line, ticket)
        self._file(line)

    def _discard(self, line: _Line[M], ticket: Ticket[M]) -> None:
        line.tickets.remove(ticket)
        self._granted.pop(ticket, None)
        self.give_up(ticket)

    def _file(self, line: _Line[M]) -> None:
        """Put a line that has changed on the lists to which it now belongs."""
        if not line.calls:
            for ticket in [ticket for ticket in line.tickets if not ticket.run]:
                self._discard(line, ticket)
        for listed, belongs in ((self._wanting, line.wants_ticket), (self._with_new_runs, bool(line.runs))):
            if belongs:
                listed.setdefault(line)
            else:
                listed.pop(line, None)
        if not line.tickets:
            self._read_at.pop(line, None)
        if not (line.calls or line.runs or line.tickets):
            del self._lines[line.name]


def _is_ahead_of_waiting_run[M](ticket: Ticket[M], room: QueueRoom) -> bool:
    behind = room.places[max(room.places.index(ticket.place), room.slots) :]
    return not ticket.run and any(place.endswith(KEY_OF_RUN.encode()) for place in behind)


def _next_read_at(room: QueueRoom, quiet_s: float, now: float) -> float:
    if room.slots <= 0:
        return now + min(max(room.free_in_s, _PAUSE_MIN_S), _USED_UP_PAUSE_MAX_S)
    pause_s = min(max(_PAUSE_SHARE * quiet_s, _PAUSE_MIN_S), _PAUSE_MAX_S)
    # Lines come due at the same ticks, so that one request reads many.
    tick_s = 2.0 ** round(math.log2(pause_s))
    return (now // tick_s + 1) * tick_s
