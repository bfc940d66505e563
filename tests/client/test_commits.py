"""A checkpoint inside a database transaction is stored when that commits."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from jobguard.errors import ConfigurationError
from jobguard.testing import FakeRun, fake_run
from tests.harness.stores import Cluster, Kind


def test_django(stores: Callable[[Kind], Cluster]) -> None:
    command = [sys.executable, Path(__file__).with_name("atomic_project.py"), stores("jobguard").endpoints[0]]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert ended.returncode == 0, ended.stderr


@pytest.fixture
def run() -> Iterator[FakeRun]:
    with fake_run() as run:
        yield run


@pytest.fixture
def session() -> Iterator[Session]:
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        yield session
    engine.dispose()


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
