"""Raft's rules for elections and replication, as a plain object.

Numbers in brackets are sections of the Raft paper (extended version); "thesis" is Ongaro's dissertation.
"""

from collections.abc import Sequence
from enum import Enum
from typing import assert_never

from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.election_timer import ElectionTimer, Randomness
from jobguard_store.raft.leader import LIMITS, Leadership, Limits
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import (
    AppendEntries,
    AppendRefusal,
    AppendReply,
    Commit,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteRequest,
    Ready,
    Snapshot,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from jobguard_store.raft.next_configuration import Change
from jobguard_store.raft.outbox import Outbox
from jobguard_store.raft.read_index import ReadRounds
from jobguard_store.raft.voters import Electorate, Outcome, tally


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class DataGone(Exception):
    """This node no longer has entries that it had acknowledged, so its disk has lost data."""


class NotLeader(Exception):
    """This node is not the leader, so it did nothing. Ask `leader`, unless that is None."""

    def __init__(self, leader: int | None) -> None:
        super().__init__(f"not the leader; the leader is {leader}")
        self.leader = leader


class Raft:
    """One member of the cluster.

    After each call that may change it, such as `step` or `tick`, ask `has_ready()`. If that is true, call
    `ready()`, and do the work that it returns.
    """

    def __init__(
        self,
        *,
        node_id: int,
        hard_state: HardState,
        log: RaftLog,
        applied_index: int,
        random: Randomness,
        election_ticks: int = 10,
        limits: Limits = LIMITS,
    ) -> None:
        """Start with what is on disk.

        If a node joins a cluster, its log has no configuration until the leader sends one.
        """
        self.node_id = node_id
        self.log = log
        assert log.base.index <= applied_index <= log.last_index, "applied beyond what the log holds"
        self._electorate = Electorate(node_id, self.log)
        self._election_ticks = election_ticks
        self._limits = limits

        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self._outbox = Outbox(hard_state)

        self.role = Role.FOLLOWER
        self.leader: int | None = None
        # The commit index is not stored. But all applied entries were committed.
        self.commit_index = self.applied_index = self._handed_commit = applied_index

        self._election_timer = ElectionTimer(election_ticks, self._electorate.rivals, random)
        self._votes: dict[int, bool] = {}
        self._leadership: Leadership | None = None
        self._reads = ReadRounds(node_id, self._electorate.voters)

    @property
    def last_index(self) -> int:
        return self.log.last_index

    # -- What the node reports and asks ------------------------------------------------------------

    def tick(self) -> None:
        """Count one unit of time, for elections, heartbeats, and a leader's check that it has a quorum."""
        if self._leadership is None:
            # The timer is paused while a candidate's own vote is being written. Otherwise a node whose
            # disk is slower than an election timeout would leave each term before its own vote counts, and
            # never win.
            if not self._own_vote_is_being_written and self._election_timer.tick():
                self._seek_election()
        elif not self._leadership.tick(self.commit_index):
            # No quorum has answered, so another node may lead by now.
            self._become_follower(self.term)
        else:
            self._leadership.send_heartbeats(self.commit_index)

    def step(self, message: Message) -> None:
        """Handle one message from a peer. It may be late, repeated, reordered, or from any past term."""
        if message.to != self.node_id or message.sender == self.node_id:
            return
        # Pre-votes are about a term that no node has entered yet, so this node does not adopt it.
        if isinstance(message, PreVoteRequest):
            self._on_pre_vote_request(message)
            return
        if isinstance(message, PreVote):
            self._on_pre_vote(message)
            return
        if message.term < self.term:
            self._on_older_term(message)
            return
        if message.term > self.term:
            if isinstance(message, VoteRequest) and not self._considers(message):
                return
            self._become_follower(message.term)
        # Requests are served even if our log does not name their sender (thesis 4.1), because a node that
        # lags or joins does not know all members yet. Replies from an unknown sender do not count.
        match message:
            case AppendEntries():
                self._on_append(message)
            case AppendReply():
                if self._leadership and self._leadership.on_append_reply(message):
                    self._update_commit_index(self._leadership)
            case Commit():
                self._hear_leader(message.sender)
                self._commit(message.commit)
            case Heartbeat():
                self._hear_leader(message.sender)
                self._commit(message.commit)
                self._outbox.send(HeartbeatReply(**self._to(message.sender), context=message.context))
            case HeartbeatReply():
                if self._leadership:
                    self._leadership.on_heartbeat_reply(message, self.commit_index)
            case AppendRefusal():
                if self._leadership:
                    self._leadership.on_append_refusal(message)
            case SnapshotOffer():
                self._hear_leader(message.sender)
                self._on_snapshot_offer(message)
            case TimeoutNow():
                self._hear_leader(message.sender)
                if self._electorate.may_stand(self.commit_index):
                    self._become_candidate(at_leaders_wish=True)
            case VoteRequest():
                self._on_vote_request(message)
            case Vote():
                if self.role is Role.CANDIDATE:
                    self._count_vote(message.sender, message.granted)
            case never:
                assert_never(never)

    def propose(self, data: Sequence[bytes]) -> EntryId:
        """Append one entry per item of `data`, and return the id of the first. Raises NotLeader."""
        leadership = self._require_leadership()
        assert leadership.transfer_target is None, "proposed to a leader that is handing over"
        return leadership.append(EntryKind.NORMAL, data)

    def leads_in(self, term: int) -> bool:
        return self.role is Role.LEADER and self.term == term

    @property
    def accepts_proposals(self) -> bool:
        return self._leadership is not None and self._leadership.transfer_target is None

    def transfer(self, to: int) -> None:
        """Begin to hand leadership over to the voter `to`. Raises NotLeader, TransferRefused.

        Meanwhile, for an election timeout at most, `accepts_proposals` is false. If it becomes true again,
        the transfer has failed.
        """
        self._require_leadership().transfer(to)

    @property
    def successor(self) -> int | None:
        """The voter that should lead next, or None. It has answered lately, and has the most complete log."""
        return self._leadership.successor() if self._leadership else None

    @property
    def disk_lags(self) -> bool:
        """Whether this leader should hand leadership over, because its disk lags behind its successor's."""
        return self._leadership is not None and self._leadership.disk_lags

    @property
    def without_disk(self) -> set[int]:
        """Peers that answer this leader, but whose disks seem too slow or too full to store a vote."""
        return self._leadership.without_disk if self._leadership else set()

    def change_membership(self, change: Change) -> EntryId:
        """Append the changed list of members, which takes effect at once. Raises NotLeader, ChangeRefused."""
        appended = self._require_leadership().change(change, self.commit_index)
        self._follow_configuration()
        return appended

    def read_index(self, context: int) -> None:
        """Begin a linearizable read. Raises NotLeader.

        `context` names the read. It comes back in `Ready.reads` when the read may be answered, or in
        `Ready.reads_lost` if leadership ends before.
        """
        self._require_leadership()
        self._reads.ask(context)

    def _require_leadership(self) -> Leadership:
        if self._leadership is None:
            raise NotLeader(self.leader)
        return self._leadership

    def persisted(self, last: EntryId) -> None:
        """Record that the entries of a `Ready` are durable. `last` is the last of them.

        Call it in order. If one write stored the entries of several `Ready`, one call for the last is enough.
        """
        if self.log.persisted(last) and self._leadership:
            self._update_commit_index(self._leadership)

    def hard_state_persisted(self, hard_state: HardState) -> None:
        """Record that a Ready's hard state is durable. Call it before `persisted` for the same Ready."""
        self._outbox.persisted(hard_state)
        if self.role is Role.CANDIDATE and hard_state == HardState(self.term, self.node_id):
            # A vote counts only once it is durable. That holds for our own vote, too.
            self._count_vote(self.node_id, True)

    def applied(self, index: int) -> None:
        assert self.applied_index <= index <= self.commit_index
        self.applied_index = index

    def compact(self, index: int) -> Snapshot | None:
        """Forget the log up to `index`, and return the log's new base, or None if nothing was forgotten.

        The base names the last forgotten entry, and the members at that entry. The node must store it. Before
        this call, the node's file must hold the state after entry `index`.
        """
        assert index <= self.applied_index
        # A node that is new in the cluster may not know yet who the members were at `index`.
        if index <= self.log.base.index or self.log.configuration_at(index) == NOBODY:
            return None
        self.log.compact(index)
        return self.log.snapshot_at(index)

    @property
    def held_by_peers(self) -> int:
        """The last index that all peers in touch with this leader hold. On a follower, its own last index."""
        return self._leadership.held_by_peers() if self._leadership else self.log.last_index

    def snapshot_at(self, index: int) -> Snapshot | None:
        """Return the name of a snapshot that ends with entry `index`, or None if the log has forgotten it."""
        return self.log.snapshot_at(index) if index >= self.log.base.index else None

    def snapshot_sent(self, peer: int, last: int) -> None:
        """Record that `peer` has received a snapshot up to `last`. It acknowledges the snapshot later."""
        if self._leadership:
            self._leadership.snapshot_ended(peer, last)

    def snapshot_failed(self, peer: int) -> None:
        """Record that `peer` did not receive a snapshot. If it still needs one, it gets another offer."""
        if self._leadership:
            self._leadership.snapshot_ended(peer, None)

    def peer_lost(self, peer: int) -> None:
        """Record that the connection to `peer` was closed, which may mean that the peer is gone.

        If `peer` was the leader, this node soon asks for pre-votes, and grants them at once. If this node
        leads, it sends all unacknowledged entries to `peer` again.
        """
        if self._leadership:
            self._leadership.peer_lost(peer)
        elif peer == self.leader:
            self.leader = None
            rank = self._electorate.rank_after(peer)
            self._election_timer.leader_lost(rank)
            if rank == 0:
                self._seek_election()

    # -- What the node is to do --------------------------------------------------------------------

    def has_ready(self) -> bool:
        return bool(
            self._outbox.has_work(self.term, self.voted_for)
            or (self._leadership and self._leadership.may_send)
            or self.log.has_unhanded
            or self._hand_out_limit > self._handed_commit
            or self._reads.has_results
            or self._may_begin_read_round
        )

    def ready(self) -> Ready:
        """Return all pending work, and forget it. The node must carry it out in order, or stop."""
        if self._leadership:
            if self._may_begin_read_round:
                self._reads.begin(self.commit_index)
                self._leadership.send_heartbeats(self.commit_index)
            if self._leadership.may_send:
                self._leadership.send_appends(self.commit_index)
        offers = self._leadership.take_offers() if self._leadership else ()
        committed = self._hand_out_committed()
        reads, reads_lost = self._reads.take()
        messages, messages_after_persist = self._outbox.take()
        return Ready(
            messages=messages,
            offers=offers,
            snapshot=self.log.hand_out_snapshot(),
            hard_state=self._outbox.take_hard_state(self.term, self.voted_for),
            entries=self.log.hand_out(),
            messages_after_persist=messages_after_persist,
            committed=committed,
            reads=reads,
            reads_lost=reads_lost,
        )

    def _hand_out_committed(self) -> tuple[Entry, ...]:
        first = self._handed_commit + 1
        self._handed_commit = self._hand_out_limit
        return self.log.slice(first, self._handed_commit) if first <= self._handed_commit else ()

    @property
    def _hand_out_limit(self) -> int:
        # Stay close to the applied index, so that a slow node does not get a whole backlog at once.
        return min(self.commit_index, self.applied_index + self._limits.committed)

    # -- Membership --------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        """The newest configuration in the log, committed or not."""
        return self._electorate.configuration

    def _follow_configuration(self) -> None:
        if self._electorate.follow_log():
            self._election_timer.rivals = self._electorate.rivals
            self._reads.count_among(self._electorate.voters)

    def _to(self, peer: int) -> dict[str, int]:
        return {"sender": self.node_id, "to": peer, "term": self.term}

    # -- Elections (5.2, 5.4.1; pre-vote: thesis 9.6) ----------------------------------------------

    def _become_follower(self, term: int) -> None:
        if self._leadership:
            self._leadership = None
            self._reads.abandon()
        if term > self.term:
            self.term = term
            self.voted_for = None
            self._outbox.forget_promises()
        self.role = Role.FOLLOWER
        self.leader = None
        self._election_timer.leader_forgotten()

    def _hear_leader(self, leader: int) -> None:
        assert self.role is not Role.LEADER, f"nodes {self.node_id} and {leader} both lead term {self.term}"
        assert self.leader in (None, leader), f"nodes {self.leader} and {leader} both lead term {self.term}"
        self.role = Role.FOLLOWER
        if self.leader is None:
            self.leader = leader
            self._election_timer.leader_found(self._electorate.rank_after(leader))
        self._election_timer.leader_heard()

    def _considers(self, request: VoteRequest) -> bool:
        if request.at_leaders_wish:
            return True
        # Candidates are ignored while a leader is heard (thesis 4.2.3, see raft.election_timer).
        return self._leadership is None and self._election_timer.hears_vote_of(request.sender)

    def _seek_election(self) -> None:
        self.leader = None
        if self._electorate.may_stand(self.commit_index):
            self._ask_for_pre_votes()
        else:
            self._election_timer.restart()

    def _ask_for_pre_votes(self) -> None:
        """Ask the voters whether they would vote for this node.

        Until a quorum says yes, this node keeps its term, so it does not disturb a working leader.
        """
        self.role = Role.PRE_CANDIDATE
        self._votes = {self.node_id: True}
        self._election_timer.restart()
        if tally(self._votes, self._electorate.voters) is Outcome.WON:
            self._become_candidate()
            return
        for peer in self._electorate.others:
            request = self._to(peer) | {"term": self.term + 1}
            self._outbox.send_at_once(PreVoteRequest(**request, last=self.log.last))

    @property
    def hears_pre_votes(self) -> bool:
        """Whether this node may grant pre-votes, because it hears no leader or lost the connection to it."""
        return self._leadership is None and self._election_timer.hears_pre_votes

    def _on_pre_vote_request(self, request: PreVoteRequest) -> None:
        if self.hears_pre_votes and request.term > self.term and request.last >= self.log.last:
            self._election_timer.pre_vote_granted(request.sender)
            vote = self._to(request.sender) | {"term": request.term}
            self._outbox.send(PreVote(**vote, granted=True), term=self.term)
        else:
            self._outbox.send(PreVote(**self._to(request.sender), granted=False))

    def _on_pre_vote(self, vote: PreVote) -> None:
        if not vote.granted and vote.term > self.term:
            # Adopt the newer term, or this node would ask about a past term forever.
            self._become_follower(vote.term)
        if self.role is not Role.PRE_CANDIDATE or (vote.granted and vote.term != self.term + 1):
            return
        self._votes.setdefault(vote.sender, vote.granted)
        match tally(self._votes, self._electorate.voters):
            case Outcome.WON:
                self._become_candidate()
            case Outcome.LOST:
                self.role = Role.FOLLOWER
                self._election_timer.restart()

    def _become_candidate(self, *, at_leaders_wish: bool = False) -> None:
        self._become_follower(self.term + 1)
        self.role = Role.CANDIDATE
        self.voted_for = self.node_id
        self._votes = {}
        for peer in self._electorate.others:
            request = VoteRequest(**self._to(peer), last=self.log.last, at_leaders_wish=at_leaders_wish)
            self._outbox.send_after_persist(request)

    def _on_vote_request(self, request: VoteRequest) -> None:
        free = self.leader is None and self.voted_for in (None, request.sender)
        granted = free and request.last >= self.log.last
        if granted:
            # The vote is on disk before the reply is sent. Otherwise a crash could let this node vote twice
            # in a term.
            self.voted_for = request.sender
            self._election_timer.restart()
        self._outbox.send_after_persist(Vote(**self._to(request.sender), granted=granted))

    @property
    def _own_vote_is_being_written(self) -> bool:
        return self.role is Role.CANDIDATE and self.node_id not in self._votes

    def _count_vote(self, voter: int, granted: bool) -> None:
        self._votes.setdefault(voter, granted)
        match tally(self._votes, self._electorate.voters):
            case Outcome.WON:
                self._become_leader()
            case Outcome.LOST:
                self._become_follower(self.term)

    def _on_older_term(self, message: Message) -> None:
        """Tell the sender of an old request that there is a newer term. Ignore old replies."""
        match message:
            case VoteRequest():
                self._outbox.send(Vote(**self._to(message.sender), granted=False))
            case SnapshotOffer():
                self._on_snapshot_offer(message)
            case AppendEntries() | Heartbeat() | Commit():
                self._outbox.send(HeartbeatReply(**self._to(message.sender), context=0))

    # -- Leading (see raft.leader) -----------------------------------------------------------------

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader = self.node_id
        self._leadership = Leadership(
            node_id=self.node_id,
            term=self.term,
            log=self.log,
            reads=self._reads,
            limits=self._limits,
            election_ticks=self._election_ticks,
            send=self._outbox.send,
        )

    def _update_commit_index(self, leadership: Leadership) -> None:
        self.commit_index = leadership.committed(self.commit_index)
        if self._electorate.has_removed_us(self.commit_index):
            leadership.step_down(self.commit_index)
            self._become_follower(self.term)

    @property
    def _may_begin_read_round(self) -> bool:
        return self._reads.may_begin and self.log.term_at(self.commit_index) == self.term

    # -- Following ---------------------------------------------------------------------------------

    def _on_append(self, append: AppendEntries) -> None:
        self._hear_leader(append.sender)
        previous = append.previous
        if previous.index < self.commit_index:
            # The message is late, or the leader does not know how far we are. Committed entries are the same
            # in every leader's log, so they are not compared, and never cut.
            self._acknowledge(append.sender, self.commit_index)
        elif self.log.term_at(previous.index) == previous.term:
            self.log.merge(append.entries, commit_index=self.commit_index)
            self._follow_configuration()
            match = previous.index + len(append.entries)
            self._commit(min(append.commit, match))
            self._acknowledge(append.sender, match)
        else:
            hint = self.log.latest_possible_match(previous)
            self._outbox.send(AppendRefusal(**self._to(append.sender), previous=previous.index, hint=hint))

    def _on_snapshot_offer(self, offer: SnapshotOffer) -> None:
        """Install the offered snapshot if it is newer than this node's committed entries.

        The offer may be from a past term, because the transfer may take longer than a term. It does not
        matter which leader sent it, because a snapshot contains only committed entries.
        """
        last = offer.snapshot.last
        if last.index > self.commit_index and self._leadership is None:
            if self.log.term_at(last.index) == last.term:
                # The log stays, because it may hold later entries that we have acknowledged.
                self._commit(last.index)
            else:
                # The snapshot may contain entries of terms that are new to this node.
                if last.term > self.term:
                    self._become_follower(last.term)
                self.log.restore(offer.snapshot)
                self._follow_configuration()
                self.commit_index = self.applied_index = self._handed_commit = last.index
        # Tell the leader in any case, so that it continues from there.
        self._acknowledge(offer.sender, self.commit_index)

    def _acknowledge(self, leader: int, match: int) -> None:
        reply = AppendReply(**self._to(leader), match=match)
        if match <= self.log.durable_index:
            self._outbox.send(reply)
        else:
            self._outbox.acknowledge(reply)

    def _commit(self, index: int) -> None:
        """Commit the entries up to `index`. The log must equal the leader's up to there."""
        if index > self.commit_index:
            if index > self.log.last_index:
                raise DataGone
            self.commit_index = index
