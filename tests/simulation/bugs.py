"""Raft cores and nodes that each break one rule, to prove that the simulation finds such mistakes.

Each makes the smallest change that causes the mistake, and its docstring describes it.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, ClassVar

from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.core import Raft
from jobguard_store.raft.leader import Leadership
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryId,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteRequest,
    Ready,
    Snapshot,
    SnapshotOffer,
    VoteRequest,
)
from jobguard_store.raft.next_configuration import Change
from jobguard_store.raft.voters import index_on_quorum
from tests.simulation.disk import Disk, Staged, Write
from tests.simulation.node import Node

if TYPE_CHECKING:
    from tests.simulation.world import World

FAR = EntryId(1 << 60, 1 << 60)


class WrongLog(Raft):
    """A core that uses another class for its log."""

    log_class: ClassVar[type[RaftLog]]

    def __init__(self, **how: object) -> None:
        super().__init__(**how)  # type: ignore[arg-type]
        self.log.__class__ = self.log_class


class WrongLeader(Raft):
    """A core that uses another class for its leadership."""

    leadership_class: ClassVar[type[Leadership]]

    def _become_leader(self) -> None:
        super()._become_leader()
        assert self._leadership
        self._leadership.__class__ = self.leadership_class


# -- What must be durable, and when


# covers("R1")
class ForgetsItsVote(Raft):
    """The vote is never made durable, so after a crash the node votes again in the same term."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.hard_state is None:
            return ready
        return dataclasses.replace(ready, hard_state=HardState(ready.hard_state.term, None))

    def hard_state_persisted(self, hard_state: HardState) -> None:
        voted_for = self.voted_for if hard_state.term == self.term else None
        super().hard_state_persisted(HardState(hard_state.term, voted_for))


# covers("R1")
class VotesBeforeTheDisk(Raft):
    """Votes are sent while they are still being written."""

    def ready(self) -> Ready:
        ready = super().ready()
        late = ready.messages_after_persist
        acks = tuple(message for message in late if isinstance(message, AppendReply))
        votes = tuple(message for message in late if not isinstance(message, AppendReply))
        return dataclasses.replace(ready, messages=ready.messages + votes, messages_after_persist=acks)


# covers("R2")
class AcknowledgesBeforeTheDisk(Raft):
    """The node acknowledges entries that are only in its memory, as if they survived a crash."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.entries:
            self.persisted(ready.entries[-1].id)
        return dataclasses.replace(
            ready, messages=ready.messages + ready.messages_after_persist, messages_after_persist=()
        )


class CountsItselfBeforeTheDisk(WrongLeader):
    """The leader counts its own copy while it is still being written."""

    class Counts(Leadership):
        def committed(self, commit_index: int) -> int:
            durable, self._log.durable_index = self._log.durable_index, self._log.last_index
            try:
                return super().committed(commit_index)
            finally:
                self._log.durable_index = durable

    leadership_class = Counts


# covers("R4")
class TakesItsLogForCommitted(Raft):
    """At a start, the node applies its whole log, whether or not a quorum has it."""

    def __init__(self, **how: object) -> None:
        super().__init__(**how)  # type: ignore[arg-type]
        self.commit_index = self.last_index


# covers("R2")
class KeepsTheTailThatGaveWay(Node):
    """New entries replace old ones on the disk, but older ones after them stay there for the next restart."""

    class Keeps(Disk):
        def write(self, batch: Write) -> None:
            end = batch.entries[-1].index - self.base.last.index if batch.entries else 0
            tail = [] if batch.staged else self.entries[end:]
            super().write(batch)
            if batch.entries:
                self.entries += tail

    def __init__(self, world: World, node_id: int, founders: Configuration = NOBODY) -> None:
        super().__init__(world, node_id, founders)
        self.disk = self.Keeps(founders)


class AnswersByPlaceAlone(Node):
    """A client hears that its write is done when another client's entry is applied at its index."""

    def _apply(self, entry: Entry) -> None:
        if entry.index in self._proposals:
            self._proposals[entry.index] = entry.term, self._proposals[entry.index][1]
        super()._apply(entry)


# covers("R2")
class BelievesAnOvertakenFsync(WrongLog):
    """The report of a finished write counts for whatever the log now holds at that index."""

    class Believes(RaftLog):
        def persisted(self, last: EntryId) -> bool:
            news = self.durable_index < last.index <= self.last_index
            self.durable_index = max(self.durable_index, min(last.index, self.last_index))
            return news

    log_class = Believes


