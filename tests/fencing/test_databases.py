"""Fencing in a real PostgreSQL, a real MariaDB and SQLite, through each way in which programs reach them."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace
from typing import Any

import pytest
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, MetaData, NullPool, create_engine, inspect, select, text
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from jobguard import fencing
from jobguard.errors import ConfigurationError, Fenced
from jobguard.fencing.sqlalchemy import advance, create_guards, fence, fence_async, guard_table, guards, move
from tests.harness import databases, releases
from tests.harness.pages import blocks
from tests.harness.stores import eventually

pytestmark = [pytest.mark.slow, pytest.mark.covers("S8")]

ROOT = Path(__file__).parents[2]
NUMBERS = count()


def on(*kinds: str) -> pytest.MarkDecorator:
    cases = [pytest.param(kind, marks=[pytest.mark.release] if kind == "mariadb" else []) for kind in kinds]
    return pytest.mark.parametrize("url", cases, indirect=True)


everywhere = on("postgresql", "mariadb", "sqlite")


@pytest.fixture(scope="module")
def postgresql() -> Iterator[str]:
    with databases.postgresql() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb() -> Iterator[str]:
    with databases.mariadb() as server:
        yield server


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty database."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/app.sqlite"
    return databases.new_database(request.getfixturevalue(request.param), f"test{next(NUMBERS)}")


@pytest.fixture
def engine(url: str) -> Iterator[Engine]:
    engine = create_engine(url)
    create_guards(engine)
    yield engine
    engine.dispose()


def holder(token: int, cluster_id: int = 1) -> Any:
    return SimpleNamespace(fencing_token=token, cluster_id=cluster_id)


def write(engine: Engine, resource: str, token: int, cluster_id: int = 1) -> None:
    with engine.begin() as transaction:
        fence(transaction, resource, holder(token, cluster_id))


@everywhere
def test_a_late_holder_and_another_cluster_are_refused(engine: Engine) -> None:
    for token in (5, 5, 9):
        write(engine, "outbox", token)
    with pytest.raises(Fenced, match=r"'outbox' has seen token 9; 5 came too late$"):
        write(engine, "outbox", 5)
    with pytest.raises(Fenced, match='move\\(transaction, "1", "cd"\\)'):
        write(engine, "outbox", 10, 0xCD)
    with engine.begin() as transaction:
        assert move(transaction, "1", "cd") == 1
    write(engine, "outbox", 3, 0xCD)


@everywhere
@pytest.mark.parametrize("names", ["ab", "aab"])
def test_new_resources_are_fenced_at_once(engine: Engine, names: str) -> None:
    together = Barrier(len(names), timeout=60)

    def arrive(resource: str) -> None:
        together.wait()
        write(engine, resource, 1)

    with ThreadPoolExecutor(len(names)) as pool:
        for number in range(20):
            list(pool.map(arrive, [f"{number:02}{name}" for name in names]))


@on("postgresql", "mariadb")
def test_a_late_holder_waits_for_its_successors_transaction_and_is_refused(engine: Engine) -> None:
    """Its snapshot is older than the guard's row."""
    waiting = {
        "postgresql": "SELECT count(*) FROM pg_locks WHERE NOT granted",
        "mysql": "SELECT variable_value > 0 FROM information_schema.global_status "
        "WHERE variable_name = 'innodb_row_lock_current_waits'",
    }[engine.dialect.name]
    with ThreadPoolExecutor(1) as pool, engine.connect() as late, engine.connect() as successor:
        late.execute(select(guards))
        fence(successor, "outbox", holder(9))
        fenced = pool.submit(fence, late, "outbox", holder(5))
        eventually(lambda: successor.scalar(text(waiting)))
        successor.commit()
        with pytest.raises(Fenced, match="has seen token 9"):
            fenced.result(60)


@everywhere
def test_names_differ_by_case_and_accents(engine: Engine) -> None:
    for token, resource in enumerate(["a", "A", "ä", "😀", "🙂"]):
        write(engine, resource, 9 - token)


@everywhere
def test_a_table_of_the_released_build_keeps_its_tokens(url: str) -> None:
    program = f"""
from sqlalchemy import create_engine
from jobguard.fencing.sqlalchemy import advance, create_guards
with create_engine({url!r}).begin() as transaction:
    create_guards(transaction)
    advance(transaction, "outbox", 9, 1)
"""
    subprocess.run([sys.executable, "-c", program], cwd=releases.build("d8a38081"), check=True, timeout=120)
    engine = create_engine(url, poolclass=NullPool)
    create_guards(engine)
    write(engine, "new", 1)
    if engine.dialect.name == "mysql":  # where its table ignores case, and the error says what to do
        with pytest.raises(Fenced, match="It shares the guard of 'outbox'") as shared:
            write(engine, "OUTBOX", 5)
        with engine.begin() as transaction:
            transaction.execute(text(str(shared.value).partition(" and run ")[2]))
    write(engine, "OUTBOX", 5)
    with pytest.raises(Fenced, match="has seen token 9"):
        write(engine, "outbox", 5)
    write(engine, "outbox", 10)


