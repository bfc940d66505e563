"""Workers whose calls wait in lines, in virtual time, with kills, pauses, outages and lost answers.

The lines, the transactions, the counting of a rate and the store are real. The broker, the pool and the
worker's audit are models. The oracle has only the ledger of the bodies.
"""

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from jobguard.celery.task.options import rate
from jobguard.errors import JobguardError, LeaseNotFound, OutcomeUnknown, Unavailable
from jobguard.etcd import wire
from jobguard.etcd.txn import get_prefix_op, ranges_read
from jobguard.runs import call_limits
from jobguard.runs.call_limits import KEY_OF_RUN, QueuedCall
from jobguard.runs.call_lines import Lines, Round, Ticket, WaitingCall
from jobguard.runs.call_rates import Limit, QueueRoom
from jobguard.runs.keys import Keys
from jobguard.runs.transaction_parts import Transaction
from jobguard_store.in_memory import MemoryNode

KEYS = Keys("lines")
LIMITS = {"one()": Limit(1), "three()": Limit(3), "rate()": Limit(4, 2.0)}
TURN = QueuedCall(name="", host="h", pid=1, nonce="", since=datetime(2026, 1, 1, tzinfo=UTC))
CALLS = 90
SIZE = 3
TTL_S = 6
FAULTS_S = 20.0
_BEGINS = 1_800_000_000.0


class Killed(BaseException):
    """Ends the work of a pool process whose worker has died."""


@dataclass
class Ledger:
    """`running` has the lease of each body, which the worker stops before that lease expires."""

    starts: list[tuple[float, WaitingCall[int]]] = field(default_factory=list)
    running: dict[WaitingCall[int], int] = field(default_factory=dict)
    met: Counter[str] = field(default_factory=Counter)

    def begin(self, call: WaitingCall[int], now: float, lease: int, live_leases: set[int]) -> None:
        assert all(earlier.message != call.message for _, earlier in self.starts), f"{call} runs twice"
        self.starts.append((now, call))
        self.running[call] = lease
        if per_s := call.limit.per_s:
            rivals = [other for at, other in self.starts if at > now - per_s]
        else:
            rivals = [other for other, theirs in self.running.items() if theirs in live_leases]
        count = sum(other.name == call.name for other in rivals)
        assert count <= call.limit.at_most, f"{count} calls of {call.name} exceed its limit"