class AcknowledgesAStateBeforeTheDisk(Raft):
    """The node acknowledges a snapshot before it has replaced the old state."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.snapshot is None:
            return ready
        self.log.durable_index = self.log.base.index
        late = tuple(message for message in ready.messages_after_persist if message.term == self.term)
        return dataclasses.replace(ready, messages=ready.messages + late, messages_after_persist=())


# -- Elections


class LetsAShorterLogWin(Raft):
    """The node votes for the first candidate that asks, whatever its log (5.4.1)."""

    def _on_vote_request(self, request: VoteRequest) -> None:
        super()._on_vote_request(dataclasses.replace(request, last=FAR))

    def _on_pre_vote_request(self, request: PreVoteRequest) -> None:
        super()._on_pre_vote_request(dataclasses.replace(request, last=FAR))


# covers("R8")
class IsDeposedByAPreVote(Raft):
    """The node adopts a term that a candidate only asks about."""

    def _on_pre_vote_request(self, request: PreVoteRequest) -> None:
        if request.term > self.term:
            self._become_follower(request.term)
        super()._on_pre_vote_request(request)


class CountsAVoteTwice(Raft):
    """The candidate counts votes instead of voters, so a repeated vote counts twice."""

    def _count_vote(self, voter: int, granted: bool) -> None:
        if voter in self._votes:
            voter = next((other for other in self._electorate.voters if other not in self._votes), voter)
        super()._count_vote(voter, granted)


# -- Replication


# covers("R4")
class CommitsEarlierTermsByCounting(WrongLeader):
    """The leader commits entries of earlier terms as soon as a quorum holds them (figure 8)."""

    class Counts(Leadership):
        def committed(self, commit_index: int) -> int:
            copies = [self.progress[v].match for v in self._voters if v != self._node_id]
            index = index_on_quorum([self._log.durable_index, *copies])
            self.may_send |= index > commit_index
            return max(index, commit_index)

    leadership_class = Counts


# covers("R10")
class CutsWhatALateAppendDoesNotName(Raft):
    """A delayed, shorter AppendEntries removes the entries after it, acknowledged or not (5.3)."""

    def _on_append(self, append: AppendEntries) -> None:
        super()._on_append(append)
        end = append.previous.index + len(append.entries) + 1
        if append.entries and self.commit_index < end <= self.last_index:
            self.log._truncate(end, self.commit_index)


class AppendsWithoutLooking(Raft):
    """The node appends entries without comparing the entry before them (5.3)."""

    def _on_append(self, append: AppendEntries) -> None:
        held = self.log.term_at(append.previous.index)
        if held is not None:
            append = dataclasses.replace(append, previous=EntryId(held, append.previous.index))
        super()._on_append(append)


class RemembersWhoFollowedIt(Raft):
    """A new leader trusts what its peers held when it led before, but their logs may have changed since."""

    def __init__(self, **how: object) -> None:
        super().__init__(**how)  # type: ignore[arg-type]
        self._held: dict[int, int] = {}

    def _become_follower(self, term: int) -> None:
        if self._leadership:
            self._held = {peer: progress.match for peer, progress in self._leadership.progress.items()}
        super()._become_follower(term)

    def _become_leader(self) -> None:
        super()._become_leader()
        assert self._leadership
        for peer, progress in self._leadership.progress.items():
            progress.match = self._held.get(peer, 0)


class CommitsWhatItDidNotCompare(Raft):
    """The follower also commits entries that it has not compared with the leader's (figure 2)."""

    def _on_append(self, append: AppendEntries) -> None:
        super()._on_append(append)
        self._commit(min(append.commit, self.last_index))


class ListensToALeaderOfThePast(Raft):
    """The node accepts entries from a leader of an earlier term (5.1)."""

    def _on_older_term(self, message: Message) -> None:
        if isinstance(message, AppendEntries) and self.leader is None:
            self._on_append(message)
        else:
            super()._on_older_term(message)


class HeartbeatsTellTooMuch(WrongLeader):
    """Heartbeats carry a commit index beyond what the receiver has acknowledged."""

    class Tells(Leadership):
        def send_heartbeats(self, commit_index: int) -> None:
            for peer in self.progress:
                beat = Heartbeat(
                    sender=self._node_id,
                    to=peer,
                    term=self._term,
                    commit=commit_index,
                    context=self._reads.context,
                )
                self._send(beat)

    leadership_class = Tells

    def _commit(self, index: int) -> None:
        super()._commit(min(index, self.last_index))


# -- Reads


# covers("R7")
class ReadsBecauseItOnceLed(Raft):
    """The leader answers reads without asking whether it still leads."""

    def read_index(self, context: int) -> None:
        super().read_index(context)
        if not self._reads._reads:
            self._reads.begin(self.commit_index)
            for peer in self._electorate.others:
                self._reads.confirm(peer, self._reads.context)


# covers("R6")
class LetsReadsJoinAnOpenRound(Raft):
    """A read joins an open round, and is confirmed by answers that are older than itself."""

    def read_index(self, context: int) -> None:
        super().read_index(context)
        if self._reads.context:
            self._reads._reads += self._reads._waiting
            self._reads._waiting = []
            self._reads._index = self.commit_index


# covers("R6")
class TakesAnyAnswerForARound(Raft):
    """The answer to a heartbeat of an earlier round confirms the open one."""

    def step(self, message: Message) -> None:
        if isinstance(message, HeartbeatReply):
            message = dataclasses.replace(message, context=self._reads._rounds)
        super().step(message)


