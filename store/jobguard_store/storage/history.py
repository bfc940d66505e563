"""Read the history in the file: older states, past changes for watchers, and a hash to compare members.

A long read takes one short transaction per page, because the write-ahead log grows while a transaction is
open. Compaction may delete rows between two pages. So each transaction checks again that the revision is not
compacted.

The newest changes may not be in the file yet, or not in its index. A caller that needs them passes them as
`tail`, a copy from the node's memory.

Invariant: `tail` is copied before the first transaction begins. A change may then be found twice, in `tail`
and in the file, but is never missed.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any
from zlib import crc32

from sqlalchemy import ColumnElement, Connection, FromClause, Table, and_, func, select, text, tuple_

from jobguard_store.errors import Compacted
from jobguard_store.machine.keyspace import Interval, enough_for, interval, select_answer
from jobguard_store.machine.results import ChangeEvent, HistoricRange, RangeResult, Record
from jobguard_store.storage.machine_state import COLUMNS, Position, record_columns, record_from
from jobguard_store.storage.tables import history, meta, versions

ReadTransaction = Callable[[], AbstractContextManager[Connection]]

_PAGE_KEYS = 1000
_PAGE_ROWS = 1000
_PAGE_BYTES = 4 << 20


# --- a read at a revision -----------------------------------------------------------------------------


def range_at(
    read_transaction: ReadTransaction, asked: HistoricRange, tail: Sequence[ChangeEvent]
) -> RangeResult:
    """Answer a read at an older revision. `tail` has the newest changes, which the file's index may lack."""
    span = interval(asked.request.key, asked.request.range_end)
    newest = {record.key: record for record in _versions_at(read_transaction, span, asked.at)}
    newest.update(_versions_in(tail, span, asked.at))
    records = [newest[key] for key in sorted(newest) if newest[key].version]
    enough = records[enough_for(asked.request)]
    return select_answer(enough, len(records), asked.request, asked.revision)


def _versions_in(tail: Sequence[ChangeEvent], span: Interval, revision: int) -> dict[bytes, Record]:
    """Return each key's newest record among the changes in `tail`, up to `revision`, or its tombstone."""
    versions: dict[bytes, Record] = {}
    for event in tail:
        if event.record.mod_revision <= revision and event.record.key in span:
            versions[event.record.key] = event.record
    return versions


def _versions_at(read_transaction: ReadTransaction, span: Interval, revision: int) -> list[Record]:
    records: list[Record] = []
    rest: Interval | None = span
    while rest is not None:
        with read_transaction() as tx:
            _refuse_compacted(tx, revision)
            page = [record_from(row) for row in tx.execute(_newest(rest, revision))]
        records += page
        rest = Interval(page[-1].key + b"\0", span.stop) if len(page) >= _PAGE_KEYS else None
    return records


def _newest(span: Interval, revision: int) -> Any:
    """Return a query for each key's newest version at `revision`, for one page of keys."""
    if _is_one_key(span):
        places = select(versions).where(_within(versions, span), versions.c.mod_revision <= revision)
        last = places.order_by(versions.c.mod_revision.desc(), versions.c.sub.desc()).limit(1).subquery()
        return select(*record_columns(history)).join_from(last, history, _same_position(last), isouter=True)
    last = (
        select(versions.c.key, func.max(versions.c.mod_revision).label("mod_revision"))
        .where(_within(versions, span), versions.c.mod_revision <= revision)
        .group_by(versions.c.key)
        .order_by(versions.c.key)
        .limit(_PAGE_KEYS)
        .subquery()
    )
    # Find each version by its key, then read it by its position. A revision that deleted a million keys has a
    # million rows, so searching by revision alone would read them all.
    again = versions.alias("again")
    same = and_(again.c.key == last.c.key, again.c.mod_revision == last.c.mod_revision)
    sub = select(func.max(again.c.sub)).where(same).correlate(last).scalar_subquery()
    place = and_(history.c.mod_revision == last.c.mod_revision, history.c.sub == sub)
    return select(*record_columns(history)).join_from(last, history, place, isouter=True).order_by(last.c.key)


# --- changes since a revision -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Changes:
    """One page of the changes in a key range: all of them up to the revision `through`, in order.

    To read on, ask again from `through + 1`. The changes of one revision are never split.
    """

    events: list[ChangeEvent]
    through: int


def changes(
    read_transaction: ReadTransaction,
    span: Interval,
    from_revision: int,
    to_revision: int,
    *,
    limit: int,
    previous: bool,
) -> Changes:
    """Read one page of indexed changes, which is about `limit` rows or 4 MiB.

    `previous` adds each key's record before the change. Raises Compacted if `from_revision` is too old.
    """
    with read_transaction() as tx:
        compact, indexed = _refuse_compacted(tx, from_revision)
        through = _last_revision(tx, span, from_revision, min(indexed, to_revision), limit)
        events: list[ChangeEvent] = []
        size = 0
        with tx.execute(_changed(span, from_revision, through, previous)) as rows:
            for row in rows:
                event = _event(row, compact, previous)
                if size >= _PAGE_BYTES and event.revision != events[-1].revision:
                    through = events[-1].revision
                    break
                events.append(event)
                size += _size(event.record) + (_size(event.previous) if event.previous else 0)
    return Changes(events, through)


def _size(record: Record) -> int:
    return len(record.key) + len(record.value)


