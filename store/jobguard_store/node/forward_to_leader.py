"""Bring requests to the leader: commands, linearizable reads, and questions about leases.

Requests are collected, and sent together once in each round of the event loop. If another member leads, they
go there. If this node leads, it appends all commands to its log at once, and has its leadership confirmed
once for all reads.

Invariant: a command is sent to a second leader only if the first one has said that it did not append it.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from jobguard_store.cluster.hold_back_commits import Outgoing
from jobguard_store.cluster.messages import REFUSED, Ask, AskReply, Forward, ForwardRefused, Question
from jobguard_store.cluster.transport import Transport
from jobguard_store.config import RequestLimits
from jobguard_store.raft.core import Raft, Role
from jobguard_store.serving.leases import LeaseQuestions, Lessor
from jobguard_store.serving.linearizable_reads import Reads
from jobguard_store.serving.pending_commands import Proposals

# A leader takes no more commands while its quorum, or its own state machine, is so far behind: uncommitted
# and unapplied entries are kept in memory. The commands wait where their callers are, up to the limits there.
UNAPPLIED_MAX = 10_000
UNAPPLIED_BYTES_MAX = 64 << 20
FORWARD_BYTES_MAX = 1 << 20
# Each append wakes every member twice and costs it an fsync, however few commands it has. So new commands
# wait until the last append is committed. But no longer than this, because members may be far apart.
GATHER_S = 0.005


class Requests:
    """The requests of this node's callers, and those that other members have sent to it as their leader."""

    def __init__(
        self,
        raft: Raft,
        limits: RequestLimits,
        outgoing: Outgoing,
        transport: Transport,
        schedule_round: Callable[[], None],
    ) -> None:
        self.proposals = Proposals(raft.node_id, limits)
        self.reads = Reads(limits)
        self.lease_questions = LeaseQuestions(limits)
        self.lessor = Lessor()
        self._raft = raft
        self._outgoing = outgoing
        self._transport = transport
        self._me = raft.node_id
        self._loop = asyncio.get_running_loop()
        self._schedule_round = schedule_round
        # This timer runs from an append until its commit.
        self._gathering: asyncio.TimerHandle | None = None
        self._forwarded: list[Forward] = []
        # Each append that this node made as the leader is kept as its last index and its size in bytes.
        self._unapplied: deque[tuple[int, int]] = deque()

    def dispatch(self, now: float, *, disk_full: bool) -> None:
        """Carry out the collected requests if this node leads. Otherwise send them to the leader."""
        if self._raft.role is Role.LEADER:
            self._lead(now, disk_full)
        else:
            self._reject_forwards()
            if self._raft.leader is not None:
                self._follow(self._raft.leader, now)

    def receive(self, message: Forward | ForwardRefused | Ask | AskReply, applied_index: int) -> None:
        match message:
            case Forward():
                self._forwarded.append(message)
            case ForwardRefused():
                self.proposals.rejected(message.sequences)
            case Ask() if self._raft.role is Role.LEADER:
                self.reads.asked(message)
            case Ask():
                self._outgoing.post(message.reply(REFUSED))
            case AskReply() if message.question is not Question.BARRIER:
                self.lease_questions.answered(message)
            case AskReply() if message.index != REFUSED:
                self.reads.confirmed(message.context, message.index)
                self.applied(applied_index)
            case AskReply():
                # The member that was asked does not lead. A later tick begins another round of reads.
                pass

    def applied(self, index: int) -> None:
        """Answer the reads and lease questions that have waited until log entry `index` is applied here."""
        for read_index, ask in self.reads.applied(index):
            answer = self.lessor.answer(ask, read_index, self._loop.time())
            if ask.sender == self._me:
                self.lease_questions.answered(answer)
            else:
                self._outgoing.post(answer)

    def leader_changed(self) -> None:
        if self.lessor.term and not self._raft.leads_in(self.lessor.term):
            self.lessor.stop()
        if self._raft.leader is not None:
            self.proposals.requeue_rejected()
        self._unapplied.clear()
        self.reads.leader_changed()
        self.lease_questions.leader_changed()

    def tick(self, now: float) -> None:
        has_leader = self._raft.leader is not None
        self.proposals.tick(now, has_leader=has_leader)
        self.reads.tick(now, has_leader=has_leader, leading=self._raft.role is Role.LEADER)
        self.lease_questions.tick(now, has_leader=has_leader)

    def stop(self) -> None:
        if self._gathering:
            self._gathering.cancel()
        self.proposals.stop()
        self.reads.stop()
        self.lease_questions.stop()

    # --- while this node leads --------------------------------------------------------------------

    def _lead(self, now: float, disk_full: bool) -> None:
        if self._gathering and self._raft.commit_index == self._raft.last_index:
            self._gathering.cancel()
            self._gathering = None
        if not self._may_append():
            self._reject_forwards()
        elif not self._gathering:
            self._append(disk_full)
        for question in self.lease_questions.to_ask(now):
            self.reads.asked(question.ask(self._me, self._me))
        if self.reads.gathered:
            self._raft.read_index(self.reads.begin().context)

    def _may_append(self) -> bool:
        while self._unapplied and self._unapplied[0][0] <= self._raft.applied_index:
            self._unapplied.popleft()
        waiting = sum([size for _, size in self._unapplied])
        lag = self._raft.last_index - self._raft.applied_index
        room = lag < UNAPPLIED_MAX and waiting < UNAPPLIED_BYTES_MAX
        return room and self._raft.accepts_proposals

    def _append(self, disk_full: bool) -> None:
        commands = self.proposals.take(self._raft.term)
        forwarders = set()
        for forward in self._forwarded:
            if forward.term == self._raft.term and not disk_full:
                commands.extend(forward.commands)
                forwarders.add(forward.sender)
            else:
                # The sender tries again later.
                self._reject(forward)
        self._forwarded = []
        if commands:
            self._raft.propose(commands)
            self._unapplied.append((self._raft.last_index, sum(map(len, commands))))
            self._gathering = self._loop.call_later(GATHER_S, self._stop_gathering)
        for forwarder in forwarders:
            self._outgoing.awaited(forwarder, self._raft.last_index)

    def _stop_gathering(self) -> None:
        self._gathering = None
        self._schedule_round()

    # --- while another member leads ---------------------------------------------------------------

    def _follow(self, leader: int, now: float) -> None:
        if not self._transport.reaches(leader):
            return
        for group in self.proposals.groups(FORWARD_BYTES_MAX):
            forward = Forward(
                sender=self._me,
                to=leader,
                term=self._raft.term,
                sequences=tuple(waiter.sequence for waiter in group),
                commands=tuple(waiter.data for waiter in group),
            )
            if not self._outgoing.post(forward):
                # The remaining commands stay queued.
                break
            self.proposals.sent(group, self._raft.term)
        for question in self.lease_questions.to_ask(now):
            self._outgoing.post(question.ask(self._me, leader))
        if self.reads.gathered:
            context = self.reads.begin().context
            self._outgoing.post(Ask(sender=self._me, to=leader, context=context, question=Question.BARRIER))

    def _reject_forwards(self) -> None:
        for forward in self._forwarded:
            self._reject(forward)
        self._forwarded = []

    def _reject(self, forward: Forward) -> None:
        self._outgoing.post(ForwardRefused(sender=self._me, to=forward.sender, sequences=forward.sequences))
