"""Read one record of each job again and again, at the cost of what has changed since the last time.

Each reading asks only for the records that are newer than the last one, and how many records there are. If
there are fewer than are known, some were deleted, and all are read again, page by page.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest, int64
from jobguard.observe.consistent_reads import ConsistentRead, read, under
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, decode

R = TypeVar("R", bound=Record)

PAGE = 1000
"""How many records one answer has at most. More of them could take longer than the client waits."""


class RecordsByJob(Generic[R]):
    """The records under one prefix, such as schedules/<job>, as of the last reading."""

    def __init__(self, keys: Keys, prefix: str, kind: type[R]) -> None:
        self._keys, self._all, self._kind = keys, under(keys.prefix(prefix)), kind
        self.forget()

    def forget(self) -> None:
        self.records: dict[str, R] = {}  # without those that newer code has written
        self.revisions: dict[str, int] = {}
        self._known = (0, 0)  # the cluster, and the revision up to which all changes are known
        self._rest: RangeRequest | None = self._all  # what was never read

    def asked(self) -> RangeRequest:
        if self._rest is not None:
            return msgspec.structs.replace(self._rest, limit=int64(PAGE))
        return msgspec.structs.replace(self._all, min_mod_revision=int64(self._known[1] + 1))

    def learn(self, kvs: Sequence[KeyValue], count: int, cluster: int, revision: int) -> bool:
        """Add what a reading has brought. Return whether this is now all that there is at that revision."""
        known_cluster, known_revision = self._known
        # A single node may be behind the one that answered before.
        if known_revision and (cluster != known_cluster or revision < known_revision):
            self.forget()
            return False
        for kv in kvs:
            self._add(kv)
        if self._rest is not None:
            # What changes while the rest is read is newer than the first page.
            self._known = (cluster, known_revision or revision)
            more = count > len(kvs)
            self._rest = msgspec.structs.replace(self._rest, key=kvs[-1].key + b"\0") if more else None
            return not more and self._known[1] == revision
        if len(self.revisions) != count:
            self.forget()
            return False
        self._known = (cluster, revision)
        return True

    def _add(self, kv: KeyValue) -> None:
        job = self._keys.parts(kv.key)[1]
        self.revisions[job] = int(kv.mod_revision)
        self.records.pop(job, None)
        with suppress(msgspec.DecodeError):
            self.records[job] = decode(kv.value, self._kind)


def read_again(
    client: Client, known: Sequence[RecordsByJob[Any]], asked: Sequence[RangeRequest], *, stale: bool = False
) -> ConsistentRead:
    """Bring `known` up to date, and read some ranges at the same revision."""
    while True:
        found = read(client, [*(each.asked() for each in known), *asked], stale=stale)
        answers = zip(known, found.ranges, found.counts, strict=False)
        if all(each.learn(kvs, count, found.cluster, found.revision) for each, kvs, count in answers):
            return ConsistentRead(found.ranges[len(known) :], found.revision, cluster=found.cluster)