def _last_revision(tx: Connection, span: Interval, first: int, last: int, limit: int) -> int:
    """Return the last revision of a page of changes, so that its query reads about `limit` rows."""
    # For one key, the query reads only rows of that key. Otherwise, it reads the rows of all keys, so all of
    # them count towards `limit`.
    rows: Table = versions if _is_one_key(span) else history
    looked_at: list[ColumnElement[bool]] = [rows.c.mod_revision.between(first, last)]
    if rows is versions:
        looked_at.append(rows.c.key == span.start)
    place = select(rows.c.mod_revision).where(*looked_at).order_by(rows.c.mod_revision, rows.c.sub)
    end: int | None = tx.execute(place.limit(1).offset(limit)).scalar()
    return last if end is None else max(end - 1, first)


def _changed(span: Interval, first: int, last: int, previous: bool) -> Any:
    columns: list[ColumnElement[Any]] = [*record_columns(history)]
    source: Any = history
    found_in: FromClause = history
    if _is_one_key(span):
        source = versions.outerjoin(history, _same_position(versions))
        found_in = versions
    if previous:
        before = versions.alias("before")
        last_before = (
            select(before.c.mod_revision, before.c.sub)
            .where(before.c.key == history.c.key, before.c.mod_revision < history.c.mod_revision)
            .order_by(before.c.mod_revision.desc(), before.c.sub.desc())
            .limit(1)
            .correlate(history)
            .scalar_subquery()
        )
        old = history.alias("old")
        place = tuple_(old.c.mod_revision, old.c.sub)
        source = source.outerjoin(old, place == last_before)
        columns += record_columns(old)
    wanted = found_in.c.mod_revision.between(first, last), _within(found_in, span)
    return select(*columns).select_from(source).where(*wanted).order_by(*_position(found_in))


def _event(row: Sequence[Any], compact_revision: int, previous: bool) -> ChangeEvent:
    record = record_from(row[:8])
    # Up to the compact revision, some nodes have deleted the older version already, and others have not.
    if not previous or row[8] is None or record.mod_revision <= compact_revision:
        return ChangeEvent(record, None)
    old = record_from(row[8:])
    return ChangeEvent(record, old if old.version else None)


# --- a hash up to a revision --------------------------------------------------------------------------------
# Members that agree have equal hashes. Rows that compaction made unreadable are left out, because some
# members delete them sooner than others.

_END = text("""
    SELECT mod_revision, sub FROM history
    WHERE (mod_revision, sub) > (:revision, :sub) AND mod_revision <= :upto
    ORDER BY mod_revision, sub LIMIT 1 OFFSET :rows
""")
# This selects all versions from the compact revision on. Before that revision, it selects each key's newest
# version, unless that is a tombstone.
_READABLE = text(f"""
    SELECT {", ".join(COLUMNS)} FROM history AS here
    WHERE (mod_revision, sub) > (:revision, :sub) AND (mod_revision, sub) <= (:end_revision, :end_sub)
    AND (mod_revision >= :compact OR (version > 0 AND NOT EXISTS (
        SELECT 1 FROM versions AS newer WHERE newer.key = here.key AND newer.mod_revision <= :compact
        AND (newer.mod_revision, newer.sub) > (here.mod_revision, here.sub))))
    ORDER BY mod_revision, sub
""")


@dataclass(frozen=True, slots=True)
class Hash:
    """A hash that can be compared between members if `compact_revision` and `revision` are equal."""

    value: int
    compact_revision: int
    revision: int


def hash_kv(read_transaction: ReadTransaction, revision: int) -> Hash:
    """Hash all keys and their history up to `revision`. Raises Compacted if `revision` is too old.

    Before this call, the table `versions` must have all changes up to the compact revision.
    """
    while (digest := _hash_kv(read_transaction, revision)) is None:
        # A compaction has interrupted the hash, so start again.
        pass
    return digest


def _hash_kv(read_transaction: ReadTransaction, revision: int) -> Hash | None:
    compact: int | None = None
    place: Position | None = Position(-1, -1)
    value = 0
    while place is not None:
        with read_transaction() as tx:
            now, indexed = _refuse_compacted(tx, revision)
            assert now <= indexed, "index before hashing"
            compact = now if compact is None else compact
            if now != compact:
                return None
            start = {"revision": place.mod_revision, "sub": place.sub}
            end = tx.execute(_END, {**start, "upto": revision, "rows": _PAGE_ROWS - 1}).first()
            upto = Position(*end) if end else Position(revision, 1 << 62)
            page = {**start, "end_revision": upto.mod_revision, "end_sub": upto.sub, "compact": compact}
            for row in tx.execute(_READABLE, page):
                record_from(row)
                value = crc32(b"%d" % row.checksum, value)
        place = upto if end else None
    assert compact is not None
    return Hash(value, compact, revision)


# --- parts of the queries -----------------------------------------------------------------------------------


def _refuse_compacted(tx: Connection, revision: int) -> tuple[int, int]:
    """Raise Compacted if `revision` is too old. Otherwise return the compact and the indexed revision."""
    compact, indexed = tx.execute(select(meta.c.compact_revision, meta.c.indexed_revision)).one()
    if revision < compact:
        raise Compacted(compact)
    return compact, indexed


def _is_one_key(span: Interval) -> bool:
    return span.stop == span.start + b"\0"


def _within(rows: FromClause, span: Interval) -> ColumnElement[bool]:
    if _is_one_key(span):
        return rows.c.key == span.start
    if span.stop is None:
        return rows.c.key >= span.start
    return and_(rows.c.key >= span.start, rows.c.key < span.stop)


def _position(rows: FromClause) -> tuple[ColumnElement[int], ColumnElement[int]]:
    return rows.c.mod_revision, rows.c.sub


def _same_position(place: FromClause) -> ColumnElement[bool]:
    """Return the condition that joins each row of the table `place` to its row in `history`.

    Use an outer join, which shows whether the row in `history` is missing.
    """
    return and_(history.c.mod_revision == place.c.mod_revision, history.c.sub == place.c.sub)
