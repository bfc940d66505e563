"""Decide which log commands may be proposed, so that every member can read them during a rolling upgrade.

Each kind of log command has a level, and newer kinds have higher levels. A build can read all commands up to
its own level. Members tell each other the level of their build. Once all members are connected, the leader
raises the cluster's level to the lowest of these. Only commands up to the cluster's level may be proposed.

Later, a member may still restart with an older build, or join with one. To stop it in time, the leader raises
the cluster's level by a log entry, before any command of the new level. A member whose build cannot read that
level stops at this entry, and stores nothing that follows it.

Invariant: the level never falls.
"""

import asyncio
import contextlib
from collections.abc import Callable

from jobguard_store.cluster.members import Members, about
from jobguard_store.errors import NoLeader, NotAllKnow, TooOld
from jobguard_store.machine.apply import Machine
from jobguard_store.raft.core import Raft
from jobguard_store.raft.next_configuration import ChangeRefused, RaiseLevel


class CommandLevels:
    """The cluster's command level, which says what log commands all members can read.

    `level_of_peer` returns None for a peer that is not connected.
    """

    def __init__(
        self,
        raft: Raft,
        machine: Machine,
        members: Members,
        *,
        own_level: int,
        level_of_peer: Callable[[int], int | None],
        timeout_s: float,
        pause_s: float,
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._members = members
        self._own_level = own_level
        self._level_of_peer = level_of_peer
        self._timeout_s = timeout_s
        self._pause_s = pause_s

    @property
    def reached(self) -> int:
        """The highest level of log commands that this node may propose."""
        # A new level counts only once the log entry that raised it is applied. Until then, a new leader could
        # discard that entry.
        return max(self._members.configuration.level, self._machine.level)

    def refuse_what_we_cannot_read(self) -> None:
        """Raise TooOld if this node's log may contain commands that its build cannot read."""
        # The entry that raised the level need not be committed, because commands of the new level may already
        # follow it.
        level = self._raft.configuration.level
        if level > self._own_level:
            raise TooOld("the cluster", level, self._own_level)

    def maybe_raise(self) -> None:
        """Raise the cluster's command level if the builds of all members can read newer log commands."""
        known = [self._level_of(member) for member in self._raft.configuration.ids]
        level = min((member_level or 0 for member_level in known), default=0)
        if level > self._raft.configuration.level:
            with contextlib.suppress(ChangeRefused):
                self._raft.change_membership(RaiseLevel(level))

    async def wait_for(self, level: int) -> None:
        """Wait briefly until the cluster's command level has reached `level`.

        Raises NotAllKnow with the names of members that are too old or not connected. If there are none, but
        the level was not raised in time, raises NoLeader.
        """
        # Count the pauses and read no clock, because no message can arrive while this process is frozen.
        waited_s = 0.0
        while self.reached < level:
            if older := self._names(lambda known: known is not None and known < level):
                raise NotAllKnow(*older)
            if waited_s >= self._timeout_s:
                silent = self._names(lambda known: known is None)
                raise NotAllKnow(*silent) if silent else NoLeader
            await asyncio.sleep(self._pause_s)
            waited_s += self._pause_s

    def older(self) -> list[str]:
        """Return the names of connected members that cannot read all log commands that this node can."""
        return self._names(lambda known: known is not None and known < self._own_level)

    def _names(self, chosen: Callable[[int | None], bool]) -> list[str]:
        members = self._raft.configuration.members
        return [
            about(member).name or f"{member.id:x}" for member in members if chosen(self._level_of(member.id))
        ]

    def _level_of(self, member: int) -> int | None:
        return self._own_level if member == self._raft.node_id else self._level_of_peer(member)
