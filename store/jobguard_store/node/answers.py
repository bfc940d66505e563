"""The values with which a node answers the handlers of the API."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Header:
    cluster_id: int
    member_id: int
    revision: int
    # This is the newest durable term, so it never goes back, not even after a crash.
    term: int


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a request, and the store's revision right after it."""

    result: Any
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    # Both times are in whole seconds. `remaining` is -1 if there is no such lease.
    remaining: int
    granted: int
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The state of this member, as far as it knows without asking others."""

    db_size: int
    db_size_in_use: int
    leader: int | None
    raft_index: int
    raft_term: int
    applied_index: int
    errors: tuple[str, ...]
    is_learner: bool
    quota_used: int = 0  # bytes