@on("mariadb")
def test_a_name_that_differs_by_a_trailing_space_is_named(engine: Engine) -> None:
    write(engine, "a", 9)
    with pytest.raises(Fenced, match=r"shares the guard of 'a'.*: rename one of them$"):
        write(engine, "a ", 5)


@everywhere
def test_a_scoped_session(engine: Engine) -> None:
    session = scoped_session(sessionmaker(engine))
    fence(session, "outbox", holder(9))
    session.commit()
    with pytest.raises(Fenced):
        fence(session, "outbox", holder(5))
    session.remove()


@everywhere
def test_flask_sqlalchemy_with_its_own_table_in_a_second_database(url: str) -> None:
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI="sqlite://", SQLALCHEMY_BINDS={"shop": url})
    db = SQLAlchemy(app, engine_options={"poolclass": NullPool})
    table = guard_table(db.metadatas["shop"])
    with app.app_context():
        db.create_all()
        fence(db.session, "outbox", holder(9), table=table)
        db.session.commit()
        with pytest.raises(Fenced):
            fence(db.session, "outbox", holder(5), table=table)
        db.engine.dispose()


@on("sqlite")
def test_a_session_that_is_bound_table_by_table(engine: Engine) -> None:
    table = guard_table(MetaData())
    with Session(binds={table: engine}) as session:
        fence(session, "outbox", holder(9), table=table)
        assert session.scalar(select(table.c.token)) == 9


@on("postgresql", "sqlite")
@pytest.mark.parametrize("way", ["connection", "session", "scoped session"])
async def test_async(engine: Engine, url: str, way: str) -> None:
    own = create_async_engine(url.replace("sqlite:", "sqlite+aiosqlite:"))
    transaction: Any = {
        "connection": own.connect,
        "session": async_sessionmaker(own),
        "scoped session": lambda: async_scoped_session(async_sessionmaker(own), asyncio.current_task),
    }[way]()
    if way == "connection":
        await transaction.start()
    try:
        await fence_async(transaction, "outbox", holder(9))
        await transaction.commit()
        with pytest.raises(Fenced):
            await fence_async(transaction, "outbox", holder(5))
        with pytest.raises(TypeError, match="is async: await fence_async"):
            fence(transaction, "outbox", holder(5))
        with pytest.raises(TypeError, match="run_sync"):
            move(transaction, 1, 2)
    finally:
        await transaction.close()
        await own.dispose()


@on("sqlite")
def test_an_engine_is_no_transaction(engine: Engine) -> None:
    with pytest.raises(TypeError, match="pass the connection or session of your transaction"):
        advance(engine, "outbox", 9, 1)


@everywhere
@pytest.mark.parametrize("token", [5, 10], ids=["an earlier holder", "a later holder"])
def test_fencing_without_a_transaction_is_refused(engine: Engine, token: int) -> None:
    write(engine, "outbox", 9)
    with pytest.raises(InvalidRequestError, match="fence 'outbox' and write in one transaction"):
        write(engine.execution_options(isolation_level="AUTOCOMMIT"), "outbox", token)


@everywhere
def test_a_manual_begin_is_a_transaction(engine: Engine) -> None:
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as own:
        own.exec_driver_sql("BEGIN")
        fence(own, "outbox", holder(9))
        own.exec_driver_sql("ROLLBACK")
        own.exec_driver_sql("BEGIN")
        fence(own, "outbox", holder(5))
        own.exec_driver_sql("COMMIT")
    with pytest.raises(Fenced):
        write(engine, "outbox", 4)


# --- a metadata with a schema ---


