"""Changes to the cluster's members, one at a time, and the reasons why a change is refused.

A change adds or removes one voter at most. So any majority before it and any majority after it share a voter
(thesis 4.1). Two leaders in one term are impossible, even while some nodes still count the old voters and
others the new ones.

Whether this is the right moment for a change is decided in `raft.leader`.
"""

from dataclasses import dataclass
from enum import Enum

from jobguard_store.raft.configuration import Configuration, Member


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a member that gets all entries, but has no vote."""

    id: int
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class AddVoter:
    """Add a voter, which counts towards quorums at once, although it holds no entries yet.

    If it is slow or fails, the cluster may be without a quorum. So it is safer to add a learner, which does
    not count, and promote it later.
    """

    id: int
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class Promote:
    """Turn a learner into a voter, after it has caught up with the leader."""

    id: int


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a member permanently. A leader that removes itself leads until its removal is committed."""

    id: int


@dataclass(frozen=True, slots=True)
class Update:
    """Replace what the node stores about a member, such as its addresses."""

    id: int
    data: bytes


@dataclass(frozen=True, slots=True)
class RaiseLevel:
    """Allow log entries that older builds cannot read.

    The level of an entry says how new a build must be to read it. After this change, every member must be
    able to read entries up to `level`. The cluster's level never falls.
    """

    level: int


Change = AddLearner | AddVoter | Promote | Remove | Update | RaiseLevel


class MembershipRefusal(Enum):
    PENDING = "another change is not committed yet"
    TOO_EARLY = "this leader has committed nothing yet"
    HANDING_OVER = "this leader is handing over"
    NOT_HIGHER = "the cluster is at this level, or above it"
    UNKNOWN = "no member has this id"
    KNOWN = "a member has this id"
    REMOVED = "a member with this id was removed, and an id is used once"
    NOT_A_LEARNER = "this member is a voter already"
    NOT_CAUGHT_UP = "this learner has not caught up with the leader"
    LAST_VOTER = "this member is the only voter"
    QUORUM_AT_RISK = "fewer voters than a quorum would be in touch with the leader"


class ChangeRefused(Exception):
    """The change of the membership is not possible, or not now. Nothing was appended."""

    def __init__(self, refusal: MembershipRefusal) -> None:
        super().__init__(refusal.value)
        self.refusal = refusal


def configuration_after(configuration: Configuration, change: Change) -> Configuration:
    members = {member.id: member for member in configuration.members}
    removed = configuration.removed
    level = configuration.level
    match change:
        case RaiseLevel():
            if change.level <= level:
                raise ChangeRefused(MembershipRefusal.NOT_HIGHER)
            level = change.level
        case AddLearner() | AddVoter():
            if change.id in members:
                raise ChangeRefused(MembershipRefusal.KNOWN)
            if change.id in removed:
                raise ChangeRefused(MembershipRefusal.REMOVED)
            members[change.id] = Member(change.id, isinstance(change, AddVoter), change.data)
        case _ if change.id not in members:
            raise ChangeRefused(MembershipRefusal.UNKNOWN)
        case Promote():
            if members[change.id].voter:
                raise ChangeRefused(MembershipRefusal.NOT_A_LEARNER)
            members[change.id] = Member(change.id, True, members[change.id].data)
        case Update():
            members[change.id] = Member(change.id, members[change.id].voter, change.data)
        case Remove():
            del members[change.id]
            removed = (*removed, change.id)
    then = Configuration(tuple(members[member] for member in sorted(members)), removed, level)
    if not then.voters:
        raise ChangeRefused(MembershipRefusal.LAST_VOTER)
    return then
