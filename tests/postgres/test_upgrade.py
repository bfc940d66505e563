"""A program upgrades an older schema, leaves a newer one alone, and refuses requests that it cannot read."""

import hashlib
import re
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from jobguard import Client
from jobguard.doctor.store import check_store
from jobguard.errors import ServerError
from jobguard.postgres import schema
from jobguard.postgres.schema import APPLY, EDITION, WRITE_LOCK, schema_sql
from tests.harness.postgres import Postgres
from tests.harness.stores import eventually
from tests.postgres.conftest import Admin, connections, value
from tests.postgres.old_schema import FUNCTIONS, create_as_0_4, edition


def run(url: str, statements: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statements)


@pytest.fixture
def logins(server: Postgres, database: str, admin: Admin) -> tuple[str, str]:
    """Two roles without any rights."""
    admin.execute(f"CREATE ROLE {database}_1 LOGIN; CREATE ROLE {database}_2 LOGIN")
    return f"{database}_1", f"{database}_2"


def test_each_change_of_the_schema_raises_its_edition() -> None:
    statements = re.sub(r"--.*|\s", "", schema_sql())
    digest = hashlib.sha256(statements.encode()).hexdigest()[:12]
    assert (EDITION, digest) == (6, "eb0ed673d505"), "see schema.py, and then write both values here"


@pytest.mark.slow
def test_ten_hosts_upgrade_at_once_during_a_backup(server: Postgres, url: str, admin: Admin) -> None:
    def begin(number: int) -> int:
        with Client(f"{url}?keepalives_count={number + 1}", timeout=120) as host:
            return host.put(f"k{number}", "v").revision

    create_as_0_4(url)
    before = value(admin, "SELECT store::text FROM jobguard.store")
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with psycopg.connect(url) as backup, ThreadPoolExecutor(10) as hosts:
        backup.execute(
            "LOCK jobguard.store, jobguard.keys, jobguard.leases, jobguard.changes IN ACCESS SHARE MODE"
        )
        begun = hosts.map(begin, range(10))
        eventually(lambda: connections(admin, "wait_event = 'advisory'") == 10, what="all want to upgrade")
        admin.execute("SELECT pg_advisory_unlock_all()")
        assert sorted(begun) == list(range(3, 13))
    assert value(admin, "SELECT store::text FROM jobguard.store") == before
    assert value(admin, "SELECT value FROM jobguard.keys WHERE key = 'a'") == b"old"

    fresh = server.new_database()
    run(server.url_of(fresh), schema_sql())
    with server.admin(fresh) as other:
        assert set(value(admin, FUNCTIONS)) >= set(value(other, FUNCTIONS))


def test_a_write_in_a_form_that_the_schema_cannot_read_is_refused(client: Client, admin: Admin) -> None:
    client.put("k", "v")
    answer = value(admin, """SELECT jobguard.answer('put', '{"key": "YQ==", "value": "b2xk"}', true)""")
    assert "too old for the schema jobguard: upgrade it" in answer
    assert client.get("a") is None


def test_an_older_program_leaves_a_newer_edition_alone(
    url: str, client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as later:
        later.setattr(schema, "EDITION", EDITION + 1)
        run(url, schema_sql())
    run(url, schema_sql())
    assert client.put("k", "v").revision == 2
    assert edition(admin) == EDITION + 1


def test_a_later_program_upgrades_this_edition(
    client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("k", "v")
    for module in ("schema", "database", "installing"):
        monkeypatch.setattr(f"jobguard.postgres.{module}.EDITION", EDITION + 1)
    assert client.put("k", "w").revision == 3
    assert edition(admin) == EDITION + 1


@pytest.mark.slow
def test_a_role_that_may_not_upgrade_is_told_what_to_apply(
    server: Postgres, database: str, url: str, admin: Admin, logins: tuple[str, str]
) -> None:
    admin.execute("ALTER DEFAULT PRIVILEGES FOR ROLE app REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
    create_as_0_4(url)
    for objects in ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL FUNCTIONS IN SCHEMA"):
        admin.execute(f"GRANT ALL ON {objects} jobguard TO {logins[0]}")
    with Client(server.url_of(database, logins[0]), timeout=60) as client:
        with pytest.raises(
            ServerError, match="may not upgrade it: as the role app, run jobguard cluster sql"
        ):
            client.get("a")
        fixes = [each.fix for each in check_store(client) if each.status == "fail"]
        assert fixes == [f"as the role app, run {APPLY}"]
        run(url, schema_sql())
        assert "rights" not in {each.check for each in check_store(client)}
        client.put("a", "new")
        assert client.range("a").kvs[0].version == 2
    assert not value(admin, f"SELECT has_function_privilege('{logins[1]}', 'jobguard.settle()', 'EXECUTE')")


@pytest.mark.slow
def test_an_administrator_upgrades_in_the_name_of_the_owner(url: str, admin: Admin) -> None:
    create_as_0_4(url)
    with admin.transaction():
        admin.execute(schema_sql())
        assert value(admin, "SELECT current_user || current_setting('lock_timeout')") == "postgres0"
    owners = "SELECT array_agg(DISTINCT proowner::regrole::text) FROM pg_proc"
    assert value(admin, f"{owners} WHERE pronamespace = 'jobguard'::regnamespace") == ["app"]


@pytest.mark.parametrize(
    "right",
    [
        "SELECT 'the role owns the database'",
        "ALTER DATABASE {0} OWNER TO postgres; GRANT CREATE ON DATABASE {0} TO app",
        "ALTER DATABASE {0} OWNER TO postgres; CREATE SCHEMA jobguard AUTHORIZATION app",
    ],
)
def test_rotating_logins_of_one_role_all_work(
    server: Postgres, database: str, admin: Admin, logins: tuple[str, str], right: str
) -> None:
    admin.execute(f"{right.format(database)}; GRANT app TO {', '.join(logins)}")
    for revision, login in enumerate(logins, 2):
        with Client(server.url_of(database, login), timeout=60) as client:
            assert client.put("k", login).revision == revision
        admin.execute(f"DROP ROLE {login}")
