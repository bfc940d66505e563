"""The schema creates itself, has a version, and stays small."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from click.testing import CliRunner

from jobguard import Client, observe
from jobguard.cli import main
from jobguard.errors import Compacted, LeaseNotFound, ServerError
from jobguard.postgres.schema import VERSION, WRITE_LOCK
from tests.harness.postgres import Postgres
from tests.harness.stores import eventually
from tests.postgres.conftest import PUT_A, Admin, connections, value


@pytest.mark.slow
def test_ten_hosts_begin_at_once_as_a_plain_role(url: str, admin: Admin) -> None:
    def begin(number: int) -> tuple[int, int]:
        # With a URL of its own, each has connections of its own.
        with Client(f"{url}?keepalives_count={number + 1}", timeout=120) as host:
            return host.put(f"k{number}", "v").revision, host.cluster_id()

    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with ThreadPoolExecutor(10) as hosts:
        begun = hosts.map(begin, range(10))
        eventually(lambda: connections(admin, "wait_event = 'advisory'") == 10, what="all find no schema")
        admin.execute("SELECT pg_advisory_unlock_all()")
        revisions, clusters = zip(*begun, strict=True)
    assert sorted(revisions) == list(range(2, 12))
    assert len(set(clusters)) == 1
    assert value(admin, "SELECT array_agg(extname::text) FROM pg_extension") == ["plpgsql"]


def test_a_team_applies_the_printed_sql_itself(url: str, client: Client, admin: Admin) -> None:
    with psycopg.connect(url) as theirs:
        theirs.execute(CliRunner().invoke(main, ["cluster", "sql"]).stdout)
    assert value(admin, "SELECT jobguard.write_lock()") == WRITE_LOCK
    assert client.put("k", "v").cluster_id == value(admin, "SELECT cluster_id FROM jobguard.store")
    assert value(admin, "SELECT version FROM jobguard.store") == VERSION


def test_a_role_that_may_create_no_schema_needs_an_empty_one(
    client: Client, admin: Admin, database: str
) -> None:
    admin.execute(f"ALTER DATABASE {database} OWNER TO postgres")
    with pytest.raises(ServerError, match="CREATE SCHEMA jobguard AUTHORIZATION"):
        client.put("k", "v")
    admin.execute("CREATE SCHEMA jobguard AUTHORIZATION app")
    assert client.put("k", "v").revision == 2


def test_a_newer_schema_is_refused_in_words(client: Client, admin: Admin) -> None:
    client.put("k", "v")
    admin.execute("UPDATE jobguard.store SET version = 2; DROP FUNCTION jobguard.upkeep")
    with pytest.raises(ServerError, match="has version 2, and this program knows only version 1: upgrade"):
        client.put("k", "w")
    assert value(admin, "SELECT value FROM jobguard.keys") == b"v"


def test_the_settings_of_the_application_do_not_weaken_a_write(
    client: Client, admin: Admin, database: str
) -> None:
    for setting in ("default_transaction_isolation = serializable", "synchronous_commit = off"):
        admin.execute(f"ALTER DATABASE {database} SET {setting}")
    with ThreadPoolExecutor(4) as threads:
        revisions = list(threads.map(lambda _: client.put("k", "v").revision, range(40)))
    assert sorted(revisions) == list(range(2, 42))
    with admin.transaction():
        admin.execute("SET LOCAL synchronous_commit = off")
        admin.execute(f"SELECT {PUT_A}")
        assert value(admin, "SHOW synchronous_commit") == "on"


def test_a_rollback_of_the_application_undoes_nothing_of_ours(url: str, client: Client) -> None:
    with psycopg.connect(url) as application:
        application.execute("CREATE TABLE orders ()")
        client.put("k", "v")
        application.rollback()
    assert client.get("k") is not None


@pytest.mark.slow
def test_old_changes_and_expired_leases_go_without_an_operator(client: Client, admin: Admin) -> None:
    def rows() -> list[int]:
        client.ping()
        tables = ("store", "pulse", "leases", "keys", "changes")
        return [value(admin, f"SELECT count(*) FROM jobguard.{each}") for each in tables]

    for _ in range(2):
        first = client.put("leased", "v", client.grant(3600).id).revision
        admin.execute("UPDATE jobguard.leases SET expires = now()")
        eventually(lambda: client.get("leased") is None, what="the lease expires")
        old = [client.put("k", str(number)).revision for number in range(50)][-1]
        admin.execute("UPDATE jobguard.changes SET at = at - interval '7 min'")
        client.put("k", "recent")
        eventually(lambda: rows() == [1, 1, 0, 1, 2], what="only the recent changes are left")
        assert client.range("k", revision=old).kvs[0].value == b"49"
        with pytest.raises(Compacted), client.watch("k", start_revision=first) as watch:
            watch.poll(60)


@pytest.mark.slow
def test_a_lease_with_many_keys_ends_at_once_and_loses_them_in_steps(client: Client, admin: Admin) -> None:
    def upkeep() -> None:
        admin.execute("UPDATE jobguard.pulse SET at = now() - interval '1 s'")
        admin.execute("SELECT jobguard.upkeep(0, 0, false, true)")

    records, session = client.grant(3600).id, client.grant(600).id
    client.put("record", "v", records)
    client.put("claim", "v", session)
    admin.execute(
        "INSERT INTO jobguard.keys SELECT key || i::text::bytea, 2, 2, 1, lease, value "
        "FROM jobguard.keys, generate_series(2, 5500) i WHERE key = 'record'"
    )
    admin.execute("UPDATE jobguard.leases SET expires = now() - ttl_s * interval '1 s'")
    upkeep()
    assert value(admin, "SELECT count(*) FROM jobguard.keys") == 4500
    assert client.get("claim") is None

    admin.execute("SELECT jobguard.resume()")  # not even a restart brings the lease back
    with pytest.raises(LeaseNotFound):
        client.put("late", "v", records)
    assert value(admin, f"SELECT jobguard.renew_lease({records}) -> 'TTL'") == 0
    assert value(admin, f"SELECT jobguard.describe_lease({records}, false) -> 'TTL'") == -1
    for _ in range(5):
        upkeep()
    assert value(admin, "SELECT (SELECT count(*) FROM jobguard.keys) + count(*) FROM jobguard.leases") == 0
    steps = (
        "SELECT count(*) FROM jobguard.changes WHERE (after).key IS NULL GROUP BY revision ORDER BY revision"
    )
    assert value(admin, f"SELECT ARRAY({steps})") == [1, 1000, 1000, 1000, 1000, 1000, 500]


def test_a_server_that_hides_its_roles_and_databases_works(client: Client, admin: Admin) -> None:
    admin.execute("REVOKE SELECT ON pg_roles, pg_database FROM PUBLIC")
    assert client.put("k", "v").revision == 2
    assert observe.cluster(client).health == "well"


def test_a_key_that_no_index_can_hold_is_refused(client: Client) -> None:
    with pytest.raises(ServerError, match="at most 2048 bytes"):
        client.put("k" * 2049, "v")


@pytest.mark.slow
def test_a_copy_of_the_database_is_another_cluster(server: Postgres, database: str, client: Client) -> None:
    original = client.put("k", "v")
    client.close()
    with Client(server.url_of(server.new_database(template=database)), timeout=60) as staging:
        copied = staging.range("k")
        assert copied.kvs[0].value == b"v"
        assert copied.cluster_id != original.cluster_id
    assert client.range("k").header == original.header
