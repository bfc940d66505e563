"""Turn a transaction into flat lists for the SQL function `transact`, and its result into etcd's answer.

The transactions have the numbers 1, 2, 3 and so on, in the order of the request. Transaction n has the
branches n (success) and -n (failure), and the outermost one is in branch 0.

Most operations name one key that no earlier operation writes, so the database handles them as sets: the gets
first, and then the writes. Every other operation is a step, which it carries out alone, in its place among
the writes.
"""

from enum import Enum, auto
from typing import Literal, NamedTuple

import msgspec

from jobguard.etcd import wire

KEY_BYTES_MAX = 2048
"""An entry of an index in PostgreSQL has at most 2,704 bytes."""
_AFTER_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)

# A request may give a compare's target and result by name or by number.
_FIELDS: dict[str | int, str] = {
    **dict.fromkeys(("VERSION", 0), "version"),
    **dict.fromkeys(("CREATE", 1), "create_revision"),
    **dict.fromkeys(("MOD", 2), "mod_revision"),
    **dict.fromkeys(("VALUE", 3), "value"),
    **dict.fromkeys(("LEASE", 4), "lease"),
}
_SIGNS: dict[str | int, tuple[str, ...]] = {
    **dict.fromkeys(("EQUAL", 0), ("0",)),
    **dict.fromkeys(("GREATER", 1), ("1",)),
    **dict.fromkeys(("LESS", 2), ("-1",)),
    **dict.fromkeys(("NOT_EQUAL", 3), ("-1", "1")),
}


class _Compare(msgspec.Struct, array_like=True, gc=False):
    txn: int
    low: bytes
    # This is the first key after the compared range.
    high: bytes
    field: str
    operand: int | bytes
    # The compare holds if the field minus the operand has one of these signs.
    signs: tuple[str, ...]
    holds_without_keys: bool


class _Write(msgspec.Struct, array_like=True, gc=False):
    branch: int
    key: bytes
    # A value of None deletes the key.
    value: bytes | None = None
    lease: int = 0


class _Step(msgspec.Struct, array_like=True, gc=False):
    branch: int
    writes_before: int
    kind: Literal["range", "delete_range"]
    request: wire.RangeRequest | wire.DeleteRangeRequest


class _Lists(msgspec.Struct, omit_defaults=True):
    # `parents` has each transaction's branch. A lease or a get is paired with the branch that needs it.
    parents: list[int]
    compares: list[_Compare] = []
    leases: list[tuple[int, int]] = []
    gets: list[tuple[int, bytes]] = []
    writes: list[_Write] = []
    steps: list[_Step] = []


class _Result(msgspec.Struct):
    """What `transact` returns, with the header of the whole answer.

    `began` is the revision before the transaction, and `taken` lists the branches that ran. `written` has the
    positions of the writes that changed a key. `got` has a KeyValue or null for each get that ran, and
    `answers` has an answer for each step that ran.
    """

    header: msgspec.Raw
    began: int
    taken: frozenset[int]
    written: frozenset[int]
    got: list[msgspec.Raw]
    answers: list[msgspec.Raw]


class _Op(Enum):
    GET = auto()
    RANGE = auto()
    DELETE_RANGE = auto()


class _Outline(NamedTuple):
    """A transaction's place in the lists. A number in a branch is the position of a write."""

    number: int
    success: list[_Outline | _Op | int]
    failure: list[_Outline | _Op | int]


_results = msgspec.json.Decoder(_Result)
_NO_KEY = msgspec.Raw(b"null")