@pytest.fixture
def shop(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    """A database with the empty schema shop, which is not on the search path."""
    monkeypatch.setattr("jobguard.fencing.sqlalchemy._in_schemas", {})
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as transaction:
        transaction.exec_driver_sql("CREATE SCHEMA shop")
    yield engine
    engine.dispose()


def migrate(engine: Engine, metadata: MetaData) -> None:
    """Generate a migration with Alembic, and apply it."""
    with engine.begin() as transaction:
        context = MigrationContext.configure(transaction, opts={"include_schemas": True})
        for step in produce_migrations(context, metadata).upgrade_ops.ops:
            Operations(context).invoke(step)


@on("postgresql")
@pytest.mark.parametrize("has_created_guards", [False, True])
def test_fence_works_with_guard_table_in_a_schema_and_keeps_its_records(
    shop: Engine, has_created_guards: bool
) -> None:
    if has_created_guards:
        create_guards(shop)
        write(shop, "outbox", 9)
    guard_table(metadata := MetaData(schema="shop"))
    migrate(shop, metadata)
    if not has_created_guards:
        write(shop, "outbox", 9)
    # Neither of these may hide the records behind an empty table.
    create_guards(shop)
    migrate(shop, metadata)
    with pytest.raises(Fenced, match="has seen token 9"):
        write(shop, "outbox", 5)
    with shop.begin() as transaction:
        assert move(transaction, holder(9).cluster_id, 77) == 1


@on("postgresql")
def test_records_in_the_schema_stay_there(shop: Engine) -> None:
    table = guard_table(metadata := MetaData(schema="shop"))
    metadata.create_all(shop)
    with shop.begin() as transaction:
        fence(transaction, "outbox", holder(9), table=table)
    migrate(shop, metadata)
    with shop.begin() as transaction, pytest.raises(Fenced, match="has seen token 9"):
        fence(transaction, "outbox", holder(5), table=table)


@on("postgresql")
def test_records_in_a_translated_default_schema_stay_there(shop: Engine) -> None:
    with shop.begin() as transaction:
        transaction.exec_driver_sql("CREATE SCHEMA tenant")
    tenant = shop.execution_options(schema_translate_map={None: "tenant"})
    create_guards(tenant)
    write(tenant, "outbox", 9)
    guard_table(metadata := MetaData(schema="shop"))
    metadata.create_all(shop)
    with pytest.raises(Fenced, match="has seen token 9"):
        write(tenant, "outbox", 5)


@on("postgresql")
def test_a_migration_still_drops_other_tables(shop: Engine) -> None:
    guard_table(metadata := MetaData(schema="shop"))
    with shop.begin() as transaction:
        transaction.exec_driver_sql("CREATE TABLE leftover ()")
    migrate(shop, metadata)
    assert not inspect(shop).has_table("leftover")


@everywhere
def test_django_and_sqlalchemy_share_their_guards(url: str) -> None:
    command = [sys.executable, "-m", "tests.fencing.django_project", url]
    subprocess.run(command, cwd=ROOT, check=True, timeout=240)
    with pytest.raises(Fenced, match="has seen token 9"):
        write(create_engine(url, poolclass=NullPool), "outbox", 5)


# --- a holder that freezes in its transaction ---

IDLE_LIMIT = text("SHOW idle_in_transaction_session_timeout")


@on("postgresql")
def test_a_frozen_holder_loses_its_transaction_to_its_idle_timeout(engine: Engine) -> None:
    with engine.connect() as frozen:
        fence(frozen, "reports", holder(1), idle_timeout=1)
        with engine.begin() as successor:
            successor.execute(text("SET LOCAL lock_timeout = '60s'"))
            fence(successor, "reports", holder(2))
        with pytest.raises(DBAPIError, match=r"idle-in-transaction|closed"):
            frozen.execute(text("SELECT 1"))


@on("postgresql")
@pytest.mark.parametrize(
    ("before", "asked", "during"),
    [
        ("0", None, "0"),
        ("0", 600.5, "600500ms"),
        ("1d", 600, "10min"),
        ("5min", 600, "5min"),
        ("1h", 1e99, "1h"),
    ],
)
def test_an_idle_timeout_only_shortens_the_limit_of_its_own_transaction(
    engine: Engine, before: str, asked: float | None, during: str
) -> None:
    with engine.connect() as connection:
        connection.execute(text(f"SET idle_in_transaction_session_timeout = '{before}'"))
        connection.commit()
        fence(connection, "reports", holder(1), idle_timeout=asked)
        assert connection.scalar(IDLE_LIMIT) == during
        connection.commit()
        assert connection.scalar(IDLE_LIMIT) == before


@on("sqlite", "mariadb")
def test_another_database_warns_once_of_an_idle_timeout(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    fencing._warn_of_no_idle_limit.cache_clear()
    for token in (1, 2):
        with engine.begin() as transaction:
            fence(transaction, "reports", holder(token), idle_timeout=60)
    assert caplog.text.count("only on PostgreSQL") == 1


@on("sqlite")
@pytest.mark.parametrize("wrong", [0, -1, float("nan"), float("inf"), "20s"])
def test_an_idle_timeout_is_a_positive_number(engine: Engine, wrong: Any) -> None:
    with engine.begin() as transaction, pytest.raises(ConfigurationError, match="positive number of seconds"):
        fence(transaction, "reports", holder(1), idle_timeout=wrong)


@on("postgresql")
def test_the_manuals_query_finds_the_open_transaction(engine: Engine) -> None:
    (query,) = blocks((ROOT / "docs" / "locks.md").read_text(), "sql")
    with engine.connect() as frozen, engine.connect() as operator:
        fence(frozen, "reports", holder(1))
        pid = frozen.scalar(text("SELECT pg_backend_pid()"))
        found = operator.exec_driver_sql(query)
        assert [(row.pid, row.state) for row in found] == [(pid, "idle in transaction")]
