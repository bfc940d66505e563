"""Bugs to plant in the code between Raft and the client. A simulation of Raft alone cannot have them.

Each is planted in every member as long as its context lasts. Its docstring describes the bug.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

from jobguard_store.cluster import joining
from jobguard_store.cluster.members import About, Members, about
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Compact, ExpireLease
from jobguard_store.machine.results import Applied, ChangeEvent
from jobguard_store.node.applier import Applier
from jobguard_store.node.journal import Journal, Writer
from jobguard_store.node.replica import Replica
from jobguard_store.raft.messages import Message, Ready
from jobguard_store.serving.leases import Lessor
from jobguard_store.serving.linearizable_reads import Reads
from jobguard_store.serving.pending_commands import Proposals
from jobguard_store.serving.watches import Watchers
from jobguard_store.storage.write_batch import Batch


# covers("R2")
def promises_before_the_disk() -> Any:
    """Votes and acknowledgements are sent before what they promise is on the disk."""
    persist = Journal.persist

    def early(self: Journal, ready: Ready) -> tuple[Message, ...]:
        persist(self, replace(ready, messages_after_persist=()))
        return ready.messages_after_persist

    return mock.patch.object(Journal, "persist", early)


# covers("R25")
def writes_on_behind_a_gap() -> Any:
    """A node that stops writes later batches after one that it gave up because the disk was full."""
    write = Writer._write

    def forgetful(self: Writer, batch: Batch) -> bool:
        written = write(self, batch)
        self._gave_up = False
        return written

    return mock.patch.object(Writer, "_write", forgetful)


# covers("R1")
@contextmanager
def lets_a_wiped_disk_vote() -> Iterator[None]:
    """A member that has lost its data, and so its votes, is let in again under its old id."""
    with (
        mock.patch.object(joining, "about", lambda member: About("founder", about(member).peer_urls)),
        mock.patch.object(Members, "refusal", return_value=None),
    ):
        yield


# covers("R12")
def hands_on_twice() -> Any:
    """Commands that were sent to one leader are sent to the next as well."""

    def again(self: Proposals) -> None:
        for proposal in self._waiting.values():
            if proposal.term and proposal not in self._queued:
                proposal.term = 0
                self._queued.append(proposal)

    return mock.patch.object(Proposals, "requeue_rejected", again)


# covers("S11")
def reads_before_it_has_applied() -> Any:
    """A read does not wait until its member has applied what the leader has committed."""
    applied = Reads.applied
    return mock.patch.object(Reads, "applied", lambda self, _: applied(self, 1 << 60))


# covers("S3", "S5")
def shows_half_a_transaction() -> Any:
    """A watcher gets the events of one transaction one after another."""
    publish = Watchers.publish

    def torn(self: Watchers, revision: int, events: Sequence[ChangeEvent]) -> None:
        for event in events:
            publish(self, revision, (event,))

    return mock.patch.object(Watchers, "publish", torn)


# covers("S2")
def gives_a_revision_back() -> Any:
    """A compaction lowers the revision at all members, so that the next write gets the same one again."""
    compact = Machine._compact

    def further(self: Machine, command: Compact) -> Applied:
        applied = compact(self, command)
        self.revision -= 1
        return applied

    return mock.patch.object(Machine, "_compact", further)


# -- Leases


# covers("S9")
def goes_on_counting_a_lease() -> Any:
    """A new leader does not give every lease its full TTL again."""
    start = Lessor.start
    return mock.patch.object(
        Lessor, "start", lambda self, term, leases, now: start(self, term, leases, now - 1.5)
    )


# covers("R23", "S9")
@contextmanager
def forwards_the_expiry_of_an_old_leader() -> Iterator[None]:
    """A former leader wakes up and finds a lease expired, and the new leader, which renewed it, ends it."""
    expire = Machine._expire
    with (
        _expiry_is_anyones_command(lambda self: self.raft.leads_in(self._requests.lessor.term)),
        mock.patch.object(Machine, "_expire", lambda self, command, _: expire(self, command, command.term)),
    ):
        yield


# covers("S9")
@contextmanager
def lets_a_follower_expire_leases() -> Iterator[None]:
    """A follower counts lease time as the leader does, but does not hear of renewals."""

    def begin(self: Applier, term: int) -> None:
        ids = self._machine.leases.ids()
        ttls = [(lease_id, self._machine.leases.ttl(lease_id) or 0) for lease_id in ids]
        self._lessor.start(term, ttls, self._loop.time())

    with (
        _expiry_is_anyones_command(lambda self: self._requests.lessor.term == self.raft.term),
        mock.patch.object(Applier, "_begin_leases", begin),
    ):
        yield


def _expiry_is_anyones_command(counts: Callable[[Replica], bool]) -> Any:
    """Have expiries sent to the leader, like the commands of clients."""
    tick = Replica._tick

    def early(self: Replica) -> None:
        now, lessor = self._loop.time(), self._requests.lessor
        if counts(self):
            for lease_id in lessor.expired(now):
                future = self._requests.proposals.submit(ExpireLease(lease_id, lessor.term), now)
                future.add_done_callback(_forget)
        tick(self)

    return mock.patch.object(Replica, "_tick", early)


def _forget(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()
