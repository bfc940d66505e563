"""The messages between members besides Raft's: introductions, forwarded commands, questions to the leader.

Any message may be lost. Questions are repeated, because that does no harm. A Forward is never repeated,
because its commands could be applied twice.

Invariant: a message's code and fields never change, because two builds read them during a rolling upgrade.
New messages and fields may be added.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from itertools import count

from jobguard_store.raft.configuration import FIRST_LEVEL
from jobguard_store.raft.messages import MESSAGES, Message, SnapshotOffer

REFUSED = -1  # the index in an answer from a node that does not lead


def numbers(boot: int) -> Iterator[int]:
    """Yield numbers for a node's requests after its `boot`-th start. No other start of the node uses them.

    Otherwise a late answer to a request from before a restart could be taken for the answer to a new request.
    """
    return count(boot << 32)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The first message on a connection, in which the member that opened it introduces itself.

    `disk`, `boot` and `nonce` show whether the sender has lost its data, or runs on an old copy of it.
    """

    cluster_id: int
    sender: int
    to: int
    boot: int  # counts the sender's starts with its database
    nonce: int  # random, drawn at the sender's latest start
    name: str
    disk: int = 0  # random, drawn when the sender's database was created
    peer_urls: tuple[str, ...] = ()  # to connect back, if the receiver's log does not name the sender yet
    level: int = FIRST_LEVEL  # up to which the sender can read log commands; old builds do not send it


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """The answer to a Hello or SnapshotHello that accepts the connection."""

    sender: int
    level: int = FIRST_LEVEL  # up to which the sender can read log commands


@dataclass(frozen=True, slots=True, kw_only=True)
class Unwelcome:
    """The answer to a Hello or SnapshotHello that rejects the connection, which is then closed."""

    reason: str
    fatal: bool = False  # the rejected node stores that it was expelled, and never starts again
    too_old: bool = False  # the rejected node stops, and can start again after an upgrade


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHello:
    """The first message on a connection that brings a snapshot and nothing else.

    The receiver answers with a Welcome. The sender then sends SnapshotParts and a SnapshotEnd, and the
    receiver confirms them with SnapshotTaken.
    """

    hello: Hello
    offer: SnapshotOffer  # says up to which log entry the snapshot goes
    size: int  # of the file that `storage.snapshot` describes, in bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotPart:
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotEnd:
    digest: bytes  # the SHA-256 of the whole file


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotTaken:
    """Confirms that the receiver has taken over the snapshot, or already has a later state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterRequest:
    """Asks for the member list. An added node sends it in place of a Hello, because it has no id yet."""

    founder: str = ""  # the sender's name, if it is an empty founder that may draw a new cluster's id


@dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    """The member list that the sender has applied, as the answer to a RosterRequest."""

    cluster_id: int  # 0 if the sender is an empty founder; its list is empty then
    configuration: bytes  # as `raft.configuration` encodes it
    index: int = 0  # the last applied entry; if two lists differ, the one with the higher index is right
    founders: int = 0  # a hash of their ids; older builds do not send it, and use it as the cluster's id
    has_seen_a_cluster: bool = False  # the sender is empty, and a cluster has refused it


@dataclass(frozen=True, slots=True, kw_only=True)
class Forward:
    """Brings clients' commands from a follower to the leader of `term`. Any other leader must reject them.

    So once the follower applies an entry of a newer term, it knows that the commands were applied before, or
    never will be.
    """

    sender: int
    to: int
    term: int
    sequences: tuple[int, ...]
    commands: tuple[bytes, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardRefused:
    """The answer to a Forward whose commands were not appended to the log, and never will be."""

    sender: int
    to: int
    sequences: tuple[int, ...]


class Question(IntEnum):
    BARRIER = 0  # a read point
    RENEW = 1  # to renew a lease
    REMAINING = 2  # how long a lease still lasts


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """Asks the leader to allow a linearizable read, to renew a lease, or to say how long a lease lasts.

    Before the leader answers, a majority has to confirm that it still leads.
    """

    sender: int
    to: int
    context: int
    question: Question
    lease_id: int = 0

    def reply(self, index: int, *, remaining: int = 0, granted: int = 0) -> AskReply:
        return AskReply(
            sender=self.to,
            to=self.sender,
            context=self.context,
            question=self.question,
            index=index,
            remaining=remaining,
            granted=granted,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AskReply:
    """The leader's answer to an Ask. Valid once the member that asked has applied the entry at `index`."""

    sender: int
    to: int
    context: int
    question: Question
    index: int  # REFUSED if the sender does not lead
    remaining: int = 0  # seconds that the lease has left
    granted: int = 0  # the lease's TTL in seconds


class MemberStep(IntEnum):
    """The kinds of change that a client can ask for in a Reconfigure message."""

    ADD = 0  # as a learner that becomes a voter once it has caught up
    ADD_LEARNER = 1
    PROMOTE = 2
    REMOVE = 3
    MOVE = 4  # change its peer URLs
    INTRODUCE = 5  # set its name and client URLs, as it reports them itself


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconfigure:
    """Asks the leader of `term` to add, change or remove a member. Any other leader must reject it."""

    sender: int
    to: int
    term: int
    sequence: int
    step: MemberStep
    member: int
    peer_urls: tuple[str, ...] = ()
    name: str = ""
    client_urls: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconfigured:
    """The answer to a Reconfigure: the log index at which the change was appended, or why it was rejected."""

    sender: int
    to: int
    sequence: int
    index: int = 0
    refusal: str = ""  # without this and an index, the change has to be sent to the next leader


PeerMessage = Message | Forward | ForwardRefused | Ask | AskReply | Reconfigure | Reconfigured

# The type codes on the wire: Raft's messages from 0, other requests from 64, introductions from 128. Only
# add.
CODES: dict[int, type] = {
    **dict(enumerate(MESSAGES)),
    **dict(enumerate((Forward, ForwardRefused, Ask, AskReply, Reconfigure, Reconfigured), start=64)),
    **dict(
        enumerate(
            (
                Hello,
                Welcome,
                Unwelcome,
                SnapshotHello,
                SnapshotPart,
                SnapshotEnd,
                SnapshotTaken,
                RosterRequest,
                Roster,
            ),
            start=128,
        )
    ),
}
