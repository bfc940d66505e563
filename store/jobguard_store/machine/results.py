"""The values that the state machine returns: records, changes, results, and the rows to write.

They are structs that the garbage collector ignores. A node holds a record per key, and a collector that walks
a million of them stops the event loop for tenths of a second. None of these values can be part of a cycle, so
they do not need the collector.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from jobguard_store.errors import StoreError
from jobguard_store.machine.commands import AlarmKind, AuthChange, Range


class _Value(msgspec.Struct, frozen=True, gc=False):
    pass


# --- state ----------------------------------------------------------------------------------------


class Record(_Value, frozen=True):
    """One version of one key. Versions count from 1.

    Version 0 marks a deletion. Such a record has only the key, and the deletion's revision as mod_revision.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


def tombstone(key: bytes, revision: int) -> Record:
    return Record(key, b"", 0, revision, 0, 0)


class ChangeKind(IntEnum):
    PUT = 0
    DELETE = 1


class ChangeEvent(_Value, frozen=True):
    """One change as a watcher sees it. `previous` is the record before this revision, or None."""

    record: Record
    previous: Record | None

    @property
    def kind(self) -> ChangeKind:
        return ChangeKind.PUT if self.record.version else ChangeKind.DELETE

    @property
    def revision(self) -> int:
        return self.record.mod_revision


class Alarm(NamedTuple):
    member: int
    kind: AlarmKind


# --- answers --------------------------------------------------------------------------------------
# `revision` goes into the answer's header. Within a txn it is the revision that the operation saw: the one
# before the txn, or the txn's own after its first write.


class PutResult(_Value, frozen=True):
    revision: int
    # This is the old record, if there was one and the client asked for it.
    prev: Record | None = None


class DeleteResult(_Value, frozen=True):
    revision: int
    deleted: int
    # These are the old records in key order, if the client asked for them.
    prevs: tuple[Record, ...] = ()


class RangeResult(_Value, frozen=True):
    revision: int
    kvs: Sequence[Record]
    # `count` is taken before filters and limit. `more` says that the limit has left out some keys.
    count: int
    more: bool = False


class HistoricRange(_Value, frozen=True):
    """A read at the older revision `at`, which the node must answer from its file."""

    revision: int
    request: Range
    at: int


class TxnResult(_Value, frozen=True):
    succeeded: bool
    # There is one response for each operation of the branch that ran.
    responses: tuple[OpResult, ...]


OpResult = PutResult | DeleteResult | RangeResult | HistoricRange | TxnResult


class GrantResult(_Value, frozen=True):
    id: int
    ttl: int


class RevokeResult(_Value, frozen=True):
    """A client revoked the lease."""


class ExpireResult(_Value, frozen=True):
    # This is False if the lease stays, because a newer leader may have renewed it.
    expired: bool = True


class CompactResult(_Value, frozen=True):
    """All states before the requested revision may be deleted."""


class AlarmResult(_Value, frozen=True):
    # This is None if there was no alarm to lower.
    alarm: Alarm | None


class AuthResult(_Value, frozen=True):
    """The change to users, roles or authentication was made."""


class Authenticated(_Value, frozen=True):
    """A new token for `user`, as a digest."""

    user: str
    token: bytes


Result = (
    OpResult
    | GrantResult
    | RevokeResult
    | ExpireResult
    | CompactResult
    | AlarmResult
    | AuthResult
    | Authenticated
)


# --- what one command leaves behind ---------------------------------------------------------------


class Rows(_Value, frozen=True):
    """The changes that one command makes to the stored tables.

    They are written together with the index of the command's log entry.

    All `events` have the same revision, and are in the order in which they happened. `leases` has pairs of id
    and TTL, where a TTL of 0 means deleted. `compact_revision` and `alarms` are None if they did not change.
    `auth` is None unless the command was about users, roles or authentication.
    """

    revision: int
    events: tuple[ChangeEvent, ...] = ()
    leases: tuple[tuple[int, int], ...] = ()
    compact_revision: int | None = None
    alarms: dict[Alarm, bool] | None = None
    auth: AuthChange | None = None


class Applied(_Value, frozen=True):
    """The outcome of one command: its result or refusal, and the rows to write."""

    result: Result | StoreError
    rows: Rows

    @property
    def revision(self) -> int:
        return self.rows.revision

    @property
    def events(self) -> tuple[ChangeEvent, ...]:
        return self.rows.events
