"""Write the state machine's changes to its tables, load it at a start, and delete compacted rows."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import batched
from operator import attrgetter
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from sqlalchemy import ColumnElement, Connection, FromClause, Select, Table, and_, func, select, text

from jobguard_store.machine.apply import Machine
from jobguard_store.machine.auth import Auth
from jobguard_store.machine.commands import AlarmKind, AuthChange, Role, User
from jobguard_store.machine.keyspace import CHUNK_KEYS
from jobguard_store.machine.results import Alarm, ChangeEvent, Record
from jobguard_store.storage.file_errors import Damage
from jobguard_store.storage.tables import (
    alarms,
    auth,
    delete_rows,
    driver,
    history,
    insert_rows,
    leases,
    live,
    roles,
    users,
)

# --- writing ----------------------------------------------------------------------------------------


class Position(NamedTuple):
    """The position of a row in history: a revision, and the change's number within it."""

    mod_revision: int
    sub: int


def append_events(tx: Connection, events: Sequence[ChangeEvent], last: Position) -> Position:
    """Append changes to history after the row at `last`. Return the position of the last new row."""
    values: list[Any] = []
    revision, sub = last
    for event in events:
        record = event.record
        sub = sub + 1 if record.mod_revision == revision else 0
        revision = record.mod_revision
        values += (
            revision,
            sub,
            record.key,
            record.value,
            record.create_revision,
            record.version,
            record.lease,
            checksum(record, sub),
        )
    insert_rows(tx, history, values)
    return Position(revision, sub)


FORGOTTEN_ROWS = 10_000


def forget_unfinished(tx: Connection, revision: int, applied_index: int) -> bool:
    """Delete history rows of a large command that was only partly written before a crash.

    They are the rows after `revision`. The node will apply the command again from the log. One call deletes
    up to 10,000 rows, and returns whether there may be more.
    """
    rows = {"revision": revision, "applied": applied_index, "rows": FORGOTTEN_ROWS}
    return tx.execute(_FORGET_UNFINISHED, rows).rowcount == FORGOTTEN_ROWS


_FORGET_UNFINISHED = text("""
    DELETE FROM history WHERE rowid IN (
        SELECT rowid FROM history
        WHERE mod_revision > :revision AND EXISTS (SELECT 1 FROM log WHERE "index" > :applied)
        ORDER BY mod_revision DESC, sub DESC LIMIT :rows)
""")


def write_leases(tx: Connection, ttls: Mapping[int, int]) -> None:
    """Write changed leases. `ttls` maps their ids to TTLs, where 0 means that the lease was deleted."""
    gone = [lease for lease, ttl in ttls.items() if not ttl]
    granted = [(lease, ttl, lease_checksum(lease, ttl)) for lease, ttl in ttls.items() if ttl]
    delete_rows(tx, leases.c.id, gone)
    insert_rows(tx, leases, [value for row in granted for value in row], replace=True)


def write_alarms(tx: Connection, active: Mapping[Alarm, bool]) -> None:
    """Replace all stored alarms. `active` maps each alarm to whether an operator raised it by hand."""
    driver(tx).execute("DELETE FROM alarms")
    rows = [(f"{alarm.member:x}", int(alarm.kind), int(by_hand)) for alarm, by_hand in active.items()]
    insert_rows(tx, alarms, [value for row in rows for value in (*row, alarm_checksum(*row))])


def write_whole(tx: Connection, machine: Machine) -> None:
    """Write a machine's keys, leases and users into empty tables. Each key has only its newest version."""
    last = Position(0, 0)
    records = sorted(machine.keys, key=attrgetter("mod_revision"))
    for chunk in batched(records, CHUNK_KEYS, strict=False):
        last = append_events(tx, [ChangeEvent(record, None) for record in chunk], last)
    tx.exec_driver_sql("INSERT INTO versions SELECT key, mod_revision, sub FROM history ORDER BY key")
    write_leases(tx, {lease: machine.leases.ttl(lease) or 0 for lease in machine.leases.ids()})
    logins = machine.auth
    write_auth(tx, AuthChange(logins.enabled, logins.revision, {**logins.users}, {**logins.roles}))


