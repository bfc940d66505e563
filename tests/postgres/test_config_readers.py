"""A reader of the live configuration creates no schema, and needs only one connection."""

import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from jobguard import Client, Config, observe
from jobguard.postgres import pool
from tests.harness.postgres import Postgres, tool
from tests.harness.stores import eventually
from tests.postgres.commands import run
from tests.postgres.conftest import Admin, connections, value

pytestmark = pytest.mark.slow


def has_schema(admin: Admin) -> bool:
    return bool(value(admin, "SELECT to_regnamespace('jobguard') IS NOT NULL"))


def test_a_reader_gets_the_defaults_until_a_restore_has_brought_the_schema(
    server: Postgres, url: str, client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = server.url_of(server.new_database())
    with Client(original, timeout=60) as writer:
        for host in ("db1", "db2"):
            writer.put(writer.key("config", "db", "host"), host)
    archive = tool("pg_dump", "--format=custom", original).stdout
    monkeypatch.setattr("jobguard.live_config.follower.RETRY_S", 0.05)
    monkeypatch.setattr(client, "prefix", load := Mock(wraps=client.prefix))
    heard: list[object] = []
    with closing(Config("db", client)) as config:
        config.on_change(lambda _, host: heard.append(host))
        assert config.get("host", "default") == "default"
        eventually(lambda: load.call_count > 3 or has_schema(admin))
        assert not has_schema(admin)
        restored = tool("pg_restore", "--single-transaction", "--no-owner", "-d", url, stdin=archive)
        assert (restored.returncode, restored.stderr) == (0, b"")
        eventually(lambda: heard)
        assert (config["host"], heard) == ("db2", ["db2"])


def test_a_write_creates_the_schema_and_the_reader_follows(client: Client, admin: Admin) -> None:
    with closing(Config("db", client)) as config:
        assert not config
        assert not has_schema(admin)
        config["host"] = "db2"
        assert config["host"] == "db2"
        eventually(lambda: observe.config_status(client).is_applied)


def test_a_poll_waits_for_a_slow_report_instead_of_opening_a_connection(
    server: Postgres, database: str, client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(Config("db", client)) as config, server.admin(database) as writer:
        config["host"] = "db1"
        eventually(lambda: observe.config_status(client).is_applied)
        own = config._values().mirror._reader().reporter
        (shared,) = {channel._database for channel in client.endpoints.nodes[0]._idle}
        eventually(lambda: shared.pool.close_idle(keep=1) or connections(admin) == 1)
        monkeypatch.setattr(pool, "BUSY_S", 0.0)
        monkeypatch.setattr(shared, "ask", ask := Mock(wraps=shared.ask))
        with writer.transaction():
            writer.execute("SELECT pg_advisory_xact_lock(jobguard.write_lock())")
            own.doubt()
            own.notify()
            eventually(lambda: connections(admin, "wait_event = 'advisory'"), what="the waiting report")
            before = ask.call_count
            eventually(lambda: ask.call_count > before + 1, what="two polls")
            assert connections(admin) == 1


def test_a_dismissed_reader_returns_and_sees_a_whole_change_undone(url: str, client: Client) -> None:
    with closing(Config("db", client)) as config:
        assert run(url, "config set db/host=db2 db/port=1").exit_code == 0
        change = observe.config_value(client, "db/host").revision
        assert run(url, "config set db/user shop").exit_code == 0
        assert dict(config.items()) == {"host": "db2", "port": 1, "user": "shop"}
        eventually(lambda: observe.config_status(client).is_applied)
        assert run(url, f"config dismiss {socket.gethostname()}").exit_code == 0
        eventually(lambda: observe.config_status(client).is_applied, what="the reader's return")
        assert run(url, f"config rollback --change {change} --wait").exit_code == 0
        assert dict(config.items()) == {"user": "shop"}
