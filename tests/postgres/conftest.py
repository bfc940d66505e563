"""One server for all tests, with a new database for each; a server of its own for a test that ends it."""

from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import psycopg
import pytest

from jobguard import Client
from jobguard.postgres.requests import checked
from tests.harness import postgres
from tests.harness.leftovers import threads_ended
from tests.harness.postgres import DRIVERS, Postgres
from tests.harness.stores import Cluster, Kind

Admin = psycopg.Connection[Any]

_PUT = checked("/v3/kv/put", b'{"key": "YQ==", "value": "bmV3"}').body.decode()
PUT_A = f"jobguard.answer('put', '{_PUT}', true)"
"""The call with which a process puts the key "a"."""


@pytest.fixture(scope="session")
def server(stores: Callable[[Kind], Cluster]) -> Postgres:
    (node,) = stores("postgres").nodes
    assert isinstance(node, Postgres)
    return node


@pytest.fixture
def own_server(tmp_path: Path) -> Iterator[Postgres]:
    with postgres.server(tmp_path) as started:
        yield started


@pytest.fixture
def database(server: Postgres) -> Iterator[str]:
    # A thread may still be revoking a lease. Without its database, it would log in during later tests.
    with threads_ended():
        yield (name := server.new_database())
    with server.admin() as admin:
        admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def url(server: Postgres, database: str) -> str:
    return server.url_of(database)


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url, timeout=60) as client:
        yield client


@pytest.fixture
def admin(server: Postgres, database: str) -> Iterator[Admin]:
    with server.admin(database) as connection:
        yield connection


@pytest.fixture(params=DRIVERS)
def each_driver(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.drivers.installed", cache(DRIVERS[request.param]))


def value(admin: Admin, query: str) -> Any:
    (found,) = admin.execute(query).fetchone() or (None,)
    return found


def connections(admin: Admin, having: str = "true") -> int:
    """Count jobguard's connections to the database."""
    ours = "datname = current_database() AND application_name = 'jobguard'"
    return int(value(admin, f"SELECT count(*) FROM pg_stat_activity WHERE {ours} AND {having}"))


def let_the_wait_end(admin: Admin) -> None:
    """Let the time pass in which the database waits for clients after a failover or a copy."""
    admin.execute("SELECT jobguard.upkeep(0, 0, false, true); UPDATE jobguard.doubt SET until = now()")
