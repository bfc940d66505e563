"""A backup or a logical replica that jobguard's schema breaks is named, with a fix that works."""

import re
from datetime import timedelta

import psycopg
import pytest

from jobguard import Client, observe
from jobguard.observe.health.concern import LASTS
from tests.harness.postgres import Postgres, tool
from tests.postgres.commands import run
from tests.postgres.conftest import Admin


@pytest.fixture
def backup(url: str, database: str, admin: Admin) -> str:
    """A login that may read the application's tables."""
    with psycopg.connect(url) as application:
        application.execute("CREATE TABLE orders (id int PRIMARY KEY)")
    role = f"{database}_backup"
    admin.execute(f"CREATE ROLE {role} LOGIN; GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
    return role


def problems(client: Client) -> set[str]:
    return {each.kind for each in observe.status(client).attention} - {"no leader"}


@pytest.mark.slow
def test_a_backup_that_would_fail_is_named_until_it_works(
    server: Postgres,
    database: str,
    url: str,
    client: Client,
    admin: Admin,
    backup: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def dump_works() -> bool:
        return tool("pg_dump", server.url_of(database, backup)).returncode == 0

    warning = f"A full pg_dump by the role {backup} fails "
    assert re.search(f"warn +backups .*{warning}", run(url, "doctor").output)
    assert dump_works()

    client.put("k", "v")
    assert not dump_works()
    assert warning in caplog.text
    assert warning in run(url, "doctor").output
    said = run(url, "status").output
    assert warning in said

    admin.execute(said.partition("such a role, run in psql:\n")[2].splitlines()[0])
    assert dump_works()
    assert problems(client) == set()


@pytest.mark.parametrize(
    "change",
    [
        "GRANT pg_read_all_data TO {0}",
        "GRANT INSERT ON orders TO {0}",
        "ALTER ROLE {0} NOLOGIN",
        "CREATE TABLE secrets ()",
    ],
)
def test_other_roles_are_not_named(client: Client, admin: Admin, backup: str, change: str) -> None:
    admin.execute(change.format(backup))
    assert problems(client) == set()


@pytest.mark.slow
def test_a_publication_of_all_tables_is_named_until_it_is_acknowledged(
    url: str, client: Client, admin: Admin, backup: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.execute('CREATE PUBLICATION "All" FOR ALL TABLES; CREATE PUBLICATION few FOR TABLE orders')
    assert re.search(r'warn +replicas .*the publication "All"\. ', run(url, "doctor").output)
    assert problems(client) == {"backup role", "publication"}
    assert run(url, "acknowledge publication").exit_code == 0

    later = client.store_time() + LASTS + timedelta(days=1)
    monkeypatch.setattr(Client, "store_time", lambda _: later)
    assert run(url, 'acknowledge "backup role"').exit_code == 0  # which deletes old acknowledgements
    assert problems(client) == set()
    assert "publication" not in run(url, "doctor").output
