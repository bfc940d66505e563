"""Keep the commands that callers of this node wait for, from the call until their result is known.

    queued ─▶ sent to the leader of term t ─▶ applied here     the state machine's result
      │  ▲             │  ├─▶ an entry of a later term applied   LeaderChanged: it never will be applied
      │  └─ rejected ──┘  ├─▶ timeout                            RequestTimedOut: it may still be applied
      │                   └─▶ a snapshot replaced the entries    RequestTimedOut: it may have been applied
      └─▶ no leader for too long, or none that accepts it        NoLeader: it was not applied

Why LeaderChanged is definite: the leader of term t appends the command as an entry of term t, or not at all.
Terms never fall along the log, and applied entries are committed forever. So once an entry of a later term
is applied here, every entry of term t that will ever be committed has been applied here already.

Invariant: a command is sent a second time only if its leader has rejected it, so it is never applied twice.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from jobguard_store.cluster.messages import numbers
from jobguard_store.config import RequestLimits
from jobguard_store.errors import (
    LeaderChanged,
    NoLeader,
    RequestTimedOut,
    ServerStopped,
    StoreError,
    TooManyRequests,
)
from jobguard_store.machine.commands import ANONYMOUS, Caller, Command, Origin, encode

if TYPE_CHECKING:
    from jobguard_store.machine.results import Applied

# A command has this in place of its leader's term until it is sent to a leader.
QUEUED = 0
WAITING_MAX = 5000  # as in etcd
WAITING_BYTES_MAX = 64 << 20


@dataclass(slots=True)
class Proposal:
    sequence: int
    data: bytes
    since: float
    future: asyncio.Future[Applied]
    term: int = QUEUED


class Proposals:
    """The commands whose results callers of this node wait for."""

    def __init__(self, member: int, limits: RequestLimits) -> None:
        self._loop = asyncio.get_running_loop()
        self._member = member
        self._boot = limits.boot
        self._limits = limits
        self._sequences = numbers(limits.boot)
        self._waiting: dict[int, Proposal] = {}
        self._waiting_bytes = 0
        self._queued: list[Proposal] = []
        self._rejected: list[Proposal] = []
        self._by_age: deque[Proposal] = deque()
        # This counts the commands that ended without a result from the state machine.
        self.failed = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def submit(self, command: Command, now: float, caller: Caller = ANONYMOUS) -> asyncio.Future[Applied]:
        if len(self._waiting) >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
            raise TooManyRequests
        sequence = next(self._sequences)
        data = encode(Origin(self._member, self._boot, sequence, caller), command)
        future: asyncio.Future[Applied] = self._loop.create_future()
        proposal = Proposal(sequence, data, now, future)
        self._waiting[proposal.sequence] = proposal
        self._waiting_bytes += len(data)
        self._queued.append(proposal)
        self._by_age.append(proposal)
        return future

    def groups(self, bytes_max: int) -> Iterator[list[Proposal]]:
        """Yield the queued commands in groups of at most `bytes_max`. Call `sent` after each group."""
        self._forget_cancelled()
        while self._queued:
            group = [self._queued[0]]
            size = len(self._queued[0].data)
            for proposal in self._queued[1:]:
                size += len(proposal.data)
                if size > bytes_max:
                    break
                group.append(proposal)
            yield group

    def take(self, term: int) -> list[bytes]:
        """Take all commands out of the queue, for this node to append as the leader of `term`."""
        self._forget_cancelled()
        commands = [proposal.data for proposal in self._queued]
        self.sent(self._queued, term)
        return commands

    def sent(self, group: list[Proposal], term: int) -> None:
        for proposal in group:
            proposal.term = term
        self._queued = self._queued[len(group) :]

    def rejected(self, sequences: Iterable[int]) -> None:
        """Queue commands again a little later, because the leader did not append them to its log."""
        for sequence in sequences:
            proposal = self._waiting.get(sequence)
            if proposal is not None and proposal.term != QUEUED:
                proposal.term = QUEUED
                self._rejected.append(proposal)

    def applied(self, origin: Origin, applied: Applied) -> None:
        if origin.boot != self._boot or origin.member != self._member:
            return
        proposal = self._waiting.get(origin.sequence)
        if proposal is None:
            return
        self._remove(proposal)
        if proposal.future.done():
            return
        if isinstance(applied.result, StoreError):
            proposal.future.set_exception(applied.result)
        else:
            proposal.future.set_result(applied)

    def term_began(self, term: int) -> None:
        """Fail all commands that were sent to leaders of earlier terms. They will never be applied.

        Call this when the first entry of `term` is applied.
        """
        for proposal in [waiting for waiting in self._waiting.values() if QUEUED < waiting.term < term]:
            self._fail(proposal, LeaderChanged())

    def skipped(self) -> None:
        """Fail all commands that were sent to a leader, because a snapshot does not contain their results."""
        for proposal in [proposal for proposal in self._waiting.values() if proposal.term != QUEUED]:
            self._fail(proposal, RequestTimedOut())

    def tick(self, now: float, *, has_leader: bool) -> None:
        self.requeue_rejected()
        self._forget_cancelled()
        # Queued commands look old after this process was frozen, but with a leader they are sent soon.
        self._give_up_queued(now, self._limits.timeout_s if has_leader else self._limits.leader_wait_s)
        while self._by_age and self._is_over(self._by_age[0], now):
            proposal = self._by_age.popleft()
            if proposal.sequence in self._waiting:
                self._fail(proposal, RequestTimedOut())

    def requeue_rejected(self) -> None:
        self._queued.extend(proposal for proposal in self._rejected if proposal.sequence in self._waiting)
        self._rejected = []

    def stop(self) -> None:
        for proposal in tuple(self._waiting.values()):
            # A command that was sent may still be committed.
            unsent = proposal.term == QUEUED
            self._fail(proposal, ServerStopped() if unsent else RequestTimedOut())
        self._queued = []
        self._rejected = []

    def _is_over(self, proposal: Proposal, now: float) -> bool:
        return proposal.sequence not in self._waiting or now - proposal.since >= self._limits.timeout_s

    def _give_up_queued(self, now: float, wait_s: float) -> None:
        kept = []
        for proposal in self._queued:
            if now - proposal.since >= wait_s:
                self._fail(proposal, NoLeader())
            else:
                kept.append(proposal)
        self._queued = kept

    def _forget_cancelled(self) -> None:
        if any(proposal.future.cancelled() for proposal in self._queued):
            for proposal in self._queued:
                if proposal.future.cancelled():
                    self._remove(proposal)
            self._queued = [proposal for proposal in self._queued if not proposal.future.cancelled()]

    def _remove(self, proposal: Proposal) -> None:
        del self._waiting[proposal.sequence]
        self._waiting_bytes -= len(proposal.data)

    def _fail(self, proposal: Proposal, error: Exception) -> None:
        self._remove(proposal)
        if not proposal.future.done():
            self.failed += 1
            proposal.future.set_exception(error)
