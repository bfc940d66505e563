"""`doctor` names what is wrong with a database, and the statement that it prints fixes it."""

import re
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from jobguard import Client
from jobguard.doctor.findings import Finding
from jobguard.doctor.store import check_store
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.worker import Worker
from tests.harness.postgres import Postgres, pgbouncer
from tests.postgres.conftest import Admin


@pytest.fixture
def url(server: Postgres, database: str, admin: Admin) -> str:
    """The database belongs to a role of the same name, whose limits concern no other test."""
    admin.execute(f"CREATE ROLE {database} LOGIN; ALTER DATABASE {database} OWNER TO {database}")
    return server.url_of(database, database)


@pytest.fixture(autouse=True)
def no_restore_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.installing.WAIT_S", 0)


def findings(url: str, check: str) -> list[Finding]:
    with Client(url, timeout=60) as client:
        return [each for each in check_store(client) if each.check == check and "fsync" not in each.text]


def add_worker(client: Client) -> None:
    worker = Worker(worker="w", host="h", pid=1, since=datetime.now(UTC), pool="prefork", concurrency=8)
    client.put(Keys(client.namespace).worker("w"), encode(worker))


def test_workers_that_share_a_name_each_need_their_connections(url: str) -> None:
    with Client(url, timeout=60) as client:
        add_worker(client)
        keys = Keys(client.namespace)
        client.put(keys.namesake("w", "another"), client.prefix(keys.prefix("workers")).kvs[0].value)
    (found,) = findings(url, "connections")
    assert "jobguard needs 19," in found.text


def test_each_process_of_apscheduler_needs_its_connection(url: str) -> None:
    at = datetime.now(UTC)
    job = OnceJob(job="sync", task="t", text="", fingerprint="", since=at, latest=at, attended=True)
    with Client(url, timeout=60) as client, ExitStack() as schedulers:
        client.put(Keys(client.namespace).once("sync"), encode(job))
        for _ in range(3):
            schedulers.enter_context(psycopg.connect(url, application_name="jobguard"))
        (finding,) = findings(url, "connections")
    assert "jobguard needs 4, with 3 for APScheduler's and other processes" in finding.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "check", "status", "text"),
    [
        ("ALTER DATABASE {0} SET default_transaction_read_only = on", "database", "fail", "are read-only"),
        (
            "DROP SCHEMA jobguard CASCADE; ALTER DATABASE {0} OWNER TO postgres",
            *("rights", "fail", "may not create the schema"),
        ),
        ("REASSIGN OWNED BY {0} TO postgres", "rights", "fail", "lacks privileges on the schema"),
        ("REVOKE DELETE ON jobguard.changes FROM {0}", "rights", "fail", "lacks privileges on the schema"),
        (
            "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA jobguard FROM PUBLIC, {0}",
            *("rights", "fail", "lacks privileges on the schema"),
        ),
        (
            "CREATE ROLE {0}_shared; CREATE ROLE {0}_old; GRANT {0}_shared TO {0}, {0}_old; "
            "REASSIGN OWNED BY {0} TO {0}_old; ALTER DATABASE {0} OWNER TO {0}_shared",
            *("rights", "fail", r"belongs to the login \w+_old, and not to \w+_shared"),
        ),
        ("ALTER DATABASE {0} SET synchronous_commit = off", "durability", "warn", "synchronous_commit = off"),
        ("ALTER ROLE {0} CONNECTION LIMIT 5", "connections", "warn", "has 5 connections left .* needs 10,"),
        ("ALTER DATABASE {0} CONNECTION LIMIT 5", "connections", "warn", "has 4 connections left"),
    ],
)
def test_the_printed_statement_fixes_a_mistake(
    url: str, database: str, admin: Admin, mistake: str, check: str, status: str, text: str
) -> None:
    with Client(url, timeout=60) as client:
        add_worker(client)
    admin.execute(mistake.format(database))
    (found,) = findings(url, check)
    assert found.status == status
    assert re.search(text, found.text)
    admin.execute(found.fix.partition(": ")[2])
    assert all(each.status == "pass" for each in findings(url, check))
    with Client(url, timeout=60) as client:
        assert client.put("k", "v").revision


def test_a_full_connection_limit_is_named(url: str, database: str, admin: Admin) -> None:
    admin.execute(f"ALTER ROLE {database} CONNECTION LIMIT 0")
    (found,) = findings(url, "endpoints")
    assert (found.status, "too many connections for role" in found.text) == ("fail", True)
    assert "CONNECTION LIMIT" in found.fix


def test_a_server_that_does_not_sync_is_named(client: Client) -> None:
    assert [each.status for each in check_store(client) if "fsync = off" in each.text] == ["warn"]


@pytest.mark.release
def test_the_limits_of_the_server_do_not_count_behind_a_pooler(server: Postgres, database: str) -> None:
    with pgbouncer(server, database) as pooler:
        (found,) = findings(pooler.url, "connections")
    assert (found.status, "a pooler" in found.text) == ("pass", True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Did not recognize type")
def test_it_warns_until_alembic_has_the_filter_that_spares_our_tables(
    url: str, admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with Client(url, timeout=60) as client:
        client.put("k", "v")
    admin.execute("CREATE TABLE alembic_version ()")
    assert findings(url, "alembic") == []
    admin.execute("CREATE SCHEMA billing CREATE TABLE invoices ()")
    (warning,) = findings(url, "alembic")
    fix = warning.fix.partition("env.py: ")[2]
    assert fix in (Path(__file__).parents[2] / "docs" / "containers.md").read_text()

    (script := tmp_path / "app" / "alembic" / "env.py").parent.mkdir(parents=True)
    engine = sqlalchemy.create_engine(
        re.sub(r"^\w+", "postgresql+psycopg", url), poolclass=sqlalchemy.NullPool
    )
    for options, drops in (
        ("", False),
        ("include_schemas=True", True),
        (f"include_schemas=True, {fix}", False),
        ("include_schemas=True, include_name=lambda name, *_: name != 'spatial_ref_sys'", True),
        ("**as_flask_migrate_passes_them", True),
    ):
        script.write_text(f"context.configure({options})")
        assert bool(findings(url, "alembic")) == drops
        with engine.connect() as connection:
            opts = eval(f"dict({options})", {"as_flask_migrate_passes_them": {"include_schemas": True}})
            context = MigrationContext.configure(connection, opts=opts)
            changes = compare_metadata(context, sqlalchemy.MetaData())
        assert any(each[1].schema == "jobguard" for each in changes if each[0] == "remove_table") == drops
