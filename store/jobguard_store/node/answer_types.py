"""The types of a node's answers, besides the results of the state machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from jobguard_store.counters import Histogram


@dataclass(frozen=True, slots=True)
class Header:
    cluster_id: int
    member_id: int
    revision: int
    term: int  # the newest durable term: it never goes back, not even over a crash


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a request, and the store's revision right after it."""

    result: Any
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    remaining: int  # whole seconds; -1 if there is no such lease
    granted: int  # the TTL in seconds
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Load:
    """The numbers for this member's metrics: current ones, and counts since its start."""

    keys: int
    compact_revision: int
    watchers: int
    slow_watchers: int  # watchers that read history, because they are behind
    pending_events: int  # queued for watchers
    proposals: int
    proposals_failed: int
    reads_slow: int
    reads_failed: int
    leases_renewed: int
    fsyncs: Histogram
    commits: Histogram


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
