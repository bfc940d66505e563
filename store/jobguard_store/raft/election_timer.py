"""Decide when this node asks for an election, and whose requests for votes it handles.

While this node hears a leader, it ignores requests for votes (thesis 4.2.3). Otherwise, a node that has
merely lost touch with the leader could depose it.

If the connection to the leader closes, the leader may be gone. So this node grants pre-votes at once. It then
handles a vote request only from a candidate to which it granted a pre-vote. A candidate needs pre-votes from
a quorum before it asks for votes. So a leader that is still there is deposed only if a quorum has lost touch
with it.

When a leader falls silent, the voters that heard it try one after the other. The first voter asks for an
election as soon as all have waited an election timeout. Each further voter waits two ticks more than the one
before. Random delays are used only where there was no leader before, or where these attempts led to no new
leader.
"""

from typing import Protocol


class Randomness(Protocol):
    def randrange(self, start: int, stop: int, /) -> int: ...


# The voters' attempts are so many ticks apart, which is enough for an election, with a tick to spare.
RANK_TICKS = 2


class ElectionTimer:
    def __init__(self, election_ticks: int, rivals: int, random: Randomness) -> None:
        self._election_ticks = election_ticks
        # This is the number of voters besides this node.
        self.rivals = rivals
        self._random = random
        self._elapsed = 0
        self._timeout = 0
        # So many ticks have passed since a leader was heard.
        self._unled_ticks = election_ticks
        # If the leader's connection closes, this node grants pre-votes early, and notes those candidates in
        # `_announced`. For `_hurry_ticks`, it also repeats its own attempts sooner.
        self._connection_closed = False
        self._announced: set[int] = set()
        self._hurry_ticks = 0
        self.restart()

    @property
    def leader_is_heard(self) -> bool:
        return self._unled_ticks < self._election_ticks

    @property
    def hears_pre_votes(self) -> bool:
        return not self.leader_is_heard or self._connection_closed

    def hears_vote_of(self, candidate: int) -> bool:
        return not self.leader_is_heard or candidate in self._announced

    def tick(self) -> bool:
        """Count one tick, and return whether it is time to ask for an election."""
        self._elapsed += 1
        self._unled_ticks += 1
        self._hurry_ticks = max(self._hurry_ticks - 1, 0)
        return self._elapsed >= self._timeout

    def restart(self) -> None:
        """Wait again, for a random time, so that two nodes seldom ask for votes at once (5.2)."""
        self._elapsed = 0
        if self.rivals == 0:
            self._timeout = 1
        elif self._hurry_ticks:
            self._timeout = self._random.randrange(1, self.rivals + 3)
        else:
            self._timeout = self._random.randrange(self._election_ticks, 2 * self._election_ticks)

    def leader_found(self, rank: int) -> None:
        """Set how long to wait if the leader falls silent. Call it when a leader is found, or found again.

        `rank` is this node's place, from 0 on, in the order in which the voters then ask for an election.
        """
        self._connection_closed = False
        self._announced.clear()
        self._hurry_ticks = 0
        # One tick more than a timeout, because nodes do not tick at the same moment. By then, every other
        # voter has missed the leader for a whole timeout, too, and may grant a pre-vote.
        self._timeout = self._election_ticks + 1 + RANK_TICKS * rank

    def leader_heard(self) -> None:
        self._elapsed = 0
        self._unled_ticks = 0

    def leader_forgotten(self) -> None:
        """Handle vote requests of all candidates from now on, because this node knows of no leader."""
        self._unled_ticks = self._election_ticks
        self._connection_closed = False
        self._announced.clear()
        self.restart()

    def leader_lost(self, rank: int) -> None:
        """Ask for an election soon, because the connection to the leader was closed.

        `rank` is this node's place in the order in which the voters ask. Rank 0 asks at once.
        """
        self._connection_closed = True
        self._hurry_ticks = self._election_ticks
        self._elapsed = 0
        self._timeout = RANK_TICKS * rank

    def pre_vote_granted(self, candidate: int) -> None:
        if self._connection_closed:
            self._announced.add(candidate)
