"""Bring changes of the members into the log, and answer the clients that asked for them.

A node sends its client's change to the leader of the current term, like a command (see
`serving.pending_commands`). A log entry does not say who asked for it. So the leader answers with the entry's
index, and the client gets its answer once this node has applied that entry. If the leader's answer is lost,
the outcome stays unknown.

A new voter joins as a learner, and the leader promotes it once it has caught up. So a new member that never
starts cannot cost the cluster its quorum.

Invariant: a change is sent a second time only if the first leader rejected it before appending it.

Invariant: a change is rejected only because of a committed member list, and never by a leader that was
replaced before the client asked. So each request first waits until this node has applied everything that was
acknowledged before (see `node.access_control`). Then it cannot send the change to such a leader.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

import msgspec

from jobguard_store.cluster.members import About, about
from jobguard_store.cluster.messages import MemberStep, Reconfigure, Reconfigured, numbers
from jobguard_store.config import RequestLimits
from jobguard_store.errors import (
    LeaderChanged,
    LearnerNotReady,
    MemberExists,
    MemberNotFound,
    NoLeader,
    NotALearner,
    NotEnoughStartedMembers,
    PeerURLExists,
    ReconfigurationRefused,
    RequestTimedOut,
    ServerStopped,
    StoreError,
    TooManyLearners,
    UnhealthyCluster,
)
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.core import Raft
from jobguard_store.raft.next_configuration import (
    AddLearner,
    Change,
    ChangeRefused,
    MembershipRefusal,
    Promote,
    Remove,
    Update,
)

# This is etcd's default limit for permanent learners, which only serve reads, or were forgotten.
LEARNERS_MAX = 1
# A change has QUEUED in place of a term until it is sent to a leader. If the receiver turns out not to lead,
# the change is HELD_BACK until the next tick.
QUEUED = 0
HELD_BACK = -1

REFUSALS: dict[MembershipRefusal, type[StoreError]] = {
    MembershipRefusal.UNKNOWN: MemberNotFound,
    MembershipRefusal.KNOWN: MemberExists,
    MembershipRefusal.REMOVED: MemberExists,
    MembershipRefusal.NOT_A_LEARNER: NotALearner,
    MembershipRefusal.NOT_CAUGHT_UP: LearnerNotReady,
    MembershipRefusal.LAST_VOTER: NotEnoughStartedMembers,
    MembershipRefusal.QUORUM_AT_RISK: UnhealthyCluster,
}
"""Raft's reasons that are final, with the error for the client. Changes rejected for other reasons wait."""

_CLIENT_ERRORS: tuple[type[StoreError], ...] = (*REFUSALS.values(), PeerURLExists, TooManyLearners)
_BY_TEXT = {kind.text: kind for kind in _CLIENT_ERRORS}


def change_of(configuration: Configuration, asked: Reconfigure) -> Change:
    """Convert a client's request to a change for Raft. Raises StoreError if the change is not allowed."""
    # Duplicate peer URLs and too many members are found here, because Raft does not look for them.
    member = configuration.member(asked.member)
    match asked.step:
        case MemberStep.ADD | MemberStep.ADD_LEARNER:
            wants_vote = asked.step is MemberStep.ADD
            _check_room(configuration, wants_vote=wants_vote)
            _check_addresses(configuration, asked)
            return AddLearner(asked.member, About(peer_urls=asked.peer_urls, wants_vote=wants_vote).encode())
        case MemberStep.PROMOTE:
            return Promote(asked.member)
        case MemberStep.REMOVE:
            return Remove(asked.member)
        case _ if member is None:
            raise MemberNotFound
        case MemberStep.MOVE:
            _check_addresses(configuration, asked)
            return _update(asked.member, about(member), peer_urls=asked.peer_urls)
        case MemberStep.INTRODUCE:
            return _update(asked.member, about(member), name=asked.name, client_urls=asked.client_urls)


