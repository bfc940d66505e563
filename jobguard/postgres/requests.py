"""Check a request before it goes to the database, and say whether it writes.

The limits and the texts are etcd's, so that a program that works on this store also works on the others.
"""

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from jobguard.errors import NO_NODES, ServerError
from jobguard.etcd import wire
from jobguard.postgres.flat_txn import KEY_BYTES_MAX, FlatTxn

_OPS_MAX = 128
_REQUEST_BYTES_MAX = 3 * 512 * 1024
_NO_KEY = "etcdserver: key is not provided"
_key_of = attrgetter("key")

_WRITES = {
    "/v3/kv/range": False,
    "/v3/kv/deleterange": True,
    "/v3/kv/compaction": True,
    "/v3/lease/grant": True,
    "/v3/lease/revoke": True,
    "/v3/lease/keepalive": True,
    "/v3/lease/timetolive": False,
    "/v3/watch": False,
    "/v3/cluster/member/list": False,
    # A status request waits like a write, so it is not answered while the writers are stuck.
    "/v3/maintenance/status": True,
}


class SqlRequest(NamedTuple):
    """The arguments of the SQL function `answer`.

    If `body` holds the flat lists of a transaction, `txn` builds the answer from the result.
    """

    kind: str
    body: bytes
    writes: bool
    txn: FlatTxn | None = None


def checked(path: str, body: bytes) -> SqlRequest:
    """Return the request for a path of etcd's API. Raises ServerError if it is invalid or not supported."""
    kind = path.rpartition("/")[2]
    match path:
        case "/v3/kv/txn":
            txn = wire.decode(body, wire.TxnRequest)
            _check_txn(txn, _OPS_MAX)
            flat = FlatTxn(txn)
            if flat.may_overlap:
                _check_overlaps(txn.success)
                _check_overlaps(txn.failure)
            return SqlRequest(kind, _body_of(flat), flat.may_write, flat)
        # A put is sent as a transaction. Its answer is only a header, so it needs no conversion.
        case "/v3/kv/put":
            put = wire.RequestOp(request_put=wire.decode(body, wire.PutRequest))
            _check_op(put)
            return SqlRequest(kind, _body_of(FlatTxn(wire.TxnRequest(success=(put,)))), True)
        case "/v3/kv/range":
            _check_op(wire.RequestOp(request_range=wire.decode(body, wire.RangeRequest)))
        case "/v3/kv/deleterange":
            _check_op(wire.RequestOp(request_delete_range=wire.decode(body, wire.DeleteRangeRequest)))
    if path not in _WRITES:
        raise ServerError(12, NO_NODES)
    return SqlRequest(kind, body, _WRITES[path])


def _require(condition: object, otherwise: str) -> None:
    if not condition:
        raise ServerError(3, otherwise)


def _check_txn(txn: wire.TxnRequest, ops_max: int) -> None:
    longest = max(len(txn.compare), len(txn.success), len(txn.failure))
    _require(longest <= ops_max, "etcdserver: too many operations in txn request")
    _require(all(map(_key_of, txn.compare)), _NO_KEY)
    for op in (*txn.success, *txn.failure):
        if op.request_txn is None:
            _check_op(op)
        else:
            _check_txn(op.request_txn, ops_max - longest)


def _check_op(op: wire.RequestOp) -> None:
    put = op.request_put
    delete = op.request_delete_range
    request = op.request_range or put or delete
    if request is None:
        raise ServerError(3, "etcdserver: key not found")
    if not request.key:
        raise ServerError(3, _NO_KEY)
    if put and len(put.key) > KEY_BYTES_MAX:
        raise ServerError(3, f"a key in PostgreSQL has at most {KEY_BYTES_MAX} bytes")
    if (put and (put.prev_kv or put.ignore_value or put.ignore_lease)) or (delete and delete.prev_kv):
        raise ServerError(3, "prev_kv, ignore_value and ignore_lease are not supported in PostgreSQL")


def _body_of(txn: FlatTxn) -> bytes:
    _require(txn.put_bytes < _REQUEST_BYTES_MAX, "etcdserver: request is too large")
    return txn.request()


def _check_overlaps(branch: Sequence[wire.RequestOp]) -> None:
    """Refuse a branch in which one operation puts a key that another one puts or deletes."""
    written: set[bytes] = set()
    deleted: list[wire.DeleteRangeRequest] = []
    # In etcd's order: deletes, inner transactions, puts. So an inner one may delete an earlier one's put.
    for op in sorted(branch, key=lambda op: (op.request_put is not None, op.request_txn is not None)):
        # Only one branch of an inner transaction runs, so its two branches may overlap each other.
        if op.request_txn is not None:
            _check_overlaps(op.request_txn.success)
            _check_overlaps(op.request_txn.failure)
        for key in {leaf.request_put.key for leaf in _leaves([op]) if leaf.request_put}:
            is_deleted = any(
                deletion.key <= key < (deletion.range_end or deletion.key + b"\0") for deletion in deleted
            )
            _require(key not in written and not is_deleted, "etcdserver: duplicate key given in txn request")
            written.add(key)
        deleted += [leaf.request_delete_range for leaf in _leaves([op]) if leaf.request_delete_range]


def _leaves(ops: Iterable[wire.RequestOp]) -> Iterator[wire.RequestOp]:
    for op in ops:
        if op.request_txn is None:
            yield op
        else:
            yield from _leaves((*op.request_txn.success, *op.request_txn.failure))
