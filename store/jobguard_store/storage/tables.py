"""The tables of a node's file, and functions that write and delete many rows at once.

Invariant: nodes keep these files forever, so columns are only ever added. Each new column needs a migration
in `jobguard_migrations`, with a default for old rows. A test compares the tables with the migrations.

Rows have checksums, because SQLite notices a torn tree but not a flipped bit in a value.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from sqlalchemy import (
    BindParameter,
    ClauseElement,
    Column,
    Connection,
    Integer,
    LargeBinary,
    MetaData,
    Table,
    Text,
    bindparam,
    delete,
    insert,
)
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite

metadata = MetaData()

log = Table(
    "log",
    metadata,
    Column("index", Integer, primary_key=True, autoincrement=False),
    Column("term", Integer, nullable=False),
    Column("kind", Integer, nullable=False),
    Column("data", LargeBinary, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""The Raft log after meta's base_index, without gaps. Older rows do not count, and are deleted in time."""

history = Table(
    "history",
    metadata,
    Column("mod_revision", Integer, primary_key=True),
    Column("sub", Integer, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("value", LargeBinary, nullable=False),
    Column("create_revision", Integer, nullable=False),
    Column("version", Integer, nullable=False),
    Column("lease", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""Every version of every key since compaction, oldest first. Version 0 is the tombstone of a deletion.

Rows are only added at the end, so the table's tree stays packed. The table has rowids, because without them
SQLite keeps at most a quarter of a page of each row, and moves the rest to pages of its own.
"""

versions = Table(
    "versions",
    metadata,
    Column("key", LargeBinary, primary_key=True),
    Column("mod_revision", Integer, primary_key=True),
    Column("sub", Integer, primary_key=True),
    sqlite_with_rowid=False,
)
"""The positions of each key's versions in history, up to meta's indexed_revision (see `index_by_key`)."""

live = Table(
    "live",
    metadata,
    Column("key", LargeBinary, primary_key=True),
    # A long value is null here, and is read from `history`.
    Column("value", LargeBinary),
    Column("create_revision", Integer, nullable=False),
    Column("mod_revision", Integer, nullable=False),
    Column("version", Integer, nullable=False),
    Column("lease", Integer, nullable=False),
    Column("sub", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
    sqlite_with_rowid=False,
)
"""The newest version of each existing key, so that a start need not read the whole history.

Only a trigger on `versions` writes to it, so it lags as far behind. It repeats values of up to 512 bytes. For
a longer one, a start reads a page of history, which costs no more than reading it here.
"""

leases = Table(
    "leases",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("ttl", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
)

alarms = Table(
    "alarms",
    metadata,
    Column("member_id", Text, primary_key=True),
    Column("kind", Integer, primary_key=True, autoincrement=False),
    Column("by_hand", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""The active alarms. A member's id is hexadecimal, as in meta."""

auth = Table(
    "auth",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("enabled", Integer, nullable=False),
    Column("revision", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""One row with id 1, as soon as there has been a user or a role."""

users = Table(
    "users",
    metadata,
    Column("name", Text, primary_key=True),
    Column("password", LargeBinary),
    Column("roles", Text, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""A password is a bcrypt hash, or null if the user cannot log in with one. Roles are a JSON list."""

roles = Table(
    "roles",
    metadata,
    Column("name", Text, primary_key=True),
    Column("permissions", LargeBinary, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""Permissions are a `machine.commands.Role` in MessagePack."""

meta = Table(
    "meta",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    # These hold the node's identity once it has started. Ids are hex, because SQLite's integers are signed.
    Column("cluster_id", Text),
    Column("member_id", Text),
    Column("name", Text),
    Column("initial_members", Text),
    # Counts starts, so that an answer to a request from before a restart is not taken for another request's.
    Column("boot", Integer, nullable=False),
    # Raft's hard state, and the entry before the first one in the log.
    Column("term", Integer, nullable=False),
    Column("voted_for", Text),
    Column("base_index", Integer, nullable=False),
    Column("base_term", Integer, nullable=False),
    # The state machine. These change in one transaction with the rows of history and leases.
    Column("applied_index", Integer, nullable=False),
    Column("revision", Integer, nullable=False),
    Column("compact_revision", Integer, nullable=False),
    # The last compaction whose rows have all been deleted.
    Column("swept_revision", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
    # A random number, drawn when the file was made. A new file under the same name counts as another disk.
    Column("disk", Integer),
    # Why the other members have expelled this one, in a sentence. It then never starts again.
    Column("expelled", Text),
    # The last revision that `versions` and `live` include.
    Column("indexed_revision", Integer, nullable=False, server_default="1"),
    # The members at the log's base, encoded by raft.configuration. Null means the initial members.
    Column("base_configuration", Text),
)
"""One row with id 1."""

lives = Table(
    "lives",
    metadata,
    Column("member_id", Text, primary_key=True),
    Column("disk", Integer, nullable=False),
    Column("boot", Integer, nullable=False),
    Column("nonce", Integer, nullable=False),
    Column("checksum", Integer, nullable=False),
)
"""Each other member that this node has met, as it last introduced itself."""


def driver(connection: Connection) -> sqlite3.Connection:
    """Return the SQLite connection below SQLAlchemy's, for pragmas and the statements of every commit.

    Through SQLAlchemy, a commit of one put would take 73 µs of CPU instead of 33.
    """
    beneath = connection.connection.driver_connection
    assert isinstance(beneath, sqlite3.Connection)
    return beneath


@contextmanager
def transaction(connection: Connection) -> Iterator[None]:
    """Begin a transaction that writes, and commit it at the end. Its statements must go through `driver`.

    SQLAlchemy's own transactions cost as much CPU as all the rest of a small commit.
    """
    beneath = driver(connection)
    beneath.execute("BEGIN IMMEDIATE")
    try:
        yield
        beneath.commit()
    except BaseException:
        # This does nothing if the error has already ended the transaction.
        beneath.rollback()
        raise


# --- writing many rows --------------------------------------------------------------------------------
# Each statement gives up the GIL, and getting it back from a busy event loop takes up to half a millisecond.
# So all rows of a batch go into one statement per table. Its text is made once per number of rows, and then
# the driver finds it prepared. Above 64 rows, only every 16th number has a text. SQLite before 3.32 takes 999
# values in a statement, which are 124 rows of history.
ANY_NUMBER_MAX = 64
_SIZES = (512, *range(256, ANY_NUMBER_MAX, -16))


def insert_rows(tx: Connection, table: Table, values: Sequence[Any], *, replace: bool = False) -> None:
    """Insert rows. `values` has the values of all rows in one sequence, in the table's order of columns."""
    beneath = driver(tx)
    for rows, chunk in _chunks(beneath, values, len(table.columns)):
        beneath.execute(_insert(table, rows, replace), chunk)


def delete_rows(tx: Connection, column: Column[Any], values: Sequence[Any]) -> None:
    beneath = driver(tx)
    for rows, chunk in _chunks(beneath, values, 1):
        beneath.execute(_delete(column, rows), chunk)


def _chunks(
    beneath: sqlite3.Connection, values: Sequence[Any], width: int
) -> Iterator[tuple[int, tuple[Any, ...]]]:
    start = 0
    left = len(values) // width
    most = beneath.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER) // width
    while left:
        rows = min(left, most)
        if rows > ANY_NUMBER_MAX:
            rows = next((size for size in _SIZES if size <= rows), ANY_NUMBER_MAX)
        stop = start + rows * width
        yield rows, tuple(values[start:stop])
        start = stop
        left = left - rows


@lru_cache(maxsize=1024)
def _insert(table: Table, rows: int, replace: bool) -> str:
    head, _, row = _insert_one(table, replace).rpartition("VALUES ")
    return f"{head}VALUES {', '.join([row] * rows)}"


@lru_cache
def _insert_one(table: Table, replace: bool) -> str:
    # One row is compiled and then repeated, because compiling 64 rows blocked the event loop for 19 ms.
    statement = insert(table).values({column.name: None for column in table.columns})
    return _sql(statement.prefix_with("OR REPLACE") if replace else statement)


@lru_cache(maxsize=1024)
def _delete(column: Column[Any], rows: int) -> str:
    places: list[BindParameter[Any]] = [bindparam(f"value_{row}") for row in range(rows)]
    return _sql(delete(column.table).where(column.in_(places)))


def _sql(statement: ClauseElement) -> str:
    return str(statement.compile(dialect=SQLiteDialect_pysqlite()))
