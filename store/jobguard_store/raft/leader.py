"""What a leader does during one term: send appends and heartbeats, and count which entries a quorum holds.

A `Leadership` ends with its term. The next one starts with nothing but the log, because peers' logs may have
changed since.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import count, repeat

from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import (
    AppendEntries,
    AppendRefusal,
    AppendReply,
    Commit,
    Entry,
    EntryId,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Message,
    SnapshotOffer,
    TimeoutNow,
)
from jobguard_store.raft.next_configuration import (
    AddVoter,
    Change,
    ChangeRefused,
    MembershipRefusal,
    Promote,
    configuration_after,
)
from jobguard_store.raft.read_index import ReadRounds
from jobguard_store.raft.voters import index_on_quorum, is_quorum


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How much a leader sends at once, and how many entries a node applies at once.

    One AppendEntries has at most `append_bytes` of data, and at most `append_entries` entries, because adding
    up their sizes takes time. One peer has at most `in_flight` unanswered appends, which bounds the memory
    that a silent peer costs. Only the last of these appends may take their data beyond `in_flight_bytes`. One
    Ready has at most `committed` entries to apply, so that a long replay leaves the node time for its peers.
    """

    append_bytes: int = 1024 * 1024
    append_entries: int = 4096
    in_flight: int = 128
    in_flight_bytes: int = 8 * 1024 * 1024
    committed: int = 1024


LIMITS = Limits()


class TransferRefused(Exception):
    """Leadership cannot go to the node that was named. Nothing changed."""


class PeerState(Enum):
    # The leader does not know how far the logs are equal. It sends one append, and waits for the answer.
    PROBE = "probe"
    # The leader knows how far the logs are equal. It sends appends without waiting, up to a limit.
    REPLICATE = "replicate"
    # The peer needs entries that the leader no longer holds, so it gets a snapshot.
    SNAPSHOT = "snapshot"


class PeerProgress:
    """Which entries one peer holds, which are on their way, and what may follow. It sends nothing itself.

    Up to `match`, the peer's log equals ours and is on its disk. The next append begins at `next_index`.
    `known_commit` is the commit index that the peer knows, or will know if no message is lost. `silent_ticks`
    counts the ticks since its last answer in this term.
    """

    def __init__(self, next_index: int, in_flight_max: int, in_flight_bytes_max: int) -> None:
        self._in_flight_max = in_flight_max
        self._in_flight_bytes_max = in_flight_bytes_max
        self.state = PeerState.PROBE
        self.match = 0
        self.next_index = next_index
        self.known_commit = 0
        self.silent_ticks = 0
        # In the state PROBE, this says that an append was sent, and the peer has not answered since.
        self._waits = False
        # In the state REPLICATE, this has the last index and the size of each unanswered append.
        self._in_flight: deque[tuple[int, int]] = deque()
        self._in_flight_bytes = 0

    @property
    def may_append(self) -> bool:
        if self.state is PeerState.REPLICATE:
            full = self._in_flight_bytes >= self._in_flight_bytes_max
            return not full and len(self._in_flight) < self._in_flight_max
        return self.state is PeerState.PROBE and not self._waits

    def sent(self, last: int, size: int, commit_index: int) -> None:
        if self.state is PeerState.PROBE:
            self._waits = True
            return
        self.next_index = last + 1
        self._in_flight.append((last, size))
        self._in_flight_bytes += size
        self.known_commit = max(self.known_commit, min(commit_index, last))

    def probe(self) -> None:
        """Find out again which entries the peer holds, because appends on their way to it may be lost."""
        self.state = PeerState.PROBE
        self.next_index = self.match + 1
        self.known_commit = min(self.known_commit, self.match)
        self._waits = False
        self._in_flight.clear()
        self._in_flight_bytes = 0

    def connection_lost(self) -> None:
        if self.state is PeerState.REPLICATE:
            self.probe()

    def heard_heartbeat(self) -> None:
        """Record that the peer answered a heartbeat. If the last probe was lost, another one may be sent."""
        self.silent_ticks = 0
        self._waits = False

    def acknowledged(self, match: int, base_index: int) -> bool:
        """Record that the peer's log equals ours up to `match`. Return whether that is new.

        `base_index` is where our log begins. A peer that has reached it needs no snapshot any more.
        """
        self.silent_ticks = 0
        if match < self.match:
            # This is an old answer that arrived late.
            return False
        news = match > self.match or self.state is PeerState.PROBE
        self.match = match
        if self.state is PeerState.PROBE or (self.state is PeerState.SNAPSHOT and match >= base_index):
            self.probe()
            self.state = PeerState.REPLICATE
        self.next_index = max(self.next_index, match + 1)
        while self._in_flight and self._in_flight[0][0] <= match:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        return news

    def refused(self, previous: int, possible_match: int) -> bool:
        """Record that the peer does not hold the entry `previous`. Return false if this changes nothing.

        `possible_match` is the last index up to which its log can equal ours.
        """
        self.silent_ticks = 0
        if previous <= self.match or self.state is PeerState.SNAPSHOT:
            return False
        if self.state is PeerState.REPLICATE:
            self.probe()
            return True
        if previous != self.next_index - 1:
            return False
        self.next_index = max(min(previous, possible_match + 1), self.match + 1)
        self._waits = False
        return True

    # -- A snapshot instead of entries

    def snapshot_offered(self) -> None:
        self.probe()
        self.state = PeerState.SNAPSHOT

    def snapshot_ended(self, last: int | None) -> None:
        """Record that the peer has received a snapshot up to `last`. None means that the transfer failed."""
        if self.state is PeerState.SNAPSHOT:
            self.probe()
            self.next_index = max(self.next_index, (last or 0) + 1)
            self._waits = True


