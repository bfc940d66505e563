"""Encode results as the API's JSON, and large results in slices.

Encoding a hundred thousand records takes a tenth of a second. In one step, that would delay heartbeats and
all writes. So records are encoded slice by slice, and other tasks run in between (see `Node.give_way`). The
read is still consistent, because all its records were taken in one step.

Invariant: no function here holds up the event loop for much longer than a millisecond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.machine.results import (
    ChangeEvent,
    ChangeKind,
    DeleteResult,
    OpResult,
    PutResult,
    RangeResult,
    Record,
    TxnResult,
)

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

Body = bytes | Sequence[bytes]
GiveWay = Callable[[], Awaitable[None]]

# A slice takes about a quarter of a millisecond, measured. The rest of the millisecond is for slower
# machines.
SLICE_RECORDS = 128
SLICE_BYTES = 128 * 1024


def header(node: Node, revision: int | None = None) -> wire.ResponseHeader:
    """Return the header of an answer. `revision` is the node's newest one by default."""
    now = node.header()
    return wire.ResponseHeader(
        cluster_id=int64(now.cluster_id),
        member_id=int64(now.member_id),
        revision=int64(now.revision if revision is None else revision),
        raft_term=int64(now.term),
    )


def key_value(record: Record) -> wire.KeyValue:
    return wire.KeyValue(
        key=record.key,
        create_revision=int64(record.create_revision),
        mod_revision=int64(record.mod_revision),
        version=int64(record.version),
        value=record.value,
        lease=int64(record.lease),
    )


def event(change: ChangeEvent, prev_kv: bool) -> wire.Event:
    return wire.Event(
        type="PUT" if change.kind is ChangeKind.PUT else "DELETE",
        kv=key_value(change.record),
        prev_kv=key_value(change.previous) if prev_kv and change.previous is not None else None,
    )


def put_response(head: wire.ResponseHeader, result: PutResult) -> wire.PutResponse:
    return wire.PutResponse(header=head, prev_kv=key_value(result.prev) if result.prev else None)


async def _yield_to_loop() -> None:
    await asyncio.sleep(0)


async def range_body(
    head: wire.ResponseHeader, result: RangeResult, give_way: GiveWay = _yield_to_loop
) -> Body:
    kvs = result.kvs
    if fits_in_a_slice(kvs):
        return wire.encode(_range_response(head, result, tuple(map(key_value, kvs))))
    frame = wire.encode(_range_response(head, result, ()))
    # As in etcd, the records come between the header and the other fields.
    after_header = len(wire.encode(wire.Response(header=head))) - 1
    return await _with_records(frame[:after_header], b"kvs", kvs, frame[after_header:], give_way)


async def delete_body(
    head: wire.ResponseHeader, result: DeleteResult, give_way: GiveWay = _yield_to_loop
) -> Body:
    prevs = result.prevs
    if fits_in_a_slice(prevs):
        return wire.encode(_delete_response(head, result, tuple(map(key_value, prevs))))
    frame = wire.encode(_delete_response(head, result, ()))
    return await _with_records(frame[:-1], b"prev_kvs", prevs, b"}", give_way)


async def txn_body(head: wire.ResponseHeader, result: TxnResult, give_way: GiveWay = _yield_to_loop) -> Body:
    frame = wire.encode(wire.TxnResponse(header=head, succeeded=result.succeeded))
    if not result.responses:
        return frame
    parts = [frame[:-1] + b',"responses":[']
    for number, response in enumerate(result.responses):
        field, body = await _op_body(response, give_way)
        parts.append(b'%b{"%b":' % (b"," if number else b"", field))
        parts.extend([body] if isinstance(body, bytes) else body)
        parts.append(b"}")
    parts.append(b"]}")
    return _joined_if_small(parts)


async def watch_body(
    response: wire.WatchResponse,
    events: Sequence[ChangeEvent],
    prev_kv: bool,
    give_way: GiveWay = _yield_to_loop,
) -> bytes:
    """Encode a watch message and its events as one piece, because clients expect it in one HTTP chunk."""
    frame = wire.encode(response)
    parts = [frame[:-1], b',"events":[']
    for number, some in enumerate(sliced(events, lambda change: event_weight(change, prev_kv))):
        if number:
            parts.append(b",")
            await give_way()
        parts.append(wire.encode_items([event(change, prev_kv) for change in some]))
    parts.append(b"]}")
    return b"".join(parts)


def record_weight(record: Record) -> int:
    return len(record.key) + len(record.value)


def event_weight(change: ChangeEvent, prev_kv: bool) -> int:
    weight = record_weight(change.record)
    if prev_kv and change.previous is not None:
        weight += record_weight(change.previous)
    return weight


def fits_in_a_slice(records: Sequence[Record]) -> bool:
    return len(records) <= SLICE_RECORDS and sum(map(record_weight, records)) <= SLICE_BYTES


def sliced[T](items: Sequence[T], size_of: Callable[[T], int]) -> Iterator[Sequence[T]]:
    """Split `items` into slices that each take well under a millisecond to encode."""
    start = size = 0
    for index, item in enumerate(items):
        size += size_of(item)
        if size > SLICE_BYTES or index - start + 1 >= SLICE_RECORDS:
            yield items[start : index + 1]
            start = index + 1
            size = 0
    if start < len(items):
        yield items[start:]


def _range_response(
    head: wire.ResponseHeader, result: RangeResult, kvs: tuple[wire.KeyValue, ...]
) -> wire.RangeResponse:
    return wire.RangeResponse(header=head, kvs=kvs, more=result.more, count=int64(result.count))


def _delete_response(
    head: wire.ResponseHeader, result: DeleteResult, prevs: tuple[wire.KeyValue, ...]
) -> wire.DeleteRangeResponse:
    return wire.DeleteRangeResponse(header=head, deleted=int64(result.deleted), prev_kvs=prevs)


async def _op_body(result: OpResult, give_way: GiveWay) -> tuple[bytes, Body]:
    """Encode the result of one operation in a txn. Returns the name of its JSON field, and the JSON."""
    # As in etcd, the result's header has only the revision, and the header of a nested txn is empty.
    match result:
        case PutResult():
            return b"response_put", wire.encode(put_response(_revision_only(result.revision), result))
        case RangeResult():
            return b"response_range", await range_body(_revision_only(result.revision), result, give_way)
        case DeleteResult():
            return b"response_delete_range", await delete_body(
                _revision_only(result.revision), result, give_way
            )
        case TxnResult():
            return b"response_txn", await txn_body(wire.NO_HEADER, result, give_way)
        case _:
            raise AssertionError(f"the node left {type(result).__name__} in an answer")


# The operations of a txn have at most two revisions.
@lru_cache(maxsize=2)
def _revision_only(revision: int) -> wire.ResponseHeader:
    return wire.ResponseHeader(revision=int64(revision))


async def _with_records(
    before: bytes, field: bytes, records: Sequence[Record], after: bytes, give_way: GiveWay
) -> list[bytes]:
    parts = []
    lead = b'%b,"%b":[' % (before, field)
    for some in sliced(records, record_weight):
        parts.append(lead + wire.encode_items([key_value(record) for record in some]))
        lead = b","
        await give_way()
    parts.append(b"]" + after)
    return parts


def _joined_if_small(parts: Sequence[bytes]) -> Body:
    if sum(map(len, parts)) <= SLICE_BYTES:
        return b"".join(parts)
    return parts
