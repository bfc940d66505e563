"""Read several ranges of the store at one revision, and divide lists into pages."""

import base64
import binascii
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import msgspec

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeRequest, RequestOp, int64
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import R, readable
from jobguard.runs.transaction_parts import TOGETHER

T = TypeVar("T")


class NotFound(JobguardError):
    """The store has nothing with this id or name, or not any more."""


class BadCursor(JobguardError):
    def __init__(self) -> None:
        super().__init__("this cursor was not issued by this server")


class Page(msgspec.Struct, Generic[T], frozen=True, kw_only=True):
    """One page of a list.

    `next_cursor` asks for the next page, and is null on the last one. `stale` says that no leader has
    confirmed the answer.
    """

    items: list[T]
    next_cursor: str | None = None
    revision: int
    stale: bool = False


@dataclass(frozen=True, slots=True)
class ConsistentRead:
    """The keys that several ranges had at one revision, in the order of the request.

    `counts` says how many keys each range has, also those that the request has filtered out.
    """

    ranges: tuple[tuple[KeyValue, ...], ...]
    revision: int
    counts: tuple[int, ...] = ()
    cluster: int = 0


def read(client: Client, asked: Sequence[RangeRequest], *, stale: bool = False) -> ConsistentRead:
    """Read several ranges in one transaction. With `stale`, a single node answers, which needs no leader."""
    ops = tuple(RequestOp(request_range=msgspec.structs.replace(each, serializable=stale)) for each in asked)
    answer = client.txn((), ops)
    found = [op.response_range for op in answer.responses]
    return ConsistentRead(
        ranges=tuple(each.kvs if each else () for each in found),
        revision=int(answer.revision),
        counts=tuple(int(each.count) if each else 0 for each in found),
        cluster=int(answer.cluster_id),
    )


def read_parts(client: Client, *parts: str, stale: bool = False) -> ConsistentRead:
    """Read all keys of some parts of the namespace, such as "workers"."""
    return read(client, [under(Keys(client.namespace).prefix(part)) for part in parts], stale=stale)


def read_records(client: Client, part: str, kind: type[R], *, stale: bool = False) -> list[R]:
    return list(readable(read_parts(client, part, stale=stale).ranges[0], kind))


def read_each(
    client: Client, asked: Sequence[RangeRequest], *, stale: bool = False
) -> Iterator[tuple[KeyValue, ...]]:
    """Yield the keys of any number of ranges. They may come from several revisions."""
    for position in range(0, len(asked), TOGETHER):
        yield from read(client, asked[position : position + TOGETHER], stale=stale).ranges


def confirm(client: Client) -> None:
    """Read something, which raises Unavailable if the store has no leader."""
    client.get(client.key("nothing"))


def under(prefix: bytes, **options: Any) -> RangeRequest:
    return RangeRequest(key=prefix, range_end=prefix_end(prefix), **options)


def last_written(prefix: bytes, limit: int, **options: Any) -> RangeRequest:
    """Ask for the keys under a prefix that were written last, the newest first."""
    return under(prefix, limit=int64(limit), sort_target="MOD", sort_order="DESCEND", **options)


def last_keys(prefix: bytes, limit: int, *, start: bytes = b"", end: bytes = b"") -> RangeRequest:
    """Ask for the highest keys under a prefix, the highest first. `start` and `end` narrow the range."""
    return RangeRequest(
        key=start or prefix, range_end=end or prefix_end(prefix), limit=int64(limit), sort_order="DESCEND"
    )


def readable_by_name(keys: Keys, kvs: Iterable[KeyValue], kind: type[R]) -> dict[str, R]:
    """Return the readable records of keys such as schedules/<name>."""
    return {keys.parts(kv.key)[1]: each for kv in kvs for each in readable([kv], kind)}


def to_json(value: object) -> bytes:
    return msgspec.json.encode(value)


def opaque(text: str) -> str:
    """Encode a text, which may have any character, as an id or cursor for URLs."""
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def transparent(text: str) -> str:
    """Decode a text that `opaque` has encoded. Raises ValueError for any other text."""
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True).decode()
    except (binascii.Error, UnicodeDecodeError) as error:
        raise ValueError(str(error)) from None


def cursor_text(cursor: str) -> str:
    try:
        return transparent(cursor)
    except ValueError:
        raise BadCursor from None


def run_id(occurrence: Occurrence) -> str:
    return opaque(f"{occurrence.stamp} {occurrence.job}")


def cut(items: Sequence[T], ids: Sequence[str], limit: int, cursor: str | None) -> tuple[list[T], str | None]:
    """Return the page of at most `limit` items that follows `cursor`, and the cursor of the next page.

    `ids` are the ids of all `items`, in rising order.
    """
    after = cursor_text(cursor or "")
    rest = [(each, item) for each, item in zip(ids, items, strict=True) if each > after]
    more = len(rest) > limit
    return [item for _, item in rest[:limit]], opaque(rest[limit - 1][0]) if more else None
