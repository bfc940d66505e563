"""Do the leader's regular work at each tick.

The leader expires leases, compacts old history, and promotes learners that have caught up. Once all members
run a version that can read newer log commands, it allows such commands. If its disk fails, it hands
leadership over.

Invariant: the leader appends the commands for this work to its own log only, and never sends them to another
leader. A new leader must decide for itself. For example, it first gives every lease its full TTL again.
"""

import logging

from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import (
    AlarmKind,
    Compact,
    ExpireLease,
    GrantLease,
    Origin,
    decode,
    encode,
)
from jobguard_store.node.compaction_and_quota import HistoryRetention
from jobguard_store.node.peer_connections import PeerConnections
from jobguard_store.raft.core import Raft, Role
from jobguard_store.raft.messages import EntryKind
from jobguard_store.raft.voters import is_quorum
from jobguard_store.serving.leases import Lessor

log = logging.getLogger("jobguard_store.duties")


class LeaderDuties:
    def __init__(
        self,
        raft: Raft,
        machine: Machine,
        lessor: Lessor,
        history: HistoryRetention,
        peers: PeerConnections,
        boot: int,
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._lessor = lessor
        self._history = history
        self._peers = peers
        self._origin = Origin(raft.node_id, boot, 0)

    def tick(self, now: float, *, disk_full: bool) -> None:
        self._history.note(now, self._machine.revision)
        if self._raft.role is not Role.LEADER or not self._raft.accepts_proposals:
            return
        self._expire_leases(now)
        self._compact_history(now)
        self._peers.changes.promote_learners()
        self._peers.levels.maybe_raise()
        if disk_full or self._raft.disk_lags:
            self._hand_over()

    def _expire_leases(self, now: float) -> None:
        term = self._lessor.term
        if term == self._raft.term and self._lessor.due(now):
            # An unapplied log entry may revoke an old lease, and the next one may grant a new lease with the
            # same id. To expire the old lease now would delete the new one, so these ids are spared.
            expired = self._lessor.expired(now, self._grants_under_way())
            if expired:
                self._raft.propose(
                    [encode(self._origin, ExpireLease(lease_id, term)) for lease_id in expired]
                )

    def _grants_under_way(self) -> set[int]:
        raft = self._raft
        commands = [
            decode(entry.data)[1]
            for entry in raft.log.slice(raft.applied_index + 1, raft.last_index)
            if entry.kind is EntryKind.NORMAL
        ]
        return {command.id for command in commands if isinstance(command, GrantLease)}

    def _compact_history(self, now: float) -> None:
        machine = self._machine
        pressed = any(kind is AlarmKind.NOSPACE and not hand for (_, kind), hand in machine.alarms.items())
        goal = self._history.take(now, machine.revision, machine.compact_revision, pressed=pressed)
        if goal is not None:
            self._raft.propose([encode(self._origin, Compact(goal))])

    def _hand_over(self) -> None:
        raft = self._raft
        reaches = self._peers.transport.reaches
        voters = raft.configuration.voters
        heir = raft.successor
        able = [voter for voter in voters if reaches(voter) and voter not in raft.without_disk]
        # A member needs a working disk to vote. Without a majority of them, the cluster could be left without
        # any leader, and reads and lease renewals would fail, too.
        if heir is not None and is_quorum(able, voters):
            log.warning("handing leadership over to member %x: our disk is full, or hangs", heir)
            raft.transfer(heir)
