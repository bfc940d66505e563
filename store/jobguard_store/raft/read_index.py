"""Linearizable reads: before a leader answers, a quorum must confirm that it still leads (ReadIndex).

The leader asks in rounds. A round is one heartbeat to every peer, and confirms many reads at once. Each round
has its own number, which the heartbeats and their answers carry.

Invariant: a round confirms only reads that began before its heartbeats were sent. Later reads wait for the
next round, and only one round is open at a time. Otherwise this could happen: a follower answers a heartbeat,
then a new leader is elected and commits a write, and then a read begins here. If the follower's old answer
confirmed this read, its result would lack the write.
"""

from collections.abc import Collection

from jobguard_store.raft.messages import ReadReady
from jobguard_store.raft.voters import is_quorum


class ReadRounds:
    def __init__(self, node_id: int, voters: Collection[int]) -> None:
        self._node_id = node_id
        self._voters = voters
        self._waiting: list[int] = []
        # `_rounds` numbers the last round, which began at commit index `_index` and confirms `_reads`.
        self._rounds = 0
        self._index = 0
        self._reads: list[int] = []
        self._confirmed_by: set[int] = set()
        self._confirmed: list[ReadReady] = []
        self._lost: list[int] = []

    @property
    def context(self) -> int:
        """The number that heartbeats carry while reads wait for a quorum's answers, otherwise 0.

        It stays the same until a quorum has answered, in case a heartbeat was lost.
        """
        return self._rounds if self._reads else 0

    @property
    def may_begin(self) -> bool:
        return bool(self._waiting) and not self._reads

    @property
    def has_results(self) -> bool:
        return bool(self._confirmed or self._lost)

    def ask(self, context: int) -> None:
        self._waiting.append(context)

    def begin(self, index: int) -> None:
        """Let answers to the next heartbeats confirm all reads that are waiting now.

        The entry at the commit index, `index`, must be of this leader's own term. Before a new leader has
        committed such an entry, it may not know of the newest commits.
        """
        assert self.may_begin
        self._rounds += 1
        self._index = index
        self._reads = self._waiting
        self._waiting = []
        self._confirmed_by = {self._node_id}
        self._end_if_confirmed()

    def confirm(self, voter: int, context: int) -> None:
        if not self._reads or context != self._rounds:
            return
        self._confirmed_by.add(voter)
        self._end_if_confirmed()

    def count_among(self, voters: Collection[int]) -> None:
        self._voters = voters
        # If there are fewer voters now, the answers that have arrived may already be a quorum.
        self._end_if_confirmed()

    def _end_if_confirmed(self) -> None:
        if self._reads and is_quorum(self._confirmed_by, self._voters):
            self._confirmed += [ReadReady(read, self._index) for read in self._reads]
            self._reads = []

    def abandon(self) -> None:
        self._lost += self._reads + self._waiting
        self._reads = []
        self._waiting = []

    def take(self) -> tuple[tuple[ReadReady, ...], tuple[int, ...]]:
        confirmed = tuple(self._confirmed)
        lost = tuple(self._lost)
        self._confirmed = []
        self._lost = []
        return confirmed, lost
