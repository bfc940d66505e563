"""A restore succeeds while jobguard's processes run, and what it leaves behind heals or gets a sentence."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

import psycopg
import pytest

from jobguard import Client, observe
from jobguard.errors import JobguardError
from jobguard.postgres import installing
from jobguard.postgres.schema import schema_sql
from jobguard.settings import Settings
from jobguard_webui import create_app
from jobguard_webui.app import alarm_senders
from tests.harness.ports import REFUSING
from tests.harness.postgres import Postgres, tool
from tests.harness.stores import eventually
from tests.postgres.commands import run
from tests.postgres.conftest import Admin, connections, value
from tests.postgres.old_schema import FUNCTIONS, create_as_0_4


def dump(url: str, *options: str) -> bytes:
    ended = tool("pg_dump", "--format=custom", *options, url)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def restore(url: str, archive: bytes, *options: str) -> None:
    ended = tool("pg_restore", "--no-owner", "-d", url, *options, stdin=archive)
    assert (ended.returncode, ended.stderr) == (0, b"")


def refusal(url: str) -> str:
    """Return the reason for which a write of this process fails. Its first try may take long."""

    def reason() -> str:
        with Client(url, timeout=0.3) as impatient, pytest.raises(JobguardError) as error:
            impatient.put("during", "v")
        return str(error.value) if "jobguard cluster sql" in str(error.value) else ""

    return eventually(reason, 60, "a sentence about the schema")


def has_schema(admin: Admin) -> bool:
    return bool(value(admin, "SELECT to_regnamespace('jobguard') IS NOT NULL"))


def notices(url: str) -> list[str]:
    with Client(url, timeout=60) as client:
        return [each.check for each in observe.cluster(client).notices]


@contextmanager
def writing(url: str) -> Iterator[None]:
    """Keep writing in another thread, whatever the database answers."""

    def write() -> None:
        with Client(url, timeout=5) as client:
            while not done.is_set():
                with suppress(JobguardError):
                    client.put("busy", "v")

    done = Event()
    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield
        finally:
            done.set()
        writer.result()


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.4.0", "this"])
def test_a_process_keeps_out_of_each_step_of_a_restore(url: str, admin: Admin, release: str) -> None:
    if release == "0.4.0":
        create_as_0_4(url)
    else:
        with Client(url, timeout=60) as client:
            client.put("a", "old")
    archive = dump(url)
    with Client(url, timeout=60) as client:
        client.put("a", "later")
    admin.execute("DROP SCHEMA jobguard CASCADE")

    assert installing.GONE in refusal(url)
    for section in ("pre-data", "data"):
        restore(url, archive, f"--section={section}")
        assert installing.INCOMPLETE in refusal(url)
    restore(url, archive, "--section=post-data")
    with Client(url, timeout=60) as client:
        assert [(kv.key, kv.value) for kv in client.prefix("").kvs] == [(b"a", b"old")]
    assert notices(url) == ["lost writes"]


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--single-transaction",)])
def test_a_clean_restore_succeeds_under_a_writer(url: str, client: Client, options: tuple[str, ...]) -> None:
    client.put("busy", "v")
    client.put("k", "dumped")
    archive = dump(url)
    client.put("k", "later")
    with writing(url):
        restore(url, archive, "--clean", "--if-exists", *options)
    with Client(url, timeout=60) as after:
        assert after.range("k").kvs[0].value == b"dumped"
    assert notices(url) == ["lost writes"]


@pytest.mark.slow
def test_a_dump_of_an_older_release_is_upgraded_again(url: str, client: Client, admin: Admin) -> None:
    """`--clean` cannot drop the schema, because the dump does not know the newer functions."""
    create_as_0_4(url)
    archive = dump(url)
    client.put("a", "later")
    upgraded = value(admin, FUNCTIONS)
    assert b"cannot drop schema jobguard" in tool("pg_restore", "--clean", "-d", url, stdin=archive).stderr
    assert notices(url) == ["lost writes"]
    assert value(admin, FUNCTIONS) == upgraded


def test_a_request_holds_no_table_while_it_waits_long_for_a_restore(
    url: str, client: Client, admin: Admin
) -> None:
    client.put("k", "v")
    with ThreadPoolExecutor(1) as thread, admin.transaction():
        admin.execute("LOCK jobguard.keys")
        written = thread.submit(client.put, "k", "w")
        waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'jobguard.keys'::regclass"
        eventually(lambda: value(admin, waits), what="the request waits")
        admin.execute("SET LOCAL deadlock_timeout = '1h'; LOCK jobguard.store")
    assert written.result().revision == 3
    eventually(lambda: connections(admin) == 1, what="the failed requests' connections have reported")
    assert value(admin, "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0


def test_the_schema_comes_back_if_no_restore_brings_it(
    url: str, client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("k", "v")
    monkeypatch.setattr(installing, "WAIT_S", 0)
    admin.execute("DROP SCHEMA jobguard CASCADE")
    assert installing.GONE in refusal(url)
    admin.execute("CREATE TABLE orders ()")
    with Client(url, timeout=60) as after:
        assert after.put("k", "v").revision == 2


@pytest.mark.parametrize(
    "line", ["status", "doctor", "health", "jobs", "runs list", "cluster status", "notify status", "workers"]
)
def test_a_command_that_only_reads_creates_no_schema(
    url: str, admin: Admin, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without a cluster id, `health` would count the beats of other tests, whose pulses are in that folder.
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    without = run(url, line)
    assert not has_schema(admin)
    with psycopg.connect(url) as connection:
        connection.execute(schema_sql())
    assert without.exit_code == run(url, line).exit_code
    assert "Error" not in without.output
    assert "All is well" not in without.output
    assert line != "status" or "start nothing until that is done" in without.output


@pytest.mark.slow
def test_no_request_for_a_page_creates_the_schema_but_a_change_does(client: Client, admin: Admin) -> None:
    browser, ours = create_app(client, token="right").test_client(), {"Sec-Fetch-Site": "same-origin"}
    assert browser.get("/metrics", headers={"Authorization": "Bearer made-up"}).status_code == 401
    browser.post("/sign-in", data={"token": "right"}, headers=ours)
    pages = "readyz", "", "schedules/", "runs/", "workers/", "locks/", "audit/", "cluster/", "cluster/doctor"
    assert {browser.get(f"/{page}").status_code for page in pages} == {200}
    assert not has_schema(admin)
    with client.lock("of the site's own code"):
        assert "of the site" in browser.get("/locks/").text


def test_reading_the_settings_creates_no_schema(
    url: str, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Quotes around the namespace make a process ask whether an older release has its data there."""
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", url)
    monkeypatch.setenv("JOBGUARD_NAMESPACE", '"shop"')
    assert Settings.from_environment().namespace == "shop"
    assert not has_schema(admin)


