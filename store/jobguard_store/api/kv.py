"""Handle range, put, delete, txn and compaction requests.

Requests are checked before they become log commands, so that no invalid request enters the log.

Invariant: checks run in etcd's order, because a request with two faults must get the same error as from etcd.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from jobguard.etcd import wire
from jobguard_store.api import responses
from jobguard_store.api.http_exchange import by_name_and_number, decode
from jobguard_store.api.responses import Body, header
from jobguard_store.errors import (
    DuplicateKey,
    InvalidSortOption,
    KeyNotFound,
    KeyNotProvided,
    LeaseProvided,
    RequestTooLarge,
    TooManyOps,
    ValueProvided,
)
from jobguard_store.machine.commands import (
    Command,
    Compact,
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRange,
    Op,
    Put,
    Range,
    SortOrder,
    SortTarget,
    Txn,
)
from jobguard_store.machine.txn import writes

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

TXN_OPS_MAX = 128
PROPOSAL_BYTES_MAX = 1536 * 1024
# A log entry adds about so many bytes to its command, both here and in etcd.
PROPOSAL_OVERHEAD_BYTES = 16

# --- calls ----------------------------------------------------------------------------------------


async def put(node: Node, body: bytes) -> Body:
    command = put_command(decode(body, wire.PutRequest))
    check_proposal(command, len(body))
    answer = await node.propose(command)
    return wire.encode(responses.put_response(header(node, answer.revision), answer.result))


async def range_(node: Node, body: bytes) -> Body:
    request = decode(body, wire.RangeRequest)
    answer = await node.range(range_command(request), serializable=request.serializable)
    return await responses.range_body(header(node, answer.revision), answer.result, node.give_way)


async def delete_range(node: Node, body: bytes) -> Body:
    command = delete_command(decode(body, wire.DeleteRangeRequest))
    check_proposal(command, len(body))
    answer = await node.propose(command)
    return await responses.delete_body(header(node, answer.revision), answer.result, node.give_way)


async def txn(node: Node, body: bytes) -> Body:
    request = decode(body, wire.TxnRequest)
    command = txn_command(request)
    if writes(command):
        check_proposal(command, len(body))
        answer = await node.propose(command)
    else:
        answer = await node.read_txn(command, serializable=only_serializable(request))
    return await responses.txn_body(header(node, answer.revision), answer.result, node.give_way)


async def compact(node: Node, body: bytes) -> Body:
    request = decode(body, wire.CompactionRequest)
    answer = await node.propose(Compact(int(request.revision)))
    if request.physical:
        await node.give_space_back()
    return wire.encode(wire.Response(header=header(node, answer.revision)))


# --- requests to commands -------------------------------------------------------------------------

_ORDER = by_name_and_number(SortOrder)
_TARGET = by_name_and_number(SortTarget)
_RESULT = by_name_and_number(CompareResult)
_COMPARED = by_name_and_number(CompareTarget)


def put_command(request: wire.PutRequest) -> Put:
    if not request.key:
        raise KeyNotProvided
    if request.ignore_value and request.value:
        raise ValueProvided
    if request.ignore_lease and request.lease:
        raise LeaseProvided
    return Put(
        request.key,
        request.value,
        int(request.lease),
        request.prev_kv,
        request.ignore_value,
        request.ignore_lease,
    )


def range_command(request: wire.RangeRequest) -> Range:
    if not request.key:
        raise KeyNotProvided
    if request.sort_order not in _ORDER or request.sort_target not in _TARGET:
        raise InvalidSortOption
    return Range(
        request.key,
        request.range_end,
        int(request.limit),
        int(request.revision),
        _ORDER[request.sort_order],
        _TARGET[request.sort_target],
        request.keys_only,
        request.count_only,
        int(request.min_mod_revision),
        int(request.max_mod_revision),
        int(request.min_create_revision),
        int(request.max_create_revision),
    )


def delete_command(request: wire.DeleteRangeRequest) -> DeleteRange:
    if not request.key:
        raise KeyNotProvided
    return DeleteRange(request.key, request.range_end, request.prev_kv)


def txn_command(request: wire.TxnRequest) -> Txn:
    command = _txn_command(request, TXN_OPS_MAX)
    written_keys(command.success)
    written_keys(command.failure)
    return command


def _txn_command(request: wire.TxnRequest, ops_left: int) -> Txn:
    """Convert a txn request to a command. Raises TooManyOps if it has more than `ops_left` operations."""
    ops = max(len(request.compare), len(request.success), len(request.failure))
    if ops > ops_left:
        raise TooManyOps
    # The operations of a txn also count for the limit of each txn nested in it.
    return Txn(
        tuple([_compare(compare) for compare in request.compare]),
        tuple([_op(op, ops_left - ops) for op in request.success]),
        tuple([_op(op, ops_left - ops) for op in request.failure]),
    )


def _op(request: wire.RequestOp, ops_left: int) -> Op:
    if request.request_range is not None:
        return range_command(request.request_range)
    if request.request_put is not None:
        return put_command(request.request_put)
    if request.request_delete_range is not None:
        return delete_command(request.request_delete_range)
    if request.request_txn is not None:
        return _txn_command(request.request_txn, ops_left)
    raise KeyNotFound


def _compare(request: wire.Compare) -> Compare:
    if not request.key:
        raise KeyNotProvided
    target = _COMPARED[request.target]
    number = 0
    match target:
        case CompareTarget.VERSION:
            number = request.version
        case CompareTarget.CREATE:
            number = request.create_revision
        case CompareTarget.MOD:
            number = request.mod_revision
        case CompareTarget.LEASE:
            number = request.lease
    value = request.value if target is CompareTarget.VALUE else b""
    return Compare(request.key, request.range_end, target, _RESULT[request.result], int(number), value)


# --- checks of a txn --------------------------------------------------------------------------------


class WrittenKeys:
    __slots__ = ("deletes", "puts")

    def __init__(self) -> None:
        self.puts: set[bytes] = set()
        # The deleted intervals are sorted and disjoint.
        self.deletes: list[tuple[bytes, bytes]] = []

    def put(self, key: bytes) -> None:
        if key in self.puts or self.deleted(key):
            raise DuplicateKey
        self.puts.add(key)

    def delete(self, intervals: Iterable[tuple[bytes, bytes]]) -> None:
        merged: list[tuple[bytes, bytes]] = []
        for start, end in sorted([*self.deletes, *intervals]):
            if merged and start <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
            else:
                merged.append((start, end))
        self.deletes = merged

    def deleted(self, key: bytes) -> bool:
        before = bisect_right(self.deletes, key, key=itemgetter(0))
        return before > 0 and key < self.deletes[before - 1][1]


def written_keys(ops: Sequence[Op]) -> WrittenKeys:
    """Collect the keys that `ops` write. Raises DuplicateKey if a key is put twice, or put and deleted."""
    # As in etcd, the deletions in `ops` are checked first, then the nested txns, then the puts. Also as in
    # etcd, two conflicts are not noticed, and the operations are then applied one after the other.
    written = WrittenKeys()
    # One conflict is a put in the range of a deletion that has no upper end. Such a deletion has a zero byte
    # as its range_end. This check takes the zero byte for the upper end, so the range seems empty.
    written.delete((op.key, op.range_end or op.key + b"\0") for op in ops if isinstance(op, DeleteRange))
    # The other conflict is a nested txn that puts a key which a later nested txn deletes.
    for op in ops:
        if isinstance(op, Txn):
            _add_nested(written, written_keys(op.success), written_keys(op.failure))
    for op in ops:
        if isinstance(op, Put):
            written.put(op.key)
    return written


def _add_nested(written: WrittenKeys, success: WrittenKeys, failure: WrittenKeys) -> None:
    for key in success.puts:
        written.put(key)
    # Both branches may put the same key, because only one of them runs.
    for key in failure.puts - success.puts:
        written.put(key)
    written.delete([*success.deletes, *failure.deletes])


def only_serializable(request: wire.TxnRequest) -> bool:
    """Whether this member may answer a txn from its own state, which may be stale.

    It may if all operations are reads with the option `serializable`. A txn that only compares needs the
    newest state, because a compare has no such option.
    """
    ops = [*request.success, *request.failure]
    reads = [op.request_range for op in ops if op.request_range is not None]
    return bool(reads) and len(reads) == len(ops) and all(read.serializable for read in reads)


def check_proposal(command: Command, body_bytes: int) -> None:
    """Raise RequestTooLarge if `command` is too large for the log."""
    # A body is in base64, so it is always larger than its command.
    if body_bytes <= PROPOSAL_BYTES_MAX:
        return
    if len(msgspec.msgpack.encode(command)) + PROPOSAL_OVERHEAD_BYTES > PROPOSAL_BYTES_MAX:
        raise RequestTooLarge
