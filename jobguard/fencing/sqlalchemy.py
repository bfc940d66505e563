"""Guard your own database against writes of a holder that has lost its lock.

Each resource has a row in a table of guards. `fence` checks and updates it in your own transaction, which it
neither commits nor rolls back.

    with engine.begin() as transaction:
        fence(transaction, "outbox", jobguard.current())     # the first statement
        ...                                                  # read and write

The transaction keeps the row locked until it ends. So the `fence` of a new holder waits until a transaction
of the old one has ended, and the next transaction of the old one is refused.
"""

from __future__ import annotations

import inspect
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import sqlalchemy
from sqlalchemy import BigInteger, Column, Connection, Engine, MetaData, String, Table, insert, select, update
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.orm import Session, scoped_session

from jobguard.errors import Fenced
from jobguard.fencing import (
    EXACT_COLLATION,
    Holder,
    explain_row,
    idle_limit,
    refuse_unguarded,
    stored_cluster,
)

# Importing these at run time would need greenlet.
if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

__all__ = ["advance", "create_guards", "fence", "fence_async", "guard_table", "move"]

Transaction = Connection | Session | scoped_session[Any]

_MYSQL = ("mysql", "mariadb")
_NAME = "jobguard_guards"

_in_schemas: dict[str, Table] = {}
"""The tables of the default name that `guard_table` has declared in a schema, by that schema."""


def guard_table(metadata: MetaData, name: str = "jobguard_guards") -> Table:
    """Add the table of guards to your own metadata, so your migrations create it.

    If the metadata has a schema, `fence` uses this table unless the database's default schema has one, too.
    Alembic then keeps that one, because it has the records.
    """
    table = _declare(metadata, name)
    if table.schema and name == _NAME:
        _in_schemas[table.schema] = table
        _keep_default_table()
    return table


def _keep_default_table() -> None:
    # A project's folder of migrations may have the name alembic, too. It has no origin.
    if (alembic := find_spec("alembic")) and alembic.origin:
        from jobguard.fencing.migrations import never_drop

        never_drop(_NAME)


def _declare(metadata: MetaData, name: str) -> Table:
    exact = String(255).with_variant(String(255, collation=EXACT_COLLATION), *_MYSQL)
    return Table(
        name,
        metadata,
        Column("resource", exact, primary_key=True),
        # The id is text, because SQL has no unsigned 64-bit integers.
        Column("cluster", String(20), nullable=False),
        Column("token", BigInteger, nullable=False),
    )


guards = _declare(MetaData(), _NAME)
"""The table that is used unless you pass another."""


def create_guards(bind: Engine | Connection) -> None:
    """Create the default table of guards if it does not exist. With Alembic, use `guard_table` instead."""
    _in_use(bind, guards).create(bind, checkfirst=True)


def fence(
    transaction: Transaction,
    resource: str,
    holder: Holder,
    *,
    table: Table = guards,
    idle_timeout: float | None = None,
) -> None:
    """Lock out all earlier holders of the resource. Raises Fenced if there has been a later holder.

    Make it the transaction's first statement, and roll back if it raises. On MySQL and MariaDB, an earlier
    read of any table would hide the former holder's writes. The same holder may call it again.
    Raises InvalidRequestError if no transaction is open, as in autocommit mode.

    This waits for an open transaction of the former holder. With `idle_timeout`, PostgreSQL closes this
    connection if this transaction sends no statement for so many seconds, so a successor waits no longer.
    """
    advance(
        transaction, resource, holder.fencing_token, holder.cluster_id, table=table, idle_timeout=idle_timeout
    )


async def fence_async(
    transaction: AsyncConnection | AsyncSession | async_scoped_session[Any],
    resource: str,
    holder: Holder,
    *,
    table: Table = guards,
    idle_timeout: float | None = None,
) -> None:
    """Like `fence`, but for an async connection or session."""
    # Calling a scoped session returns the session of this task.
    own = transaction() if callable(transaction) else transaction
    await own.run_sync(fence, resource, holder, table=table, idle_timeout=idle_timeout)


def advance(
    transaction: Transaction,
    resource: str,
    token: int,
    cluster_id: int,
    *,
    table: Table = guards,
    idle_timeout: float | None = None,
) -> None:
    """Lock out all earlier holders of the resource. Raises Fenced if there has been a later holder.

    Call it instead of `fence` if you know only the holder's token, such as one from a message.
    """
    refuse_unguarded(resource, token)
    connection = _connection(transaction, table)
    table = _in_use(connection, table)
    if statement := idle_limit(connection.dialect.name, idle_timeout):
        connection.exec_driver_sql(statement)
    row = {"resource": resource, "cluster": str(cluster_id), "token": token}
    # In InnoDB, an UPDATE that finds no row locks the gap where the row would be. Two transactions that then
    # insert into the same gap deadlock. So there the insert comes first.
    inserts_first = connection.dialect.name in _MYSQL
    is_latest = not inserts_first and _advance(transaction, resource, token, cluster_id, table)
    if not is_latest:
        _insert_if_absent(transaction, connection.dialect.name, row, table)
        is_latest = _advance(transaction, resource, token, cluster_id, table)
    if not _is_in_transaction(connection):
        raise InvalidRequestError(
            f"fence {resource!r} and write in one transaction, because in autocommit mode a former holder "
            "can still write after its check"
        )
    if not is_latest:
        raise Fenced(_reason(connection, resource, token, cluster_id, table))