class World:
    def __init__(self, seed: int, *, has_faults: bool) -> None:
        self.chance = random.Random(seed)
        self.has_faults = has_faults
        self.now = _BEGINS
        self.ledger = Ledger()
        self.numbers = itertools.count(1)
        self._node = MemoryNode(1, "http://store", lambda: self.now)
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._down_until = 0.0
        self.count_lease = self.grant(10_000)
        self.workers = [Worker(self) for _ in range(3)]

    def run(self) -> Ledger:
        chance = self.chance
        for number in range(CALLS):
            name = chance.choice(list(LIMITS))
            call = WaitingCall(
                number, name, LIMITS[name], 0.0, chance.choice((0, 0, 3)), is_run=chance.random() < 0.1
            )
            self.later(chance.choice((0, chance.uniform(0, FAULTS_S))), partial(self.deliver, call))
        for _ in range(6 * self.has_faults):
            self.later(chance.uniform(0, FAULTS_S), chance.choice((self._kill, self._pause, self._outage)))
        while len(self.ledger.starts) < CALLS or self.ledger.running:
            assert self.now < _BEGINS + 300, f"only {len(self.ledger.starts)} calls have started"
            self.sleep(1)
        self.sleep(3 * TTL_S)
        assert not self.entries(), "a slot is never freed"
        return self.ledger

    # --- time ---

    def later(self, seconds: float, work: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self.numbers), work))

    def sleep(self, seconds: float) -> None:
        """Let all others work meanwhile. If one of them sleeps too, this may take longer."""
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            at, _, work = heapq.heappop(self._events)
            self.now = max(self.now, at)
            work()
        self.now = max(self.now, until)

    def latency(self) -> float:
        return self.chance.uniform(0, 1.5) if self._strikes(0.05) else self.chance.uniform(0.001, 0.01)

    # --- the store and the broker ---

    def ask[T](self, step: Transaction[T]) -> T:
        if self.now < self._down_until:
            raise Unavailable("the store is down")
        answer = self._apply(step)
        if self._strikes(0.02):
            raise OutcomeUnknown("the answer was lost")
        return answer

    def grant(self, ttl_s: int) -> int:
        lease = next(self.numbers)
        self._node.handle("/v3/lease/grant", b'{"ID": %d, "TTL": %d}' % (lease, ttl_s))
        return lease

    def renewed(self, lease: int) -> int:
        """Return a worker's lease after its next renewal, which is another one if it has expired."""
        if self.now < self._down_until:
            return lease
        if lease not in self.leases():
            return self.grant(TTL_S)
        self._node.handle("/v3/lease/keepalive", b'{"ID": %d}' % lease)
        return lease

    def leases(self) -> set[int]:
        self._node.expire_leases()
        return set(self._node.machine.leases.ids())

    def entries(self) -> tuple[wire.KeyValue, ...]:
        return self._apply(Transaction((), (get_prefix_op(KEYS.prefix("locks")),), (), ranges_read))[0]

    def deliver(self, call: WaitingCall[int]) -> None:
        self.chance.choice(self.workers).receive(call)

    def _apply[T](self, step: Transaction[T]) -> T:
        self._node.expire_leases()
        status, answer = self._node.handle("/v3/kv/txn", wire.encode(step.request))
        if status != 200:
            assert b"lease not found" in answer, answer
            raise LeaseNotFound(5, "the lease has expired")
        return step.read(wire.decode(answer, wire.TxnResponse))

    # --- faults ---

    def _strikes(self, share: float) -> bool:
        return self.has_faults and self.now < _BEGINS + FAULTS_S and self.chance.random() < share

    def _kill(self) -> None:
        dead = self.workers.pop(self.chance.randrange(len(self.workers)))
        dead.is_dead = True
        self.workers.append(Worker(self))
        for call in dead.bodies:
            del self.ledger.running[call]
        for call in dead.unstarted:
            self.ledger.met["redelivered"] += 1
            self.later(2, partial(self.deliver, call))

    def _pause(self) -> None:
        self.chance.choice(self.workers).paused_until = self.now + self.chance.uniform(0.5, 2 * TTL_S)

    def _outage(self) -> None:
        self._down_until = self.now + self.chance.uniform(0.5, 2 * TTL_S)