class Leadership:
    def __init__(
        self,
        *,
        node_id: int,
        term: int,
        log: RaftLog,
        reads: ReadRounds,
        limits: Limits,
        election_ticks: int,
        send: Callable[[Message], None],
    ) -> None:
        self._node_id = node_id
        self._term = term
        self._log = log
        self._reads = reads
        self._limits = limits
        self._send = send
        self._election_ticks = election_ticks
        self._offers: list[SnapshotOffer] = []
        self.progress: dict[int, PeerProgress] = {}
        self.transfer_target: int | None = None
        # The target has so many ticks left to win. It is sent a TimeoutNow once it holds the whole log.
        self._transfer_ticks = 0
        self._timeout_now_sent = False
        # Removed peers that still get messages map to the index of the entry that removed them.
        self._removed: dict[int, int] = {}
        # These are the commit indexes of one tick and of two ticks ago.
        self._commits = (log.last_index, log.last_index)
        # This is an entry that our disk must store, and the number of ticks that it has taken so far.
        self._awaited = (log.last_index, 0)
        self._voters: tuple[int, ...] = ()
        self._follow_configuration(log.configuration, log.last_index + 1)
        # Entries of earlier terms commit only together with one of our own (5.4.2). Until then we do not know
        # the commit index, so no read is answered before (8).
        self.append(EntryKind.NOOP, [b""])

    def append(self, kind: EntryKind, data: Sequence[bytes]) -> EntryId:
        first = self._log.last_index + 1
        self._log.extend(list(map(Entry, count(first), repeat(self._term), repeat(kind), data)))
        # `may_send` says that some peer may lack something that can be sent now.
        self.may_send = True
        return EntryId(self._term, first)

    # -- Handing over

    def transfer(self, to: int) -> None:
        """Hand leadership over to the voter `to` (thesis 3.10). Raises TransferRefused.

        Nothing is appended meanwhile, so that `to` can catch up. Once it holds the whole log, it is asked to
        stand for election. If it has not won within an election timeout, this node keeps leading.
        """
        if to == self._node_id or to not in self._voters:
            raise TransferRefused(f"{to} is not another voter")
        if to != self.transfer_target:
            self.transfer_target = to
            self._transfer_ticks = self._election_ticks
            self._timeout_now_sent = False
            self.may_send = True

    def successor(self) -> int | None:
        in_touch = [voter for voter in self._voters if voter in self._in_touch() and voter != self._node_id]
        return max(in_touch, key=lambda voter: self.progress[voter].match, default=None)

    @property
    def disk_lags(self) -> bool:
        """Whether an entry is on our successor's disk, but after an election timeout still not on ours."""
        index, ticks = self._awaited
        successor = self.successor()
        if ticks < self._election_ticks or successor is None:
            return False
        return self.progress[successor].match >= index

    @property
    def without_disk(self) -> set[int]:
        """Peers that answer, but whose disks seem slow or full, so they may be unable to store a vote."""
        index, _ = self._awaited
        return {peer for peer in self._in_touch() - {self._node_id} if self.progress[peer].match < index}

    def step_down(self, commit_index: int) -> None:
        """Make way for a successor, because our removal from the cluster is committed."""
        self.send_appends(commit_index)
        if (successor := self.successor()) is not None:
            self._send_timeout_now(successor)

    def _send_timeout_now(self, successor: int) -> None:
        self._send(TimeoutNow(sender=self._node_id, to=successor, term=self._term))

    # -- Membership

    def change(self, change: Change, commit_index: int) -> EntryId:
        """Append the configuration after `change`, which takes effect at once. Raises ChangeRefused."""
        if self.transfer_target is not None:
            raise ChangeRefused(MembershipRefusal.HANDING_OVER)
        # An earlier leader may have begun a change that we do not know of. Once an entry of our own term is
        # committed, that change can no longer be (Ongaro, "bug in single-server membership changes", 2015).
        if self._log.term_at(commit_index) != self._term:
            raise ChangeRefused(MembershipRefusal.TOO_EARLY)
        # Two changes that start from the same configuration can lead to majorities without a common voter.
        if self._log.configuration_index > commit_index:
            raise ChangeRefused(MembershipRefusal.PENDING)
        then = configuration_after(self._log.configuration, change)
        self._check_in_touch(change, then)
        appended = self.append(EntryKind.CONFIG, [then.encode()])
        self._follow_configuration(then, appended.index)
        return appended

    def _check_in_touch(self, change: Change, then: Configuration) -> None:
        """Refuse a change that could not be committed, because too few of the new voters answer."""
        if isinstance(change, Promote) and not self._has_caught_up(self.progress[change.id]):
            raise ChangeRefused(MembershipRefusal.NOT_CAUGHT_UP)
        if then.voters == self._voters:
            return
        if len(self._voters) == 1 and isinstance(change, AddVoter):
            # A cluster of one cannot grow otherwise. The operator knows that the second voter must start.
            return
        if not is_quorum(self._in_touch(), then.voters):
            raise ChangeRefused(MembershipRefusal.QUORUM_AT_RISK)

    def _has_caught_up(self, progress: PeerProgress) -> bool:
        keeps_up = progress.state is PeerState.REPLICATE and progress.match >= self._commits[1]
        return keeps_up and progress.silent_ticks < self._election_ticks

    def _in_touch(self) -> set[int]:
        answering = {p for p, held in self.progress.items() if held.silent_ticks < self._election_ticks}
        return answering | {self._node_id}

    def held_by_peers(self) -> int:
        in_touch = self._in_touch()
        matches = [progress.match for peer, progress in self.progress.items() if peer in in_touch]
        return min(matches, default=self._log.last_index)

    def _follow_configuration(self, configuration: Configuration, next_index: int) -> None:
        """Count the voters of `configuration` from now on, and send new members the log from `next_index`."""
        self._voters = configuration.voters
        for peer in configuration.ids:
            if peer != self._node_id and peer not in self.progress:
                limits = self._limits
                self.progress[peer] = PeerProgress(next_index, limits.in_flight, limits.in_flight_bytes)
        # Removed members still get entries until they know of their removal. Otherwise they would ask for
        # votes until an operator stops them, which is harmless but useless.
        for peer in self.progress:
            if configuration.member(peer) is None:
                self._removed.setdefault(peer, self._log.configuration_index)

    def _drop_removed_peers(self) -> None:
        for peer, index in list(self._removed.items()):
            progress = self.progress[peer]
            if progress.known_commit >= index or progress.silent_ticks >= self._election_ticks:
                del self.progress[peer], self._removed[peer]

    # -- Sending

    def send_heartbeats(self, commit_index: int) -> None:
        context = self._reads.context
        for peer, progress in self.progress.items():
            # Beyond what the peer has acknowledged, its log may hold another leader's entries.
            commit = min(progress.match, commit_index)
            self._send(
                Heartbeat(sender=self._node_id, to=peer, term=self._term, commit=commit, context=context)
            )

    def send_appends(self, commit_index: int) -> None:
        self.may_send = False
        for peer, progress in self.progress.items():
            while progress.next_index <= self._log.last_index and progress.may_append:
                if progress.next_index <= self._log.base.index:
                    self._offer_snapshot(peer, progress)
                    break
                entries, size = self._log.batch(
                    progress.next_index, self._limits.append_entries, self._limits.append_bytes
                )
                self._send_append(peer, progress, entries, commit_index)
                progress.sent(entries[-1].index, size, commit_index)
            commit = min(progress.match, commit_index)
            if progress.known_commit < commit:
                progress.known_commit = commit
                self._send(Commit(sender=self._node_id, to=peer, term=self._term, commit=commit))
        if self._removed:
            self._drop_removed_peers()
        target = self.transfer_target
        if target and not self._timeout_now_sent and self.progress[target].match == self._log.last_index:
            self._timeout_now_sent = True
            self._send_timeout_now(target)

    def _send_append(
        self, peer: int, progress: PeerProgress, entries: tuple[Entry, ...], commit_index: int
    ) -> None:
        self._send(
            AppendEntries(
                sender=self._node_id,
                to=peer,
                term=self._term,
                previous=self._log.id_at(progress.next_index - 1),
                entries=entries,
                commit=commit_index,
            )
        )

    def _offer_snapshot(self, peer: int, progress: PeerProgress) -> None:
        progress.snapshot_offered()
        # The snapshot must end at our log's base or later, because our log continues from there.
        snapshot = self._log.snapshot_at(self._log.base.index)
        self._offers.append(SnapshotOffer(sender=self._node_id, to=peer, term=self._term, snapshot=snapshot))

    def take_offers(self) -> tuple[SnapshotOffer, ...]:
        if not self._offers:
            return ()
        offers = tuple(self._offers)
        self._offers = []
        return offers

    # -- The peers' answers

    def on_append_reply(self, reply: AppendReply) -> bool:
        """Handle an acknowledgement, and return whether it acknowledged anything new."""
        assert reply.match <= self._log.last_index, f"{reply.sender} acknowledged what we never sent"
        progress = self.progress.get(reply.sender)
        news = progress is not None and progress.acknowledged(reply.match, self._log.base.index)
        self.may_send |= news
        return news

    def on_append_refusal(self, refusal: AppendRefusal) -> None:
        progress = self.progress.get(refusal.sender)
        if progress is not None:
            match = self._log.latest_possible_match(refusal.hint).index
            self.may_send |= progress.refused(refusal.previous, match)

    def on_heartbeat_reply(self, reply: HeartbeatReply, commit_index: int) -> None:
        progress = self.progress.get(reply.sender)
        if progress is None:
            return
        progress.heard_heartbeat()
        self._reads.confirm(reply.sender, reply.context)
        if progress.match < self._log.last_index:
            if progress.state is PeerState.REPLICATE and progress.next_index <= self._log.base.index:
                # The next entry that the peer needs was compacted away.
                progress.probe()
            elif progress.state is PeerState.REPLICATE or progress.next_index > self._log.last_index:
                # The last appends, or a snapshot, may have been lost without any later message to reveal it.
                # An empty append finds out.
                self._send_append(reply.sender, progress, (), commit_index)
            self.may_send = True

    def peer_lost(self, peer: int) -> None:
        if peer in self.progress:
            self.progress[peer].connection_lost()
            self.may_send = True

    def snapshot_ended(self, peer: int, last: int | None) -> None:
        if peer in self.progress:
            self.progress[peer].snapshot_ended(last)

    # -- What a quorum says

    def tick(self, commit_index: int) -> bool:
        """Count one tick. Return whether a quorum has answered within an election timeout (thesis 6.2)."""
        for progress in self.progress.values():
            progress.silent_ticks += 1
        self._commits = (commit_index, self._commits[0])
        index, ticks = self._awaited
        lacks = self._log.durable_index < index
        self._awaited = (index, ticks + 1) if lacks else (self._log.last_index, 0)
        self._transfer_ticks -= 1
        if self._transfer_ticks <= 0:
            self.transfer_target = None
        self._drop_removed_peers()
        return is_quorum(self._in_touch(), self._voters)

    def committed(self, commit_index: int) -> int:
        """Return the commit index: the last entry of our own term that a quorum has on disk."""
        index = index_on_quorum(
            [
                self.progress[voter].match if voter != self._node_id else self._log.durable_index
                for voter in self._voters
            ]
        )
        # An earlier term's entry on a quorum may still be overwritten by a leader that lacks it (figure 8).
        # It is safe once a quorum also holds a later entry of our own term.
        if index > commit_index and self._log.term_at(index) == self._term:
            self.may_send = True
            return index
        return commit_index
