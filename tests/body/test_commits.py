"""A checkpoint inside a database transaction is stored when that commits."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, create_engine, insert, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from jobguard.body.commits import Commits
from jobguard.errors import ConfigurationError
from jobguard.runs.checkpoints import Position
from jobguard.testing import FakeRun, fake_run
from tests.harness.stores import Cluster, Kind


@pytest.mark.slow
def test_django(stores: Callable[[Kind], Cluster]) -> None:
    command = [sys.executable, Path(__file__).with_name("atomic_project.py"), stores("jobguard").endpoints[0]]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert ended.returncode == 0, ended.stderr


@pytest.fixture
def run() -> Iterator[FakeRun]:
    with fake_run() as run:
        yield run


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    paid: Mapped[bool] = mapped_column(default=False)


@pytest.fixture
def session() -> Iterator[Session]:
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture
def connection(session: Session) -> Iterator[Connection]:
    with session.get_bind().engine.connect() as connection:
        yield connection


def test_a_session_stores_what_it_commits(run: FakeRun, session: Session) -> None:
    run.checkpoint(1, session=session)
    with session.begin():
        with session.begin_nested():
            run.checkpoint(2, session=session)
        with session.begin_nested() as savepoint:
            run.checkpoint(3, session=session)
            savepoint.rollback()
        assert run.checkpoints == [1]
    assert run.checkpoints == [1, 2]


def test_a_body_whose_session_only_reads_is_warned_that_it_cannot_resume(
    session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    commits = Commits(lambda *_: None)
    session.execute(text("select 1"))
    assert commits.hold_back(Position.of(1, None, None), session)
    commits.close()
    assert "leave out session" in caplog.text


@pytest.mark.parametrize("end", ["rollback", "close"])
def test_a_session_that_does_not_commit_stores_nothing(run: FakeRun, session: Session, end: str) -> None:
    with session.begin_nested():
        run.checkpoint(1, session=session)
    getattr(session, end)()
    with session.begin():
        pass
    assert run.checkpoints == []


def test_a_late_commit_does_not_move_the_checkpoint_back(run: FakeRun, session: Session) -> None:
    with session.begin():
        run.checkpoint(1, session=session)
        run.checkpoint(2)
    assert run.checkpoints == [2]


def test_reading_an_id_after_the_commit_holds_no_checkpoint_back(run: FakeRun, session: Session) -> None:
    session.add_all(invoices := [Invoice(id=number) for number in (1, 2, 3)])
    for invoice in invoices:
        invoice.paid = True
        session.commit()
        run.checkpoint(invoice.id, session=session)
    session.rollback()
    assert run.checkpoints == [1, 2, 3]


def test_a_rollback_drops_a_checkpoint_that_came_before_the_write(run: FakeRun, session: Session) -> None:
    session.get(Invoice, 1)
    run.checkpoint(1, session=session)
    session.add(Invoice(id=1))
    session.rollback()
    assert run.checkpoints == []


@pytest.mark.slow
def test_a_checkpoint_sends_no_statement_that_could_abort_the_transaction(
    run: FakeRun, stores: Callable[[Kind], Any]
) -> None:
    """Other databases speak PostgreSQL's protocol, but lack some of its functions."""
    (server,) = stores("postgres").nodes
    with server.admin(name := server.new_database()) as admin:
        admin.execute("alter function txid_current_if_assigned rename to missing")
    engine = create_engine(server.url_of(name).replace("://", "+psycopg://"))
    with Session(engine) as session:
        session.execute(text("select lo_create(0)"))
        run.checkpoint(1, session=session)
        session.commit()
        written = session.scalar(text("select count(*) from pg_largeobject_metadata"))
    engine.dispose()
    assert (run.checkpoints, written) == ([1], 1)


WORK: dict[str, Callable[[Session, Invoice], Any]] = {
    "a change": lambda _, invoice: setattr(invoice, "paid", True),
    "a new row": lambda session, _: session.add(Invoice(id=2)),
    "a deletion": lambda session, invoice: session.delete(invoice),
    "a flush": lambda session, invoice: (session.delete(invoice), session.flush()),
    "a statement": lambda session, _: session.execute(insert(Invoice).values(id=2)),
    "a query, which may write": lambda session, _: session.execute(text("select 1")),
    "a bulk write": lambda session, _: session.bulk_save_objects([Invoice(id=2)]),
    "a cursor": lambda session, _: session.connection().connection.cursor().execute("delete from invoices"),
}


@pytest.mark.parametrize("work", WORK)
def test_any_work_after_a_reload_holds_the_checkpoint_back(run: FakeRun, session: Session, work: str) -> None:
    session.add(invoice := Invoice(id=1))
    run.checkpoint("before", session=session)
    session.commit()
    assert invoice.id == 1
    WORK[work](session, invoice)
    run.checkpoint("after", session=session)
    session.rollback()
    assert run.checkpoints == ["before"]


def book(run: FakeRun, connection: Connection, number: int, **options: Any) -> None:
    with Session(connection, **options) as session, session.begin():
        session.add(Invoice(id=number))
        run.checkpoint(number, session=session)


@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
def test_a_session_in_the_transaction_of_a_connection_waits_for_that(
    run: FakeRun, connection: Connection, mode: str
) -> None:
    with connection.begin():
        book(run, connection, 1, join_transaction_mode=mode)
        with connection.begin_nested() as savepoint:
            book(run, connection, 2, join_transaction_mode=mode)
            savepoint.rollback()
    with connection.begin() as transaction:
        book(run, connection, 3, join_transaction_mode=mode)
        transaction.rollback()
    with connection.begin():
        book(run, connection, 4, join_transaction_mode=mode)
    book(run, connection, 5)
    assert run.checkpoints == [1, 4, 5]


def test_the_transaction_around_a_test_counts_as_committed(run: FakeRun, connection: Connection) -> None:
    connection.begin()
    book(run, connection, 1)
    assert run.checkpoints == [1]


def test_a_scoped_session(run: FakeRun) -> None:
    scoped = scoped_session(sessionmaker())
    with scoped.begin():
        run.checkpoint(1, session=scoped)
        assert run.checkpoints == []
    assert run.checkpoints == [1]


async def test_an_async_session() -> None:
    with fake_run() as run:
        async with AsyncSession() as session, session.begin():
            run.checkpoint(1, session=session)
            assert run.checkpoints == []
        assert run.checkpoints == [1]


def test_a_connection_is_refused(run: FakeRun, session: Session) -> None:
    with pytest.raises(ConfigurationError, match="not Connection: without one, commit first"):
        run.checkpoint(1, session=session.connection())


def test_a_checkpoint_that_is_nested_too_deeply_is_refused(run: FakeRun) -> None:
    value: list[object] = []
    for _ in range(600):
        value = [value]
    with pytest.raises(ConfigurationError, match="nested too deeply"):
        run.checkpoint(value)