class Worker:
    def __init__(self, world: World) -> None:
        self.world = world
        self.is_dead = False
        self.paused_until = 0.0
        self.unstarted: dict[WaitingCall[int], None] = {}
        self.bodies: dict[WaitingCall[int], None] = {}
        self._lines = Lines[int](KEYS, lambda: f"n{next(world.numbers)}")
        self._lease = world.grant(TTL_S)
        self._is_asking = False
        self._wakes_at = 0.0
        self._later(1, self._keep_house)

    def receive(self, call: WaitingCall[int]) -> None:
        self.unstarted[call] = None
        self._lines.add(call)
        self._later(0, self._advance)

    def _later(self, seconds: float, work: Callable[[], object]) -> None:
        def when_running() -> None:
            if self.world.now < self.paused_until:
                self._later(self.paused_until - self.world.now + 0.001, work)
            elif not self.is_dead:
                with suppress(Killed):
                    work()

        self.world.later(seconds, when_running)

    # --- the main process ---

    def _keep_house(self) -> None:
        self._lease = self.world.renewed(self._lease)
        for kv in self.world.entries():
            nonce = KEYS.parts(kv.key)[3].removesuffix(KEY_OF_RUN)
            if kv.lease == self._lease and nonce not in self._lines.nonces and self.world.has_faults:
                with suppress(JobguardError):
                    self.world.ask(call_limits.withdraw(kv.key))
        self._advance()
        self._later(1, self._keep_house)

    def _advance(self) -> None:
        now = self.world.now
        while start := self._lines.next_start(now, SIZE):
            self._later(self.world.latency(), partial(self._take, *start))
        if not self._is_asking and (request := self._lines.next_round(now, self._lease, SIZE)):
            self._is_asking = True
            self._later(self.world.latency(), partial(self._ask, request, self._store_time()))
        at = self._lines.next_round_at()
        if not self._is_asking and at < now + 1 and not now < self._wakes_at <= at:
            self._wakes_at = max(at, now + 0.001)
            self._later(self._wakes_at - now, self._advance)

    def _ask(self, request: Round[int], now: datetime) -> None:
        rooms = None
        with suppress(JobguardError):
            rooms = self.world.ask(request.transaction(KEYS, TURN, now))
        self._later(self.world.latency(), partial(self._learn, request, rooms))

    def _learn(self, request: Round[int], rooms: list[QueueRoom] | None) -> None:
        self._is_asking = False
        self._lines.learn(request, rooms, self.world.now)
        self._advance()

    def _ended(self, ticket: Ticket[int], *, has_returned: bool) -> None:
        self._lines.ended(ticket, self.world.now, SIZE, has_returned=has_returned)
        self._advance()

    # --- a pool process ---

    def _take(self, call: WaitingCall[int], ticket: Ticket[int]) -> None:
        world, lease = self.world, self._lease
        turn = replace(TURN, name=call.name, nonce=KEYS.parts(ticket.place)[3])
        token = None
        with suppress(JobguardError):
            token = (
                self._count(turn, lease, call.limit)
                if call.limit.per_s
                else self._hold(turn, lease, call.limit)
            )
        del self.unstarted[call]
        if token is None or lease not in (leases := world.leases()):
            world.ledger.met["postponed"] += 1
            world.later(1, partial(world.deliver, call))
            self._ended(ticket, has_returned=False)
            return
        world.ledger.begin(call, world.now, lease, leases)
        world.ledger.met["may pass on"] += ticket.passes_on
        self.bodies[call] = None
        place = KEYS.turn(call.name, lease, turn.nonce)
        self._later(world.chance.choice((0.05, 0.3, 1.5)), partial(self._finish, call, ticket, place, token))

    def _hold(self, turn: QueuedCall, lease: int, limit: Limit) -> int | None:
        queue = self._send(call_limits.take_over(KEYS, turn, KEYS.turn(turn.name, lease, turn.nonce), lease))
        assert queue.ours
        return queue.ours.token if len(queue.before) < limit.at_most else None

    def _count(self, turn: QueuedCall, lease: int, limit: Limit) -> int | None:
        process: Any = SimpleNamespace(
            keys=KEYS,
            settings=SimpleNamespace(claim_timeout=10),
            completion_leases=SimpleNamespace(lease=lambda _: self.world.count_lease, forget=lambda _: None),
            client=SimpleNamespace(store_time=self._store_time),
            send=lambda step, _: self._send(step),
            leave_unsent=lambda *_: None,
        )
        return 0 if rate.count_start(process, turn, lease, limit) is None else None

    def _finish(self, call: WaitingCall[int], ticket: Ticket[int], place: bytes, token: int) -> None:
        del self.bodies[call], self.world.ledger.running[call]
        give_up = call_limits.still_holds if ticket.passes_on and ticket.place == place else call_limits.leave
        was_held = True
        with suppress(JobguardError):
            was_held = not token or self.world.ask(give_up(place, token))
        self._later(self.world.latency(), partial(self._ended, ticket, has_returned=was_held))

    def _send[T](self, step: Transaction[T]) -> T:
        self._wait()
        answer = self.world.ask(step)
        self._wait()
        return answer

    def _wait(self) -> None:
        self.world.sleep(max(self.world.latency(), self.paused_until - self.world.now))
        if self.is_dead:
            raise Killed

    def _store_time(self) -> datetime:
        return datetime.fromtimestamp(self.world.now, UTC)