class FlatTxn:
    """One valid transaction, on its way to the database and back."""

    def __init__(self, txn: wire.TxnRequest) -> None:
        self.txn = txn
        self.may_write = False
        # Whether two writes may name the same key.
        self.may_overlap = False
        self.put_bytes = 0
        self._lists = _Lists([])
        self._written: set[bytes] = set()
        self._has_deleted_range = False
        self._outline = self._add_txn(txn, 0)

    def request(self) -> bytes:
        return wire.encode(self._lists)

    def _add_txn(self, txn: wire.TxnRequest, parent: int) -> _Outline:
        self._lists.parents.append(parent)
        number = len(self._lists.parents)
        self._lists.compares += [_compare(number, compare) for compare in txn.compare]
        success = [self._add(op, number) for op in txn.success]
        return _Outline(number, success, [self._add(op, -number) for op in txn.failure])

    def _add(self, op: wire.RequestOp, branch: int) -> _Outline | _Op | int:
        lists = self._lists
        if op.request_txn is not None:
            return self._add_txn(op.request_txn, branch)
        if read := op.request_range:
            is_untouched = read.key not in self._written and not self._has_deleted_range
            if is_untouched and read == wire.RangeRequest(key=read.key):
                lists.gets.append((branch, read.key))
                return _Op.GET
            lists.steps.append(_Step(branch, len(lists.writes), "range", read))
            return _Op.RANGE
        self.may_write = True
        # A put needs no step, because in a valid request no earlier write of its key runs, too.
        if put := op.request_put:
            self.may_overlap |= put.key in self._written
            self.put_bytes += len(put.key) + len(put.value)
            if put.lease:
                lists.leases.append((branch, int(put.lease)))
            write = _Write(branch, put.key, put.value, int(put.lease))
        else:
            delete = op.request_delete_range
            assert delete is not None
            if delete.range_end or delete.key in self._written:
                self.may_overlap = self._has_deleted_range = True
                lists.steps.append(_Step(branch, len(lists.writes), "delete_range", delete))
                return _Op.DELETE_RANGE
            write = _Write(branch, delete.key)
        self._written.add(write.key)
        lists.writes.append(write)
        return len(lists.writes) - 1

    def answer(self, body: bytes) -> bytes:
        """Return the TxnResponse for what the database has answered."""
        result = _results.decode(body)
        return _Responder(result, self._lists.writes).to_txn(self._outline, bytes(result.header))


class _Responder:
    """Writes the responses to the operations that were taken. They must come in their order."""

    def __init__(self, result: _Result, writes: list[_Write]) -> None:
        self._result = result
        self._writes = writes
        self._got = iter(result.got)
        self._answers = iter(result.answers)
        self._revision = result.began

    def to_txn(self, txn: _Outline, header: bytes) -> bytes:
        succeeded = txn.number in self._result.taken
        responses = b",".join(map(self._to_op, txn.success if succeeded else txn.failure))
        verdict = b"true" if succeeded else b"false"
        return b'{"header":%s,"succeeded":%s,"responses":[%s]}' % (header, verdict, responses)

    def _to_op(self, op: _Outline | _Op | int) -> bytes:
        if isinstance(op, _Outline):
            return b'{"response_txn":%s}' % self.to_txn(op, b"{}")
        if isinstance(op, int):
            is_put = self._writes[op].value is not None
            has_written = op in self._result.written
            kind = b"put" if is_put else b"delete_range"
            fields = b',"deleted":1' if has_written and not is_put else b""
        elif op is _Op.GET:
            kind = b"range"
            has_written = False
            row = next(self._got)
            fields = b"" if row == _NO_KEY else b',"count":1,"kvs":[%s]' % row
        else:
            step = bytes(next(self._answers))
            kind = b"range" if op is _Op.RANGE else b"delete_range"
            fields = b"," + step[1:-1]
            has_written = op is _Op.DELETE_RANGE and msgspec.json.decode(step)["deleted"] > 0
        if has_written:
            self._revision = self._result.began + 1
        return b'{"response_%s":{"header":{"revision":%d}%s}}' % (kind, self._revision, fields)


def _compare(txn: int, compare: wire.Compare) -> _Compare:
    field = _FIELDS[compare.target]
    signs = _SIGNS[compare.result]
    high = _AFTER_ALL_KEYS if compare.range_end == b"\0" else compare.range_end or compare.key + b"\0"
    # A missing key has no value, but its numbers count as 0.
    if field == "value":
        return _Compare(txn, compare.key, high, field, compare.value, signs, False)
    operand = int(getattr(compare, field))
    holds_for_zero = ("-1" if operand > 0 else "1" if operand else "0") in signs
    return _Compare(txn, compare.key, high, field, operand, signs, holds_for_zero)
