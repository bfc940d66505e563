"""Read several ranges of the store at one revision, and divide lists into pages."""

import base64
import binascii
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeRequest, RequestOp
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import R, readable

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


def under(prefix: bytes) -> RangeRequest:
    return RangeRequest(key=prefix, range_end=prefix_end(prefix))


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
