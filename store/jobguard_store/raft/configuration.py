"""The cluster's configuration: who its members are, which of them vote, and how a log entry stores this.

A configuration entry holds the whole configuration, not the change that led to it. So a node that starts
reading anywhere in the log, or from a snapshot, knows the members. `raft.log` decides when a configuration
takes effect.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

FIRST_LEVEL = 1
"""The level of the log entries that every build can read."""


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster. `voter` is false for a learner. The node keeps addresses in `data`."""

    id: int
    voter: bool
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The cluster's members, the ids of removed members, and which log entries all members can read.

    Newer builds may write entries that older builds cannot read. Such entries have a higher `level`.

    An id is never used twice. Otherwise votes of the removed member could count for the new one.

    `members` is sorted by id.
    """

    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()
    level: int = FIRST_LEVEL

    @classmethod
    def of(cls, voters: Iterable[int]) -> Self:
        return cls(tuple(Member(voter, True) for voter in sorted(voters)))

    @property
    def ids(self) -> tuple[int, ...]:
        return tuple(member.id for member in self.members)

    @property
    def voters(self) -> tuple[int, ...]:
        return tuple(member.id for member in self.members if member.voter)

    def member(self, member_id: int) -> Member | None:
        return next((member for member in self.members if member.id == member_id), None)

    def encode(self) -> bytes:
        """Encode the configuration for a log entry. Old logs hold this format, so keys may only be added."""
        members = [
            {"id": member.id, "voter": member.voter, "data": b64encode(member.data).decode()}
            for member in self.members
        ]
        held: dict[str, object] = {"members": members, "removed": self.removed}
        # A missing key means the first level.
        if self.level > FIRST_LEVEL:
            held["level"] = self.level
        return json.dumps(held, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Read the bytes that `encode` wrote. Raises ValueError for other bytes."""
        try:
            held = json.loads(data)
            members = tuple(
                Member(m["id"], m["voter"], b64decode(m["data"], validate=True)) for m in held["members"]
            )
            removed = tuple(held["removed"])
            level = held.get("level", FIRST_LEVEL)
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError(repr(error)) from error
        typed = all(type(member.id) is int and type(member.voter) is bool for member in members)
        if not typed or not all(type(number) is int for number in (*removed, level)):
            raise ValueError("an id or a level is no integer, or `voter` is no boolean")
        return cls(members, removed, level)


NOBODY = Configuration()
"""No members. A node that is to join starts with this, until the leader sends it a configuration."""