def test_the_web_uis_alarms_wait_for_the_schema(
    client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[Callable[[], bool]] = []
    monkeypatch.setattr("jobguard_webui.app.senders", lambda *given: asked.append(given[-1]))
    alarm_senders(Settings(), client)
    with Client(f"postgres://app@{REFUSING}/shop", timeout=0.1) as away:
        alarm_senders(Settings(), away)
        may_send, in_an_outage = asked
        assert in_an_outage()
    assert not may_send()
    assert not has_schema(admin)
    client.put("k", "v")
    assert may_send()


def test_a_watch_backs_off_and_logs_once_while_the_database_is_empty(
    client: Client, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    client.put("k", "v")
    (node,) = client.endpoints.nodes
    with client.watch("k") as watch, caplog.at_level("INFO", "jobguard"):
        admin.execute("DROP SCHEMA jobguard CASCADE")
        eventually(lambda: watch.poll(0.05) or node.failures >= 3)
    assert caplog.text.count("reconnecting") == 1


def test_a_command_that_writes_creates_the_schema(url: str) -> None:
    assert run(url, "config put k v").exit_code == 0


@pytest.mark.slow
def test_a_copy_without_the_data_starts_afresh(server: Postgres, url: str, client: Client) -> None:
    original = client.put("k", "v")
    restore(copy := server.url_of(server.new_database()), dump(url, "--schema-only"))
    assert notices(copy) == []
    with Client(copy, timeout=60) as staging:
        assert staging.put("k", "v").cluster_id != original.cluster_id


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM jobguard.store",
        "INSERT INTO jobguard.store (version, cluster_id) VALUES (1, 7); "
        "INSERT INTO jobguard.pulse SELECT * FROM jobguard.pulse",
    ],
)
@pytest.mark.parametrize("release", ["0.4.0", "this"])
def test_a_store_without_exactly_one_row_becomes_a_new_cluster(
    url: str, admin: Admin, damage: str, release: str
) -> None:
    create_as_0_4(url)
    if release == "this":
        admin.execute(schema_sql())
    before = value(admin, "SELECT cluster_id FROM jobguard.store")
    admin.execute(damage)
    with Client(url, timeout=60) as client:
        kept = client.range("a")
        assert kept.cluster_id not in (before, 7)
        assert client.put("k", "v").revision > kept.kvs[0].mod_revision
    assert value(admin, "SELECT count(*) FROM jobguard.store") == 1
    assert notices(url) == ["lost writes"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage", ["broke off", "DROP TABLE jobguard.pulse", "DROP FUNCTION jobguard.transact"]
)
def test_the_printed_sql_repairs_an_incomplete_schema(
    url: str, client: Client, admin: Admin, damage: str
) -> None:
    client.put("k", "v")
    if damage == "broke off":
        restore(url, dump(url), "--section=pre-data", "--section=data", "--clean")
    else:
        admin.execute(damage)
    assert installing.INCOMPLETE in refusal(url)
    assert tool("psql", "-v", "ON_ERROR_STOP=1", url, stdin=schema_sql().encode()).returncode == 0
    with Client(url, timeout=60) as after:
        after.put("other", "v")
        assert after.range("k").kvs[0].value == b"v"