# covers("R5")
class ReadsBeforeItsNoOp(Raft):
    """A new leader answers reads before its no-op is committed, so its commit index may be too old."""

    @property
    def _may_begin_read_round(self) -> bool:
        return self._reads.may_begin


# -- Snapshots and the log's base


# covers("R13")
class TakesAStateThatIsBehind(Raft):
    """The node installs a snapshot that is older than its own state."""

    def _on_snapshot_offer(self, offer: SnapshotOffer) -> None:
        if offer.snapshot.last.index < self.commit_index and self._leadership is None:
            self.commit_index = offer.snapshot.last.index - 1
        super()._on_snapshot_offer(offer)


# covers("R13")
class DropsALogThatLeadsToTheState(Raft):
    """Installing a snapshot removes later entries that the node has acknowledged."""

    def _on_snapshot_offer(self, offer: SnapshotOffer) -> None:
        last = offer.snapshot.last
        if last.index > self.commit_index and self._leadership is None:
            self.log.restore(offer.snapshot)
            self._follow_configuration()
            self.commit_index = self.applied_index = self._handed_commit = last.index
        self._acknowledge(offer.sender, self.commit_index)


# covers("R13")
class CountsAStateThatWasSent(Raft):
    """The leader counts a snapshot as acknowledged once it has arrived, before it is installed."""

    def snapshot_sent(self, peer: int, last: int) -> None:
        if self._leadership and peer in self._leadership.progress:
            self._leadership.progress[peer].acknowledged(last, self.log.base.index)
        super().snapshot_sent(peer, last)


class TrimsWhatIsOnlyApplied(Node):
    """The log is trimmed up to what is applied in memory, although the disk lacks some of those rows."""

    def _compact(self, index: int) -> None:
        super()._compact(min(self.state.index, self.up.log.durable_index))


# covers("R13")
class BringsHardStateAlong(Node):
    """The node takes over the term and the vote of the snapshot's sender."""

    def _write(self, batch: Write) -> None:
        if batch.staged:
            batch = dataclasses.replace(batch, hard_state=batch.staged.senders_hard_state)
        super()._write(batch)

    def _report(self, batch: Write) -> None:
        super()._report(dataclasses.replace(batch, hard_state=None) if batch.staged else batch)


# covers("R17")
class ForgetsWhoIsInTheState(Node):
    """A snapshot is stored without its configuration, so after a restart the founders count."""

    def _write(self, batch: Write) -> None:
        if batch.staged:
            kept = Snapshot(batch.staged.name.last, self.disk.base.configuration)
            batch = dataclasses.replace(
                batch, staged=Staged(kept, batch.staged.state, batch.staged.senders_hard_state)
            )
        super()._write(batch)


# -- Membership


# covers("R15")
class ChangesBeforeItsOwnCommit(WrongLeader):
    """The leader changes the members before it has committed an entry of its own term (the bug of 2015)."""

    class Changes(Leadership):
        def change(self, change: Change, commit_index: int) -> EntryId:
            pending = self._log.configuration_index > commit_index
            return super().change(change, commit_index if pending else self._log.last_index)

    leadership_class = Changes


# covers("R15")
class ChangesTwoAtOnce(WrongLeader):
    """The leader begins a second change of the members before the first one is committed."""

    class Changes(Leadership):
        def change(self, change: Change, commit_index: int) -> EntryId:
            return super().change(change, max(commit_index, self._log.configuration_index))

    leadership_class = Changes


# covers("R18")
class CountsLearners(WrongLeader):
    """The leader counts the copies of learners for its quorum."""

    class Counts(Leadership):
        def committed(self, commit_index: int) -> int:
            voters, self._voters = self._voters, self._log.configuration.ids
            try:
                return super().committed(commit_index)
            finally:
                self._voters = voters

    leadership_class = Counts


class CountsItselfAfterItLeft(WrongLeader):
    """A leader that removes itself still counts its own copy."""

    class Counts(Leadership):
        def committed(self, commit_index: int) -> int:
            voters = self._voters
            self._voters = tuple({*voters, self._node_id})
            try:
                return super().committed(commit_index)
            finally:
                self._voters = voters

    leadership_class = Counts


class KeepsAChangeThatWasCutOff(WrongLog):
    """A configuration still counts after its entry was cut off."""

    class Keeps(RaftLog):
        def _truncate(self, index: int, commit_index: int) -> None:
            kept = self._configurations[-1]
            super()._truncate(index, commit_index)
            if kept[0] >= index:
                self._configurations.append((index - 1, kept[1]))

    log_class = Keeps


# covers("R17")
class CountsTheFoundersAfterARestart(Raft):
    """A restarted node reads its log, but ignores the changes of members in it."""

    def __init__(self, **how: object) -> None:
        super().__init__(**how)  # type: ignore[arg-type]
        del self.log._configurations[1:]
        self._electorate.follow_log()
