"""Notice that a store has gone back to an earlier state, as when its volume returns to a snapshot.

The cluster's id stays the same, but its revision falls. This process has seen revision 1600, then sends a
linearizable request, and the reply has revision 32. A healthy store never answers like that.

The order matters. While one thread waits for its reply, another may see a newer revision. So a reply is
compared only with what was seen before its request was sent.

Invariant: nothing here takes a lock, because signal handlers and forked children use it too. A race between
threads can only lower `newest` to another revision that was seen.
"""

import logging
from dataclasses import dataclass
from typing import NamedTuple

from jobguard.etcd import isolation, wire
from jobguard.system.threads import write_log

log = logging.getLogger("jobguard.client")


@dataclass(frozen=True, slots=True, eq=False)
class Rollback:
    """One loss of writes: the cluster had reached the revision `seen`, and was `found` at a lower one."""

    cluster_id: int
    seen: int
    found: int


@dataclass(slots=True)
class _Timeline:
    """A time in which one cluster's revisions only grow."""

    cluster_id: int = 0
    newest: int = 0


class Mark(NamedTuple):
    """What this process had seen before it sent a request."""

    timeline: _Timeline
    revision: int


class Revisions:
    """The newest revision that this process has seen of one store, and the last `rollback` of that store."""

    def __init__(self) -> None:
        self.rollback: Rollback | None = None
        self._timeline = _Timeline()

    def mark(self) -> Mark:
        timeline = self._timeline
        return Mark(timeline, timeline.newest)

    def note(self, reply: wire.Response, before: Mark, *, is_linearizable: bool) -> None:
        """Note the revision of a reply, whose request was sent after the mark `before`."""
        timeline = before.timeline
        revision = reply.revision
        if not revision or reply.cluster_id == isolation.CLUSTER_ID:
            return
        # A late reply from before a rollback must not raise the revision again.
        if timeline is not self._timeline:
            return
        if reply.cluster_id != timeline.cluster_id:
            self._timeline = _Timeline(reply.cluster_id, revision)
        elif is_linearizable and revision < before.revision:
            self._timeline = _Timeline(reply.cluster_id, revision)
            self.rollback = Rollback(reply.cluster_id, before.revision, revision)
            text = "the store has lost writes: cluster %x went back from revision %d to %d"
            write_log(log.error, text, reply.cluster_id, before.revision, revision)
        elif revision > timeline.newest:
            timeline.newest = revision


def is_linearizable(request: wire.Message) -> bool:
    """Whether the reply certainly has a revision that includes all writes acknowledged before the request."""
    match request:
        case wire.RangeRequest():
            return not request.serializable
        case wire.TxnRequest():
            # etcd answers without a quorum if all operations are serializable reads, also if there are none.
            operations = (*request.success, *request.failure)
            return any(not (op.request_range and op.request_range.serializable) for op in operations)
    return isinstance(request, wire.PutRequest | wire.DeleteRangeRequest)
