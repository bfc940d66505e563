"""The cluster's voters, according to the newest configuration in a member's log, and quorums of them."""

from collections.abc import Collection, Iterable, Mapping
from enum import Enum

from jobguard_store.raft.configuration import NOBODY, Configuration
from jobguard_store.raft.log import RaftLog


class Electorate:
    def __init__(self, node_id: int, log: RaftLog) -> None:
        self._node_id = node_id
        self._log = log
        self.configuration: Configuration = NOBODY
        self.voters: tuple[int, ...] = ()
        self.others: tuple[int, ...] = ()
        self.includes_us = False
        self.follow_log()

    def follow_log(self) -> bool:
        """Take over the log's last configuration, and return whether it is a new one."""
        if self.configuration is self._log.configuration:
            return False
        self.configuration = self._log.configuration
        self.voters = self.configuration.voters
        self.others = tuple(voter for voter in self.voters if voter != self._node_id)
        self.includes_us = self._node_id in self.voters
        return True

    @property
    def rivals(self) -> int:
        """How many other voters may compete in an election. While the voters are unknown, assume one."""
        return len(self.others) if self.voters else 1

    def may_stand(self, commit_index: int) -> bool:
        """Return whether this node may stand for election.

        A voter may. So may a node whose removal is in its log but not committed, because without it, the
        cluster may be unable to elect a leader (thesis 4.2.2).

        For example, the leader of two nodes appends its own removal, and crashes before the other node gets
        that entry. The other node needs the old leader's vote, and does not get it, because its log is
        shorter. Only the old leader can win.
        """
        since = self._log.configuration_index
        if self.includes_us or since <= commit_index:
            return self.includes_us
        return self._node_id in self._log.configuration_at(since - 1).voters

    def has_removed_us(self, commit_index: int) -> bool:
        return not self.includes_us and self._log.configuration_index <= commit_index

    def rank_after(self, leader: int) -> int:
        """Return this node's place, from 0 on, in the order in which the voters try to succeed `leader`."""
        successors = [voter for voter in self.voters if voter != leader]
        return successors.index(self._node_id) if self._node_id in successors else len(successors)


# -- Quorums ---------------------------------------------------------------------------------------


def quorum_size(voters: int) -> int:
    return voters // 2 + 1


def is_quorum(nodes: Collection[int], voters: Collection[int]) -> bool:
    return sum(voter in nodes for voter in voters) >= quorum_size(len(voters))


def index_on_quorum(matches: Iterable[int]) -> int:
    """Return the highest index that a quorum holds, given the last index that each voter holds."""
    ordered = sorted(matches, reverse=True)
    return ordered[quorum_size(len(ordered)) - 1]


class Outcome(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def tally(votes: Mapping[int, bool], voters: Collection[int]) -> Outcome:
    needed = quorum_size(len(voters))
    granted = sum(votes.get(voter, False) for voter in voters)
    if granted >= needed:
        return Outcome.WON
    unanswered = sum(voter not in votes for voter in voters)
    return Outcome.PENDING if granted + unanswered >= needed else Outcome.LOST
