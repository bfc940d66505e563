"""The messages between members besides Raft's: introductions, forwarded commands, questions to the leader.

Any message may be lost. Questions are repeated, because that does no harm. A Forward is never repeated,
because its commands could be applied twice.

Invariant: a message's code and fields never change, because two builds read them during a rolling upgrade.
New messages and fields may be added.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from itertools import count

from jobguard_store.raft.configuration import FIRST_LEVEL
from jobguard_store.raft.messages import MESSAGES, Message, SnapshotOffer

# A node that does not lead answers with this in place of an index.
REFUSED = -1


def numbers(boot: int) -> Iterator[int]:
    """Yield numbers for a node's requests after its `boot`-th start. No other start of the node uses them.

    Otherwise a late answer to a request from before a restart could be taken for the answer to a new request.
    """
    return count(boot << 32)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The first message on a connection, in which the member that opened it introduces itself.

    `disk`, `boot` and `nonce` show whether the sender has lost its data, or runs on an old copy of it.

    `disk` is drawn at random when the sender's database is created, `boot` counts the starts with that
    database, and `nonce` is drawn at each start. The receiver connects back to `peer_urls` if its log does
    not name the sender yet. The sender can read log commands up to `level`. Its Roster has this `nonce`
    (see `cluster.call_back`).
    """

    cluster_id: int
    sender: int
    to: int
    boot: int
    nonce: int
    name: str
    disk: int = 0
    peer_urls: tuple[str, ...] = ()
    level: int = FIRST_LEVEL


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """The answer to a Hello or SnapshotHello that accepts the connection.

    The sender can read log commands up to `level`.
    """

    sender: int
    level: int = FIRST_LEVEL


@dataclass(frozen=True, slots=True, kw_only=True)
class Unwelcome:
    """The answer to a Hello or SnapshotHello that rejects the connection, which is then closed.

    If the refusal is `fatal`, the rejected node stores that it was expelled, and never starts again. If the
    node is `too_old`, it stops, and can start again after an upgrade.
    """

    reason: str
    fatal: bool = False
    too_old: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHello:
    """The first message on a connection that brings a snapshot and nothing else.

    The receiver answers with a Welcome. The sender then sends SnapshotParts and a SnapshotEnd, and the
    receiver confirms them with SnapshotTaken.

    `offer` names the snapshot's last log entry. `size` counts the bytes of the file that `storage.snapshot`
    describes.
    """

    hello: Hello
    offer: SnapshotOffer
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotPart:
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotEnd:
    # This is the SHA-256 of the whole file.
    digest: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotTaken:
    """Confirms that the receiver has taken over the snapshot, or already has a later state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterRequest:
    """Asks for the member list. An added node sends it in place of a Hello, because it has no id yet.

    An empty founder that may draw a new cluster's id sends its name as `founder`.
    """

    founder: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    """The member list that the sender has applied, as the answer to a RosterRequest.

    An empty founder is an initial member that has no data, and has not yet agreed on a cluster's id.

    If the sender is an empty founder, `cluster_id` is 0 and the list is empty. It `has_seen_a_cluster` if a
    cluster has refused it. `configuration` is the list as `raft.configuration` encodes it. `index` is the
    sender's last applied entry. If two lists differ, the one with the higher index is right. `founders` is a
    hash of the founders' ids. `nonce` is the one in the sender's Hello.
    """

    cluster_id: int
    configuration: bytes
    index: int = 0
    founders: int = 0
    has_seen_a_cluster: bool = False
    nonce: int = 0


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
    # BARRIER asks for the index that a linearizable read must wait for. The other two are about a lease.
    BARRIER = 0
    RENEW = 1
    REMAINING = 2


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
    """The leader's answer to an Ask. Valid once the member that asked has applied the entry at `index`.

    If the sender does not lead, `index` is REFUSED. `remaining` is the time that the lease has left, and
    `granted` is its TTL, both in seconds.
    """

    sender: int
    to: int
    context: int
    question: Question
    index: int
    remaining: int = 0
    granted: int = 0


class MemberStep(IntEnum):
    """The kinds of change that a client can ask for in a Reconfigure message.

    ADD adds a learner that becomes a voter once it has caught up. MOVE changes a member's peer URLs. With
    INTRODUCE, a member reports its own name and client URLs.
    """

    ADD = 0
    ADD_LEARNER = 1
    PROMOTE = 2
    REMOVE = 3
    MOVE = 4
    INTRODUCE = 5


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
    """The answer to a Reconfigure: the log index at which the change was appended, or why it was rejected.

    If it has neither `index` nor `refusal`, the change has to be sent to the next leader.
    """

    sender: int
    to: int
    sequence: int
    index: int = 0
    refusal: str = ""


PeerMessage = Message | Forward | ForwardRefused | Ask | AskReply | Reconfigure | Reconfigured

# These are the type codes on the wire: Raft's messages from 0, other requests from 64, and introductions from
# 128. Add new codes, but never change one.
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