def alarm_checksum(member: str, kind: int, by_hand: int) -> int:
    return crc32(f"{member} {kind} {by_hand}".encode())


def checksum(record: Record, sub: int) -> int:
    return _checksum(
        record.key,
        record.value,
        (record.mod_revision, sub, record.create_revision, record.version, record.lease),
    )


def _checksum(key: bytes, value: bytes, numbers: tuple[int, int, int, int, int]) -> int:
    return crc32(value, crc32(key, crc32(b"%d %d %d %d %d" % numbers)))


def lease_checksum(lease: int, ttl: int) -> int:
    return crc32(b"%d %d" % (lease, ttl))


# --- reading ----------------------------------------------------------------------------------------


COLUMNS = ("key", "value", "create_revision", "mod_revision", "version", "lease", "sub", "checksum")


def record_columns(table: FromClause) -> tuple[ColumnElement[Any], ...]:
    return tuple(table.c[name] for name in COLUMNS)


def record_from(row: Sequence[Any]) -> Record:
    """Build a record from a row of `record_columns`. Raises Damage if its checksum is wrong."""
    key, value, create_revision, mod_revision, version, lease, sub, noted = row
    try:
        sound = _checksum(key, value, (mod_revision, sub, create_revision, version, lease)) == noted
    except TypeError:
        # A column has a type that jobguard never writes, or the row is missing and all columns are null.
        sound = False
    if not sound:
        raise Damage(f"revision {mod_revision} of key {key!r} has a wrong checksum")
    return Record(key, value, create_revision, mod_revision, version, lease)


def load(tx: Connection, revision: int, compact_revision: int) -> Machine:
    return _load_with(_records(tx, _LIVE), tx, revision, compact_revision)


def check_loadable(tx: Connection, revision: int, compact_revision: int) -> None:
    """Raise Damage if `load` would. This keeps only one record of each lease in memory."""
    by_lease = {record.lease: record for record in _records(tx, _LIVE)}
    _load_with(by_lease.values(), tx, revision, compact_revision)


def _load_with(records: Iterable[Record], tx: Connection, revision: int, compact_revision: int) -> Machine:
    newest = tx.execute(select(func.max(history.c.mod_revision))).scalar() or 0
    if not max(newest, compact_revision, 1) <= revision:
        raise Damage(f"history reaches revision {newest}, the state only {revision}")
    granted = {}
    for lease, ttl, noted in tx.execute(select(leases)):
        if lease_checksum(lease, ttl) != noted:
            raise Damage(f"lease {lease} has a wrong checksum")
        granted[lease] = ttl
    on = _load_alarms(tx)
    users_and_roles = _load_auth(tx)
    try:
        return Machine.restore(
            revision=revision,
            compact_revision=compact_revision,
            records=records,
            leases=granted,
            alarms=on,
            auth=users_and_roles,
        )
    except KeyError as missing:
        raise Damage(f"lease {missing} has keys but no row") from None


def _load_alarms(tx: Connection) -> dict[Alarm, bool]:
    on = {}
    for member, kind, by_hand, noted in tx.execute(select(alarms)):
        if alarm_checksum(member, kind, by_hand) != noted:
            raise Damage(f"an alarm of member {member} has a wrong checksum")
        on[Alarm(int(member, 16), AlarmKind(kind))] = bool(by_hand)
    return on


def verify(tx: Connection) -> None:
    """Check the checksum of every row of history. Raises Damage."""
    for _ in _records(tx, select(*record_columns(history))):
        pass


_LONG = and_(
    live.c.value.is_(None), history.c.mod_revision == live.c.mod_revision, history.c.sub == live.c.sub
)
_WHOLE = {**live.c, "value": func.coalesce(live.c.value, history.c.value)}
_LIVE = (
    select(*(_WHOLE[name] for name in COLUMNS))
    .join_from(live, history, _LONG, isouter=True)
    .order_by(live.c.key)
)