def move(
    transaction: Transaction, old_cluster_id: int | str, new_cluster_id: int | str, *, table: Table = guards
) -> int:
    """Make the guards of the old cluster accept tokens of the new one instead. Returns the number of guards.

    Call it only once no holder of the old cluster can run any more. An id is a number, or text as the store
    shows it, such as "18f7ce0140c3fcbb".
    """
    table = _in_use(_connection(transaction, table), table)
    old = stored_cluster(old_cluster_id)
    new = stored_cluster(new_cluster_id)
    moved = update(table).where(table.c.cluster == old).values(cluster=new, token=0)
    return _row_count(transaction.execute(moved))


def _connection(transaction: Transaction, table: Table) -> Connection:
    """Return the connection that writes to the table. Raises TypeError for an async one or an engine."""
    execute = getattr(transaction, "execute", None)
    if execute is None:
        raise TypeError(f"pass the connection or session of your transaction, not {transaction!r}")
    if inspect.iscoroutinefunction(execute):
        raise TypeError(
            f"{type(transaction).__name__} is async: await fence_async(…), or pass advance or move to its "
            "run_sync"
        )
    if isinstance(transaction, Session | scoped_session):
        return transaction.connection(bind_arguments={"clause": update(table)})
    return transaction


def _in_use(bind: Engine | Connection, table: Table) -> Table:
    """Return the table that has the records: `table`, unless that is the default and only a schema has it."""
    if table is not guards or len(_in_schemas) != 1:
        return table
    (declared,) = _in_schemas.values()
    is_only_in_schema = not _exists(bind, table) and _exists(bind, declared)
    return declared if is_only_in_schema else table


def _exists(bind: Engine | Connection, table: Table) -> bool:
    # Statements follow the `schema_translate_map`, but an inspector does not.
    translated = bind.get_execution_options().get("schema_translate_map") or {}
    return sqlalchemy.inspect(bind).has_table(table.name, translated.get(table.schema, table.schema))


def _is_in_transaction(connection: Connection) -> bool:
    """Find out, after a write, whether that is still uncommitted. The DB-API has no call for it."""
    driver: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":
        return bool(getattr(driver, "in_transaction", True))
    if hasattr(driver, "get_autocommit"):
        autocommits = bool(driver.get_autocommit())
    else:
        autocommits = getattr(connection.connection.dbapi_connection, "autocommit", False) is True
    return not autocommits or _has_begun_by_hand(connection)


def _has_begun_by_hand(connection: Connection) -> bool:
    """Whether a program in autocommit mode has sent BEGIN. Otherwise a savepoint ends at once."""
    try:
        connection.exec_driver_sql("SAVEPOINT jobguard_fence")
        connection.exec_driver_sql("RELEASE SAVEPOINT jobguard_fence")
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return False
    return True


def _advance(transaction: Transaction, resource: str, token: int, cluster_id: int, table: Table) -> bool:
    # An UPDATE locks the row (in SQLite the file), which a SELECT would not do. And if it had to wait for
    # another transaction, it compares with what that one committed.
    advanced = (
        update(table)
        .where(table.c.resource == resource, table.c.cluster == str(cluster_id), table.c.token <= token)
        .values(token=token)
    )
    return _row_count(transaction.execute(advanced)) == 1


def _insert_if_absent(transaction: Transaction, dialect: str, row: dict[str, Any], table: Table) -> None:
    match dialect:
        # INSERT IGNORE would take a shared lock, which two holders cannot both upgrade.
        case "mysql" | "mariadb":
            transaction.execute(mysql.insert(table).values(row).on_duplicate_key_update(token=table.c.token))
        case "postgresql":
            transaction.execute(postgresql.insert(table).values(row).on_conflict_do_nothing())
        case "sqlite":
            transaction.execute(sqlite.insert(table).values(row).on_conflict_do_nothing())
        case _:
            _insert_in_savepoint(transaction, row, table)


def _insert_in_savepoint(transaction: Transaction, row: dict[str, Any], table: Table) -> None:
    try:
        with transaction.begin_nested():
            transaction.execute(insert(table).values(row))
    except IntegrityError:
        # Another transaction has inserted the row.
        return


def _reason(connection: Connection, resource: str, token: int, cluster_id: int, table: Table) -> str:
    # Without the lock, InnoDB would read the transaction's snapshot, which may be older than the row.
    row: Any = connection.execute(select(table).where(table.c.resource == resource).with_for_update()).one()
    call = "jobguard.fencing.sqlalchemy.move(transaction, {}, {})"
    return explain_row(resource, token, cluster_id, row, table.fullname, call)


def _row_count(result: Any) -> int:
    return int(result.rowcount)
