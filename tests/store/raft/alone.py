"""Drive a single Raft node directly: the test plays the other nodes of the cluster."""

import random
from collections.abc import Sequence
from typing import Any

from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.core import Raft, Role
from jobguard_store.raft.log import RaftLog
from jobguard_store.raft.messages import (
    NOTHING,
    AppendEntries,
    AppendReply,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Message,
    PreVote,
    Ready,
    Vote,
    VoteRequest,
)


def log_of(*terms: int) -> tuple[Entry, ...]:
    """Return a log whose entries have these terms."""
    return tuple(Entry(i, term, EntryKind.NORMAL, f"{term}/{i}".encode()) for i, term in enumerate(terms, 1))


def node(
    *, voters: int = 3, terms: Sequence[int] = (), term: int = 0, vote: int | None = None, **more: Any
) -> Raft:
    """Return node 1, started from a disk with this content."""
    return Raft(
        node_id=1,
        hard_state=HardState(max([term, *terms]), vote),
        log=RaftLog(NOTHING, log_of(*terms), Configuration.of(range(1, voters + 1))),
        applied_index=more.pop("applied", 0),
        random=random.Random(more.pop("seed", 1)),
        **more,
    )


def carry_out(raft: Raft) -> list[Message]:
    """Carry out everything the node asks for, on a fast disk, and return the messages it sent."""
    sent: list[Message] = []
    while raft.has_ready():
        ready = raft.ready()
        finish(raft, ready)
        sent += ready.messages + ready.messages_after_persist
    return sent


def finish(raft: Raft, ready: Ready) -> None:
    """Report that everything in `ready` is durable and applied."""
    if ready.hard_state:
        raft.hard_state_persisted(ready.hard_state)
    if ready.entries:
        raft.persisted(ready.entries[-1].id)
    if ready.committed:
        raft.applied(ready.committed[-1].index)


def tell(raft: Raft, *messages: Message) -> list[Message]:
    """Pass these messages to the node, one after the other, and return what it sent."""
    sent: list[Message] = []
    for message in messages:
        raft.step(message)
        sent += carry_out(raft)
    return sent


def of[M](kind: type[M], sent: Sequence[Message]) -> list[M]:
    return [message for message in sent if isinstance(message, kind)]


def candidate(**how: Any) -> Raft:
    """Return a node that has won its pre-vote and stands for election."""
    raft = node(**how)
    while raft.role is not Role.PRE_CANDIDATE:
        raft.tick()
    carry_out(raft)
    term = raft.term + 1
    for peer in raft._electorate.others:
        raft.step(PreVote(sender=peer, to=1, term=term, granted=True))
    assert (raft.role, raft.term) == (Role.CANDIDATE, term)
    return raft


def leader(**how: Any) -> Raft:
    """Return a node that won its election. Only its own disk holds its no-op."""
    raft = candidate(**how)
    carry_out(raft)
    for peer in raft._electorate.others:
        raft.step(Vote(sender=peer, to=1, term=raft.term, granted=True))
    assert raft.role is Role.LEADER
    carry_out(raft)
    return raft


def settled_leader(**how: Any) -> Raft:
    """Return a leader whose no-op all nodes hold."""
    raft = leader(**how)
    for peer in raft._electorate.others:
        tell(raft, reply(raft, peer))
    assert raft.commit_index == raft.last_index
    return raft


def reply(raft: Raft, peer: int, match: int | None = None) -> AppendReply:
    return AppendReply(sender=peer, to=1, term=raft.term, match=raft.last_index if match is None else match)


def append(
    previous: EntryId, entries: Sequence[Entry] = (), *, term: int, sender: int = 2, commit: int = 0
) -> AppendEntries:
    return AppendEntries(
        sender=sender, to=1, term=term, previous=previous, entries=tuple(entries), commit=commit
    )


def vote_request(sender: int = 2, *, term: int, last: EntryId) -> VoteRequest:
    return VoteRequest(sender=sender, to=1, term=term, last=last)


def terms_of(raft: Raft) -> list[int]:
    return [entry.term for entry in raft.log.slice(1, raft.last_index)]