def _update(member_id: int, old: About, **new: str | tuple[str, ...]) -> Update:
    return Update(member_id, msgspec.structs.replace(old, **new).encode())


def _check_room(configuration: Configuration, *, wants_vote: bool) -> None:
    voting = [member for member in configuration.members if member.voter or about(member).wants_vote]
    if not wants_vote:
        if len(configuration.members) - len(voting) >= LEARNERS_MAX:
            raise TooManyLearners
        return
    # The members that have started must be a majority with the new voter, too. Those that never started were
    # probably added by mistake.
    started = sum(bool(about(member).name) for member in voting)
    if started <= (len(voting) + 1) // 2 and len(voting) > 1:
        raise NotEnoughStartedMembers


def _check_addresses(configuration: Configuration, asked: Reconfigure) -> None:
    others = (member for member in configuration.members if member.id != asked.member)
    if any(url in asked.peer_urls for member in others for url in about(member).peer_urls):
        raise PeerURLExists


@dataclass(slots=True)
class WaitingChange:
    asked: Reconfigure
    since: float
    future: asyncio.Future[None]
    term: int = QUEUED
    # Once the leader of `term` has answered, this is the index at which it appended the change.
    index: int = 0


class MemberChanges:
    """Member changes that clients of this node wait for, and those that it has to append as the leader."""

    def __init__(
        self,
        raft: Raft,
        post: Callable[[Reconfigure | Reconfigured], bool],
        limits: RequestLimits,
    ) -> None:
        self._raft = raft
        self._post = post
        self._loop = asyncio.get_running_loop()
        self._limits = limits
        self._numbers = numbers(limits.boot)
        self._waiting: dict[int, WaitingChange] = {}
        # This node has to append these changes as the leader. They include its own.
        self._received: list[Reconfigure] = []
        self._introduction: asyncio.Future[None] | None = None

    def ask(
        self,
        step: MemberStep,
        member: int,
        *,
        peer_urls: tuple[str, ...] = (),
        name: str = "",
        client_urls: tuple[str, ...] = (),
    ) -> asyncio.Future[None]:
        """Start a change of `member`. The returned future ends once this node has applied the change."""
        me = self._raft.node_id
        sequence = next(self._numbers)
        asked = Reconfigure(
            sender=me,
            to=me,
            term=QUEUED,
            sequence=sequence,
            step=step,
            member=member,
            peer_urls=peer_urls,
            name=name,
            client_urls=client_urls,
        )
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiting[sequence] = WaitingChange(asked, self._loop.time(), future)
        return future

    def introduce(self, name: str, client_urls: tuple[str, ...]) -> None:
        """Enter this member's name and client URLs in the member list, unless that is under way."""
        us = self._raft.configuration.member(self._raft.node_id)
        if us is None or self._raft.leader is None or self._introduction is not None:
            return
        asked = self.ask(MemberStep.INTRODUCE, us.id, name=name, client_urls=client_urls)
        asked.add_done_callback(self._introduced)
        self._introduction = asked

    def _introduced(self, asked: asyncio.Future[None]) -> None:
        # If the request has failed, the next tick may send a new one.
        self._introduction = None
        if not asked.cancelled():
            asked.exception()

    def send_and_append(self) -> None:
        """Send requested member changes to the leader. If this node leads, append or reject all of them."""
        leader = self._raft.leader
        term = self._raft.term
        for waiting in self._waiting.values():
            if waiting.term == QUEUED and leader is not None:
                asked = replace(waiting.asked, to=leader, term=term)
                if leader == self._raft.node_id:
                    self._received.append(asked)
                elif not self._post(asked):
                    continue
                waiting.term = term
        # A change that has to wait, for example for an earlier change, is tried again at the next call.
        self._received = [asked for asked in self._received if not self._settle(asked)]

    def receive(self, message: Reconfigure | Reconfigured) -> None:
        if isinstance(message, Reconfigure):
            self._received.append(message)
        else:
            self._answered(message)

    # --- leading ------------------------------------------------------------------------------------

    def _settle(self, asked: Reconfigure) -> bool:
        """Append or reject a change as the leader. Return False if it has to be tried again later."""
        if asked.term != self._raft.term or self._raft.leader != self._raft.node_id:
            self._answer(asked)
            return True
        if self._raft.log.configuration_index > self._raft.commit_index:
            # The newest configuration may still be lost, so it is no reason to reject a change.
            return False
        try:
            change = change_of(self._raft.configuration, asked)
            appended = self._raft.change_membership(change)
        except ChangeRefused as refused:
            if refused.refusal in REFUSALS:
                self._answer(asked, refusal=REFUSALS[refused.refusal].text)
            return refused.refusal in REFUSALS
        except StoreError as error:
            self._answer(asked, refusal=error.text)
        else:
            self._answer(asked, index=appended.index)
        return True

    def _answer(self, asked: Reconfigure, *, index: int = 0, refusal: str = "") -> None:
        answer = Reconfigured(
            sender=self._raft.node_id, to=asked.sender, sequence=asked.sequence, index=index, refusal=refusal
        )
        if asked.sender == self._raft.node_id:
            self._answered(answer)
        else:
            self._post(answer)

    def promote_learners(self) -> None:
        """Make new members voters once they have caught up."""
        for member in self._raft.configuration.members:
            if not member.voter and about(member).wants_vote:
                try:
                    self._raft.change_membership(Promote(member.id))
                except ChangeRefused:
                    continue

    # --- waiting ------------------------------------------------------------------------------------

    def _answered(self, answer: Reconfigured) -> None:
        waiting = self._waiting.get(answer.sequence)
        if waiting is None:
            return
        if answer.index:
            waiting.index = answer.index
        elif answer.refusal:
            kind = _BY_TEXT.get(answer.refusal, ReconfigurationRefused)
            self._end(waiting, kind(answer.refusal))
        else:
            waiting.term = HELD_BACK

    def applied(self, term: int, index: int) -> None:
        for waiting in tuple(self._waiting.values()):
            if (waiting.term, waiting.index) == (term, index):
                self._end(waiting, None)

    def term_began(self, term: int) -> None:
        """Fail changes that were sent to the leader of an earlier term, and are still not applied."""
        # No entry of an earlier term can follow any more. So a change is lost if the leader has told us its
        # index. If the leader never answered, the outcome is unknown.
        for waiting in tuple(self._waiting.values()):
            if QUEUED < waiting.term < term:
                self._end(waiting, LeaderChanged() if waiting.index else RequestTimedOut())

    def skipped(self) -> None:
        """Fail all changes that were sent to a leader, because a snapshot has replaced log entries."""
        # The outcome stays open: the changes may be in the snapshot, or may still be applied later.
        for waiting in [waiting for waiting in self._waiting.values() if waiting.term != QUEUED]:
            self._end(waiting, RequestTimedOut())

    def tick(self, now: float) -> None:
        for waiting in tuple(self._waiting.values()):
            age = now - waiting.since
            waiting.term = max(waiting.term, QUEUED)
            if age >= self._limits.timeout_s:
                self._end(waiting, NoLeader() if waiting.term == QUEUED else RequestTimedOut())
            elif waiting.term == QUEUED and self._raft.leader is None and age >= self._limits.leader_wait_s:
                self._end(waiting, NoLeader())

    def stop(self) -> None:
        for waiting in tuple(self._waiting.values()):
            self._end(waiting, ServerStopped() if waiting.term <= QUEUED else RequestTimedOut())

    def _end(self, waiting: WaitingChange, error: Exception | None) -> None:
        del self._waiting[waiting.asked.sequence]
        if waiting.future.done():
            return
        if error is None:
            waiting.future.set_result(None)
        else:
            waiting.future.set_exception(error)
