"""Run puts, deletions and reads within one revision, alone or as a transaction.

A txn takes three steps. First all compares, also those of nested txns, are evaluated against the state before
the txn. That decides which branches run. Then all operations of these branches are checked. Then they run.

Invariant: everything that can be refused is refused before the first write, so a txn never stops half-way.
"""

from collections.abc import Iterator
from operator import attrgetter, eq, gt, lt, ne
from typing import assert_never

from jobguard_store.errors import Compacted, FutureRevision, KeyNotFound, LeaseNotFound
from jobguard_store.machine.commands import (
    Command,
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRange,
    GrantLease,
    Put,
    Range,
    Txn,
)
from jobguard_store.machine.keyspace import Keyspace, LeaseTable
from jobguard_store.machine.results import (
    ChangeEvent,
    DeleteResult,
    HistoricRange,
    OpResult,
    PutResult,
    RangeResult,
    Record,
    TxnResult,
    tombstone,
)

# --- writing ----------------------------------------------------------------------------------------


class KeyWriter:
    """Writes all changes that one command makes to keys. They get the same revision."""

    __slots__ = ("_before", "_events", "_keys", "_leases", "_untouched")

    def __init__(self, keys: Keyspace, leases: LeaseTable, before: int) -> None:
        self._keys = keys
        self._leases = leases
        # This is the store's revision before the command.
        self._before = before
        self._events: list[ChangeEvent] = []
        # A key may change twice in one revision: a nested txn may delete what another has put. Both events
        # show watchers the record before the revision.
        self._untouched: dict[bytes, Record | None] = {}

    @property
    def revision(self) -> int:
        """The store's revision during the command. It grows by one with the command's first write."""
        return self._before + 1 if self._events else self._before

    @property
    def events(self) -> tuple[ChangeEvent, ...]:
        return tuple(self._events)

    def put(self, op: Put) -> PutResult:
        """Store a record. The caller must have called `check_put`."""
        old = self._keys.get(op.key)
        revision = self._before + 1
        value = op.value
        lease = op.lease
        if old is None:
            record = Record(op.key, value, revision, revision, 1, lease)
        else:
            if op.ignore_value:
                value = old.value
            if op.ignore_lease:
                lease = old.lease
            record = Record(op.key, value, old.create_revision, revision, old.version + 1, lease)
        self._keys.put(record)
        self._leases.move(op.key, old.lease if old else 0, lease)
        self._changed(record, old)
        return PutResult(revision, old if op.prev_kv else None)

    def delete(self, op: DeleteRange) -> DeleteResult:
        gone = self._keys.remove(op.key, op.range_end)
        for old in gone:
            self._leases.move(old.key, old.lease, 0)
            self._changed(tombstone(old.key, self._before + 1), old)
        return DeleteResult(self.revision, len(gone), tuple(gone) if op.prev_kv else ())

    def _changed(self, record: Record, old: Record | None) -> None:
        self._events.append(ChangeEvent(record, self._untouched.setdefault(record.key, old)))


def check_put(op: Put, keys: Keyspace, leases: LeaseTable) -> None:
    """Raise KeyNotFound or LeaseNotFound if the put needs a key or a lease that does not exist."""
    if (op.ignore_value or op.ignore_lease) and keys.get(op.key) is None:
        raise KeyNotFound
    if op.lease and op.lease not in leases:
        raise LeaseNotFound


# --- the three steps of a txn -----------------------------------------------------------------------


class TxnPath:
    """The branch that a txn takes, and the paths of the txns nested in it."""

    __slots__ = ("nested", "ops", "succeeded")

    def __init__(self, txn: Txn, keys: Keyspace) -> None:
        self.succeeded = all(is_true(compare, keys) for compare in txn.compare)
        self.ops = txn.success if self.succeeded else txn.failure
        self.nested = [TxnPath(op, keys) for op in self.ops if isinstance(op, Txn)]

    def flat(self) -> Iterator[Put | DeleteRange | Range]:
        """Yield all operations that will run, in order, including those of nested txns."""
        nested = iter(self.nested)
        for op in self.ops:
            if isinstance(op, Txn):
                yield from next(nested).flat()
            else:
                yield op


_TARGET = {
    CompareTarget.VERSION: attrgetter("version"),
    CompareTarget.CREATE: attrgetter("create_revision"),
    CompareTarget.MOD: attrgetter("mod_revision"),
    CompareTarget.VALUE: attrgetter("value"),
    CompareTarget.LEASE: attrgetter("lease"),
}
_RELATION = {
    CompareResult.EQUAL: eq,
    CompareResult.GREATER: gt,
    CompareResult.LESS: lt,
    CompareResult.NOT_EQUAL: ne,
}


def is_true(compare: Compare, keys: Keyspace) -> bool:
    """Return whether every key of the interval satisfies the compare."""
    of_value = compare.target is CompareTarget.VALUE
    records = keys.records_in(compare.key, compare.range_end)
    if not records:
        # Without a key, a compare of values is false. Any other attribute, such as the version, counts as 0.
        return not of_value and bool(_RELATION[compare.result](0, compare.number))
    target = _TARGET[compare.target]
    relation = _RELATION[compare.result]
    operand: int | bytes = compare.value if of_value else compare.number
    if len(records) == 1:
        return bool(relation(target(records[0]), operand))
    return all(relation(target(record), operand) for record in records)


def check(path: TxnPath, keys: Keyspace, leases: LeaseTable, revision: int, compact_revision: int) -> None:
    """Raise KeyNotFound, LeaseNotFound, FutureRevision or Compacted if a txn cannot run."""
    # As in etcd, puts are checked before ranges.
    for op in path.flat():
        if isinstance(op, Put):
            check_put(op, keys, leases)
    for op in path.flat():
        if isinstance(op, Range) and op.revision:
            check_revision(op.revision, revision, compact_revision)


def check_revision(asked: int, revision: int, compact_revision: int) -> None:
    """Raise an error unless `asked` is between `compact_revision` and `revision`, both included."""
    if asked > revision:
        raise FutureRevision
    if asked < compact_revision:
        raise Compacted(compact_revision)


def run(path: TxnPath, writer: KeyWriter, keys: Keyspace) -> TxnResult:
    """Run the branches that a txn takes. The caller must have called `check`."""
    nested = iter(path.nested)
    responses: list[OpResult] = []
    for op in path.ops:
        match op:
            case Put():
                responses.append(writer.put(op))
            case Range():
                responses.append(read(op, keys, writer.revision))
            case DeleteRange():
                responses.append(writer.delete(op))
            case Txn():
                responses.append(run(next(nested), writer, keys))
            case never:
                assert_never(never)
    return TxnResult(path.succeeded, tuple(responses))


def read(request: Range, keys: Keyspace, revision: int) -> RangeResult | HistoricRange:
    """Answer a range that `check_revision` allows, or return a HistoricRange for an older revision."""
    if 0 < request.revision < revision:
        return HistoricRange(revision, request, request.revision)
    return keys.range(request, revision)


def may_grow(command: Command) -> bool:
    """Return whether the command may need more space on disk."""
    if isinstance(command, Txn):
        return any(may_grow(op) for op in (*command.success, *command.failure))
    return isinstance(command, Put | GrantLease)


def writes(txn: Txn) -> bool:
    """Return whether the txn has any writes. Otherwise, it is served without the log."""
    return any(
        writes(op) if isinstance(op, Txn) else not isinstance(op, Range)
        for op in (*txn.success, *txn.failure)
    )
