"""The values that Raft works with: log entries, messages between peers, and the `Ready` for the node.

All of them are frozen. A peer message travels as a code and a map of its fields.

Invariant: a message's code is its position in `Message`, so new messages are added at the end only.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, get_args

from jobguard_store.raft.configuration import Configuration


class EntryKind(IntEnum):
    """The purpose of a log entry. Old logs hold these numbers, so kinds may be added but never changed.

    A NORMAL entry is a command of the state machine. A NOOP is a new leader's first entry, which lets entries
    of earlier terms commit (Raft 5.4.2, 8). A CONFIG entry lists the cluster's members from there on, encoded
    by `raft.configuration`.
    """

    NORMAL = 0
    NOOP = 1
    CONFIG = 2


@dataclass(frozen=True, slots=True, order=True)
class EntryId:
    """Position of a log entry. Field order matters: a later term wins, then the longer log (5.4.1)."""

    term: int
    index: int


NOTHING = EntryId(term=0, index=0)
"""The position before the very first entry."""


class Entry(NamedTuple):
    """One entry of the log, written to rows and messages as its four fields in this order.

    It is a named tuple, because every node makes one per proposal, and a tuple is made faster.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which says nothing about an entry
    term: int
    kind: EntryKind
    data: bytes

    @property
    def id(self) -> EntryId:
        return EntryId(term=self.term, index=self.index)


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that a node must never forget. Otherwise it could vote twice in one term."""

    term: int = 0
    voted_for: int | None = None


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The name of a snapshot: the last entry it contains, and the cluster's configuration at that entry.

    The state itself is in a file, which the node keeps.
    """

    last: EntryId
    configuration: Configuration


# -- Between peers ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class _PeerMessage:
    """Base of all messages. `term` is the sender's term, except in the two pre-vote messages."""

    sender: int
    to: int
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVoteRequest(_PeerMessage):
    """Ask whether the receiver would vote for the sender in `term`, which the sender has not entered yet."""

    last: EntryId


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVote(_PeerMessage):
    """Answer a PreVoteRequest.

    If granted, `term` is the term that the request asked about. If refused, it is the refusing node's own
    term, which a candidate that fell behind adopts.
    """

    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteRequest(_PeerMessage):
    """Ask for a vote. `at_leaders_wish` means that the sender stands because the leader told it to."""

    last: EntryId
    at_leaders_wish: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote(_PeerMessage):
    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendEntries(_PeerMessage):
    """Send the entries after `previous`. Without entries, ask whether the logs are equal up to `previous`."""

    previous: EntryId
    entries: tuple[Entry, ...]
    commit: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendReply(_PeerMessage):
    """Acknowledge that the sender's log is durable, and equal to the leader's, up to `match`."""

    match: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendRefusal(_PeerMessage):
    """Tell the leader that the sender's log does not hold the entry `previous`.

    `hint` is the last entry up to which the two logs can be equal. It saves the leader from trying one entry
    after the other.
    """

    previous: int
    hint: EntryId


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat(_PeerMessage):
    """Tell a follower that the leader still leads.

    `commit` never exceeds what the receiver acknowledged. `context` is the number of a group of reads, which
    may be answered once a quorum has replied, or 0 if no read waits.
    """

    commit: int
    context: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatReply(_PeerMessage):
    """Confirm to a leader that the sender still followed it when the heartbeat arrived.

    A node also sends it to a leader of a past term, only to tell it the newer term.
    """

    context: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Commit(_PeerMessage):
    """Send a new commit index when there are no entries to send. Heartbeats repeat it if it is lost."""

    commit: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotOffer(_PeerMessage):
    """Offer a snapshot to a peer that needs entries the leader no longer holds.

    The offer travels with the snapshot. The receiver passes it to `Raft.step` once the whole snapshot is
    stored and checked.
    """

    snapshot: Snapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeoutNow(_PeerMessage):
    """Hand leadership over: tell a voter that holds the whole log to stand for election (thesis 3.10)."""


Message = (
    PreVoteRequest
    | PreVote
    | VoteRequest
    | Vote
    | AppendEntries
    | AppendReply
    | AppendRefusal
    | Heartbeat
    | HeartbeatReply
    | Commit
    | SnapshotOffer
    | TimeoutNow
)

MESSAGES: tuple[type[Message], ...] = get_args(Message)
"""All peer messages. The position is the code on the wire."""


# -- From the core to its node ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadReady:
    """The read `context` may be answered as soon as everything up to `index` is applied."""

    context: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """The node's next work, in five steps. Raft's safety depends on their order.

    First send `messages` and `offers`. Second, store `snapshot`, `hard_state` and `entries`. Third, once they
    are durable, send `messages_after_persist`. Fourth, apply `committed`. Fifth, answer the reads.

    The node may work on several `Ready` at once, but must store them in order. Before it sends the
    `messages_after_persist` of one, all earlier ones must be durable, too. This holds even for a `Ready` that
    has nothing to store, because its messages may acknowledge entries of an earlier one.
    """

    # 1. Send a leader's appends and heartbeats, even before anything below is durable. For each offer, send
    # the peer a snapshot that is at least as new as the offered one (see `Raft.snapshot_sent`).
    messages: tuple[Message, ...] = ()
    offers: tuple[SnapshotOffer, ...] = ()
    # 2. Make these durable in one transaction. The snapshot replaces the node's state and log. The entries
    # replace those on the disk from entries[0].index on.
    snapshot: Snapshot | None = None
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    # 3. Send votes and acknowledgements. From here on, peers rely on step 2.
    messages_after_persist: tuple[Message, ...] = ()
    # 4. Apply these in order. Some may be entries of step 2 that are not durable here yet.
    committed: tuple[Entry, ...] = ()
    # 5. Answer reads once their index is applied. Those in `reads_lost` failed, as leadership ended.
    reads: tuple[ReadReady, ...] = ()
    reads_lost: tuple[int, ...] = ()
