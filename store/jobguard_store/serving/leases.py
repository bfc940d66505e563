"""Count the time of leases on the leader, and ask the leader about them.

A lease may live longer than its TTL, never shorter. Renewals are not written to the log, so a new leader does
not know of them. It first gives every lease its full TTL again. A former leader that was paused may wake up
and find leases expired that the new leader has renewed. That does no harm: its command to expire them carries
its old term, and has no effect in a newer one.

The leader answers a renewal only when it has applied its log. So while one command takes long to apply, lease
time is paused. Otherwise a lease could expire although its owner has asked in time.

Invariant: only an applied command removes a lease. This module only says when to propose such a command.
"""

import asyncio
import heapq
from collections.abc import Container, Iterable
from dataclasses import dataclass

from jobguard_store.cluster.messages import REFUSED, Ask, AskReply, Question, numbers
from jobguard_store.config import RequestLimits
from jobguard_store.errors import NoLeader, RequestTimedOut, ServerStopped, StoreError
from jobguard_store.machine.commands import Command, ExpireLease, RevokeLease
from jobguard_store.machine.results import Applied, ExpireResult, GrantResult, RevokeResult

# The leases of a dead data centre may expire all at once. This limit makes that a thousand a second, and
# spares the cluster a burst of ten thousand log entries.
EXPIRIES_PER_TICK_MAX = 100
# If the state machine rejects an expiry, the leader tries again after this time.
RETRY_S = 3.0
# A leader in touch answers within one round trip. After half a second of silence, a message was lost.
ASK_AGAIN_S = 0.5


class Lessor:
    """The time that each lease has left, counted while this node leads."""

    def __init__(self) -> None:
        self._term = 0
        self._ttls: dict[int, int] = {}
        self._expiries: dict[int, float] = {}
        # The items are (expiry, id). A renewal changes only `_expiries`. So an item may come up too early,
        # and is then pushed again with the right time.
        self._queue: list[tuple[float, int]] = []
        # `expired` has returned these leases, but their deletion is not applied yet.
        self._ending: set[int] = set()
        self._paused_at: float | None = None
        self._paused_for = 0.0
        self.renewed = 0

    @property
    def term(self) -> int:
        """The term in which this node leads and counts lease time, or 0 while it does not lead."""
        return self._term

    def start(self, term: int, leases: Iterable[tuple[int, int]], now: float) -> None:
        self.stop()
        self._term, now = term, self._time(now)
        for lease_id, ttl in leases:
            self._ttls[lease_id] = ttl
            self._expiries[lease_id] = now + ttl
        self._queue = [(expiry, lease_id) for lease_id, expiry in self._expiries.items()]
        heapq.heapify(self._queue)

    def stop(self) -> None:
        self._term = 0
        self._ttls = {}
        self._expiries = {}
        self._queue = []
        self._ending = set()

    def pause(self, now: float) -> None:
        """Pause lease time while a long command is being applied."""
        self._paused_at = now

    def resume(self, now: float) -> None:
        assert self._paused_at is not None
        self._paused_for += now - self._paused_at
        self._paused_at = None

    def _time(self, now: float) -> float:
        """Return the time `now` less all pauses."""
        return (now if self._paused_at is None else self._paused_at) - self._paused_for

    def applied(self, command: Command, applied: Applied, now: float) -> None:
        now = self._time(now)
        match applied.result:
            case GrantResult(id=lease_id, ttl=ttl):
                self._ttls[lease_id] = ttl
                self._expiries[lease_id] = now + ttl
                heapq.heappush(self._queue, (now + ttl, lease_id))
            case RevokeResult() if isinstance(command, RevokeLease):
                self._removed(command.id)
            case ExpireResult(expired=True) if isinstance(command, ExpireLease):
                self._removed(command.id)
            case StoreError() if isinstance(command, ExpireLease) and command.id in self._ending:
                # An alarm keeps the lease for now. Without this, it would never come up again.
                self._ending.discard(command.id)
                heapq.heappush(self._queue, (now + RETRY_S, command.id))

    def _removed(self, lease_id: int) -> None:
        self._ttls.pop(lease_id, None)
        self._expiries.pop(lease_id, None)
        self._ending.discard(lease_id)

    def answer(self, ask: Ask, index: int, now: float) -> AskReply:
        """Answer a question about a lease, after a majority has confirmed that this node leads.

        The majority must have confirmed it after the question came. An older confirmation could hide that
        another leader has taken over, and has renewed the lease or let it expire.
        """
        if ask.question is Question.BARRIER:
            return ask.reply(index)
        if not self._term:
            return ask.reply(REFUSED)
        if ask.question is Question.RENEW:
            ttl = self.renew(ask.lease_id, now)
            return ask.reply(index, remaining=ttl, granted=ttl)
        remaining, granted = self.remaining(ask.lease_id, now)
        return ask.reply(index, remaining=remaining, granted=granted)

    def renew(self, lease_id: int, now: float) -> int:
        """Give a lease its full TTL again. Return the TTL, or 0 if it has expired or never existed."""
        expiry = self._expiries.get(lease_id)
        now = self._time(now)
        # An expired lease may not be deleted yet. But a caller may have been told that no time is left, and
        # must not see the lease alive later.
        if expiry is None or expiry <= now:
            return 0
        ttl = self._ttls[lease_id]
        self._expiries[lease_id] = now + ttl
        self.renewed += 1
        return ttl

    def remaining(self, lease_id: int, now: float) -> tuple[int, int]:
        """Return the whole seconds left and the granted TTL, or (-1, 0) if there is no such lease."""
        expiry = self._expiries.get(lease_id)
        if expiry is None:
            return -1, 0
        return max(0, int(expiry - self._time(now))), self._ttls[lease_id]

    def due(self, now: float) -> bool:
        return self._paused_at is None and bool(self._queue) and self._queue[0][0] <= self._time(now)

    def expired(self, now: float, spared: Container[int] = ()) -> list[int]:
        """Return the ids of expired leases, each only once. The caller has to propose their deletion.

        Expired leases in `spared` are returned by a later call, because new leases may be about to get their
        ids.
        """
        now = self._time(now)
        expired: list[int] = []
        later: list[tuple[float, int]] = []
        while self._queue and self._queue[0][0] <= now and len(expired) < EXPIRIES_PER_TICK_MAX:
            _, lease_id = heapq.heappop(self._queue)
            expiry = self._expiries.get(lease_id)
            if expiry is None or lease_id in self._ending:
                continue
            if expiry > now:
                heapq.heappush(self._queue, (expiry, lease_id))
            elif lease_id in spared:
                later.append((expiry, lease_id))
            else:
                self._ending.add(lease_id)
                expired.append(lease_id)
        for item in later:
            heapq.heappush(self._queue, item)
        return expired


