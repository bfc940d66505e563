"""Read the store: several ranges of keys at one revision, and records by their type.

A page may need the open runs and their claims. If it read them one after the other, a run could end in
between, and would look lost. So `Reader.read` asks for all ranges in one request.

Invariant: a record that cannot be read is left out, so it hides no other.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import batched
from typing import Any

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeRequest, RequestOp, int64
from jobguard.observe.paging import Page
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, readable
from jobguard.runs.transaction_parts import TOGETHER

KeyOrRange = bytes | RangeRequest
KeyValues = tuple[KeyValue, ...]


@dataclass(frozen=True, slots=True)
class ConsistentRead:
    """The keys that several ranges had at one revision, in the order of the request.

    `counts` says how many keys each range has, also those that the request has filtered out. It says nothing
    about a range that was asked for as `uncounted`.
    """

    ranges: tuple[KeyValues, ...]
    revision: int
    counts: tuple[int, ...] = ()
    cluster: int = 0


class Reader:
    """Reads the namespace of a client. With `stale`, a single node answers, which needs no leader."""

    def __init__(self, client: Client, stale: bool = False, keys: Keys | None = None) -> None:
        self.client = client
        self.stale = stale
        self.keys = keys or Keys(client.namespace)

    def part(self, *names: str, **options: Any) -> RangeRequest:
        """Ask for all keys of a part of the namespace, such as "workers"."""
        return under(self.keys.prefix(*names), **options)

    def read(self, *wanted: KeyOrRange) -> ConsistentRead:
        """Read keys and ranges in one transaction."""
        asked = (
            RangeRequest(key=key_or_range) if isinstance(key_or_range, bytes) else key_or_range
            for key_or_range in wanted
        )
        ops = tuple(RequestOp(request_range=replace(request, serializable=self.stale)) for request in asked)
        answer = self.client.txn((), ops)
        responses = [op.response_range for op in answer.responses]
        return ConsistentRead(
            ranges=tuple(response.kvs if response else () for response in responses),
            revision=int(answer.revision),
            counts=tuple(int(response.count) if response else 0 for response in responses),
            cluster=int(answer.cluster_id),
        )

    def read_parts(self, *parts: str) -> ConsistentRead:
        """Read whole parts of the namespace in one transaction."""
        return self.read(*map(self.part, parts))

    def read_one(self, wanted: KeyOrRange) -> KeyValues:
        return self.read(wanted).ranges[0]

    def read_each(self, wanted: Iterable[KeyOrRange]) -> Iterator[KeyValues]:
        """Read any number of keys and ranges. The answers may come from several revisions."""
        every = list(wanted)
        for part in batched(every, TOGETHER, strict=False):
            yield from self.read(*part).ranges

    def count_each(self, keys: Iterable[bytes]) -> Iterator[int]:
        """Yield 1 for each key that exists, and 0 for each other. This is cheaper than reading them."""
        every = [RangeRequest(key=key, count_only=True) for key in keys]
        for part in batched(every, TOGETHER, strict=False):
            yield from self.read(*part).counts

    def records[R: Record](self, part: str, kind: type[R]) -> list[R]:
        """Read the records of a part of the namespace."""
        return list(readable(self.read_one(self.part(part)), kind))

    def page[T](self, items: list[T], revision: int, next_cursor: str | None = None) -> Page[T]:
        """Return a page of what this reader has read, which says so if it may be stale."""
        return Page(items=items, next_cursor=next_cursor, revision=revision, stale=self.stale)


def confirm(client: Client) -> None:
    """Read something, which raises Unavailable if the store has no leader."""
    client.get(client.key("nothing"))


def readable_by_name[R: Record](keys: Keys, kvs: Iterable[KeyValue], kind: type[R]) -> dict[str, R]:
    """Return the readable records of keys such as schedules/<name>."""
    return {keys.parts(kv.key)[1]: record for kv in kvs for record in readable([kv], kind)}


# --- ranges to ask for ----------------------------------------------------------------------------


def under(prefix: bytes, **options: Any) -> RangeRequest:
    return RangeRequest(key=prefix, range_end=prefix_end(prefix), **options)


def last_written(prefix: bytes, limit: int, **options: Any) -> RangeRequest:
    """Ask for the keys under a prefix that were written last, the newest first."""
    return under(
        prefix, limit=int64(limit), sort_target="MOD", sort_order="DESCEND", uncounted=True, **options
    )


def last_keys(prefix: bytes, limit: int, *, start: bytes = b"", end: bytes = b"") -> RangeRequest:
    """Ask for the highest keys under a prefix, the highest first. `start` and `end` narrow the range."""
    return RangeRequest(
        key=start or prefix,
        range_end=end or prefix_end(prefix),
        limit=int64(limit),
        sort_order="DESCEND",
        uncounted=True,
    )