def _records(tx: Connection, rows: Select[Any]) -> Iterator[Record]:
    # SQLAlchemy's rows would double the cost of reading millions.
    cursor: Iterator[Any] = tx.execute(rows).cursor  # type: ignore[assignment]
    return map(record_from, cursor)


# --- compaction -------------------------------------------------------------------------------------


# For each of these rows, a sweep may delete one older version, and the row itself if it is a tombstone.
SWEEP_ROWS = 500

_END = text("""
    SELECT mod_revision, sub FROM history
    WHERE (mod_revision, sub) > (:revision, :sub) AND mod_revision <= :compact
    ORDER BY mod_revision, sub LIMIT 1 OFFSET :rows
""")
_DROP_VERSIONS = text("""
    DELETE FROM history WHERE (mod_revision, sub) IN (
        SELECT old.mod_revision, old.sub
        FROM history AS new CROSS JOIN versions AS old ON old.key = new.key
        -- older versions, and a tombstone itself
        AND (old.mod_revision, old.sub) <= (new.mod_revision, new.sub - (new.version > 0))
        WHERE (new.mod_revision, new.sub) > (:revision, :sub)
        AND (new.mod_revision, new.sub) <= (:end_revision, :end_sub)
        AND old.mod_revision < :compact)
""")


def sweep(tx: Connection, compact_revision: int, after: Position) -> Position | None:
    """Delete rows of history that compaction made unreadable.

    One call looks at the next 500 rows after the position `after`, up to `compact_revision`. It deletes all
    older versions of their keys, and the rows that mark deleted keys. Returns the position from which the
    next call continues, or None at the end.

    Before this call, the table `versions` must have all changes up to `compact_revision`.
    """
    start = {"revision": after.mod_revision, "sub": after.sub, "compact": compact_revision}
    end = tx.execute(_END, {**start, "rows": SWEEP_ROWS - 1}).first()
    upto = Position(*end) if end else Position(compact_revision, 1 << 62)
    part = {**start, "end_revision": upto.mod_revision, "end_sub": upto.sub}
    # The rows of `compact_revision` itself stay until the next compaction, because a watcher may start there.
    tx.execute(_DROP_VERSIONS, part)
    return upto if end else None


# --- users and roles ----------------------------------------------------------------------------------------


def write_auth(tx: Connection, change: AuthChange) -> None:
    _replace(tx, auth, 1, int(change.enabled), change.revision)
    # One row at a time, because changes are few and rare.
    for name, user in change.users.items():
        if user is None:
            delete_rows(tx, users.c.name, [name])
        else:
            _replace(tx, users, name, user.password, msgspec.json.encode(user.roles).decode())
    for name, role in change.roles.items():
        if role is None:
            delete_rows(tx, roles.c.name, [name])
        else:
            _replace(tx, roles, name, msgspec.msgpack.encode(role))


def _load_auth(tx: Connection) -> Auth:
    whole = list(_rows(tx, auth))
    try:
        named = {name: User(password, _roles.decode(held)) for name, password, held in _rows(tx, users)}
        given = {name: _role.decode(permissions) for name, permissions in _rows(tx, roles)}
    except (msgspec.DecodeError, TypeError) as error:
        raise Damage(f"its users or roles cannot be read ({error})") from None
    if not whole:
        # Taking the missing row for "authentication is off" would open the store to everyone.
        if named or given:
            raise Damage("it has users or roles, but does not say whether authentication is on")
        return Auth()
    [(_, enabled, revision)] = whole
    return Auth(bool(enabled), revision, named, given)


_roles = msgspec.json.Decoder(tuple[str, ...])
_role = msgspec.msgpack.Decoder(Role)


def _replace(tx: Connection, table: Table, *row: Any) -> None:
    insert_rows(tx, table, (*row, _auth_checksum(row)), replace=True)


def _rows(tx: Connection, table: Table) -> Iterator[tuple[Any, ...]]:
    for *row, noted in tx.execute(select(table)):
        if _auth_checksum(row) != noted:
            raise Damage(f"a row of {table.name} has a wrong checksum")
        yield tuple(row)


def _auth_checksum(row: Any) -> int:
    return crc32(msgspec.msgpack.encode(row))