@dataclass(slots=True)
class LeaseQuestion:
    context: int
    question: Question
    lease_id: int
    since: float
    future: asyncio.Future[AskReply]
    # This is None while the question is still to be sent, or to be sent again.
    asked_at: float | None = None

    def ask(self, sender: int, to: int) -> Ask:
        return Ask(sender=sender, to=to, context=self.context, question=self.question, lease_id=self.lease_id)


class LeaseQuestions:
    """The requests of this node's callers to renew a lease, or to say how much time it has left.

    Only the leader can answer, because it alone counts lease time. Before it answers, a majority of the
    members has to confirm that it still leads. That holds for questions from its own callers, too. A question
    may be sent twice, because it does no harm to renew a lease twice, or to look twice.
    """

    def __init__(self, limits: RequestLimits) -> None:
        self._limits = limits
        self._numbers = numbers(limits.boot)
        self._pending: dict[int, LeaseQuestion] = {}
        self._any_to_ask = False

    def put(self, question: Question, lease_id: int, now: float) -> asyncio.Future[AskReply]:
        context = next(self._numbers)
        future: asyncio.Future[AskReply] = asyncio.get_running_loop().create_future()
        self._pending[context] = LeaseQuestion(context, question, lease_id, now, future)
        self._any_to_ask = True
        return future

    def to_ask(self, now: float) -> list[LeaseQuestion]:
        """Return the questions that must be sent to the leader now, and count them as sent."""
        if not self._any_to_ask:
            return []
        self._any_to_ask = False
        to_ask = [question for question in self._pending.values() if question.asked_at is None]
        for question in to_ask:
            question.asked_at = now
        return to_ask

    def answered(self, answer: AskReply) -> None:
        if answer.index == REFUSED:
            # That member does not lead. `tick` has the question sent again.
            return
        question = self._pending.pop(answer.context, None)
        if question is not None and not question.future.done():
            question.future.set_result(answer)

    def leader_changed(self) -> None:
        for question in self._pending.values():
            # Ask again, because the former leader may never answer.
            question.asked_at = None
        self._any_to_ask = bool(self._pending)

    def tick(self, now: float, *, has_leader: bool) -> None:
        for question in tuple(self._pending.values()):
            if question.future.done():
                del self._pending[question.context]
            elif now - question.since >= self._limits.timeout_s:
                self._fail(question, RequestTimedOut())
            elif not has_leader and now - question.since >= self._limits.leader_wait_s:
                self._fail(question, NoLeader())
            elif question.asked_at is not None and now - question.asked_at >= ASK_AGAIN_S:
                question.asked_at = None
                self._any_to_ask = True

    def stop(self) -> None:
        for question in tuple(self._pending.values()):
            self._fail(question, ServerStopped())

    def _fail(self, question: LeaseQuestion, error: Exception) -> None:
        del self._pending[question.context]
        if not question.future.done():
            question.future.set_exception(error)
