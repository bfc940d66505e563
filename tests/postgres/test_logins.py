"""A slow login is finished, and a database that refuses us is spared."""

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from jobguard import Client
from jobguard.client import put_op
from jobguard.doctor.store import check_store
from jobguard.errors import JobguardError, Unavailable
from jobguard.postgres import login
from jobguard.postgres.link import Link, Parameters
from jobguard.postgres.refusals import Refusals
from tests.harness.clocks import HOUR_S
from tests.harness.postgres import Postgres
from tests.harness.proxy import proxied
from tests.harness.stores import eventually
from tests.postgres.conftest import Admin, connections

pytestmark = pytest.mark.usefixtures("each_driver")


@pytest.fixture
def logins(database: str, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Has an item for each login to the test's database that begins."""
    begun: list[object] = []

    def counted(parameters: Parameters) -> Link:
        if parameters["dbname"] == database:
            begun.append(parameters)
        return Link(parameters)

    monkeypatch.setattr(login, "Link", counted)
    return begun


def test_a_login_that_outlasts_several_requests_is_finished(
    url: str, logins: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login, "LOGIN_TIMEOUT_S", HOUR_S)
    with proxied(url) as wire, Client(wire.url, timeout=60) as client:
        wire.freeze()
        for _ in range(3):
            with pytest.raises(Unavailable, match="timed out while logging in"):
                client.txn(timeout=0.2)
        wire.thaw()
        client.put("k", "v")  # which also creates the schema
        assert len(logins) == 1


@pytest.mark.parametrize("ask", [Client.ping, lambda client: next(check_store(client))])
def test_connect_timeout_counts_where_it_is_longer_than_a_requests_timeout(
    url: str, client: Client, ask: Callable[[Client], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    client.ping()
    monkeypatch.setattr("jobguard.etcd.endpoints.HURRY_S", 0)
    monkeypatch.setattr("jobguard.doctor.store._TIMEOUT_S", 0)
    waits, wait = [], login.PendingLogin.wait
    with proxied(url) as wire, Client(f"{wire.url}?connect_timeout=3600", timeout=1) as slow:

        def wait_and_thaw(self: login.PendingLogin, deadline: float) -> Link | None:
            waits.append(deadline)
            if deadline > waits[0] + slow.timeout:
                wire.thaw()
            return wait(self, deadline)

        monkeypatch.setattr(login.PendingLogin, "wait", wait_and_thaw)
        wire.freeze()
        assert getattr(ask(slow), "status", "pass") == "pass"


def test_a_silent_login_ends_at_connect_timeout(url: str) -> None:
    with proxied(url) as wire, Client(f"{wire.url}?connect_timeout=1") as client:
        wire.freeze()
        with pytest.raises(Unavailable, match=r"connect_timeout=1: timed out$"):
            client.endpoints.page("/postgresql", HOUR_S)


def test_a_login_that_no_request_continues_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.pool.SPARE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = Client(f"postgres://app@127.0.0.1:{silent.getsockname()[1]}/app?connect_timeout=1")
        with pytest.raises(Unavailable):
            client.txn(timeout=0.2)
        with silent.accept()[0] as accepted:
            accepted.settimeout(60)
            assert len(accepted.recv(1000, socket.MSG_WAITALL)) < 1000  # the greeting, and then the end


def test_a_silent_address_does_not_hide_the_next_one(
    server: Postgres, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login, "LOGIN_TIMEOUT_S", HOUR_S)
    monkeypatch.setattr(login, "NEXT_ADDRESS_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = f"127.0.0.1:{silent.getsockname()[1]},localhost:{server.port}"
        with Client(f"postgres://app@{hosts}/{database}", timeout=60) as client:
            client.put("k", "v")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refuse", "words"),
    [
        ("SET default_transaction_read_only = on", "read-only: .* its disk may be full"),
        ("CONNECTION LIMIT 0", "too many connections for database"),
    ],
)
def test_a_database_that_refuses_us_is_spared_by_all_threads(
    server: Postgres,
    database: str,
    client: Client,
    admin: Admin,
    logins: list[object],
    monkeypatch: pytest.MonkeyPatch,
    refuse: str,
    words: str,
) -> None:
    now = SimpleNamespace(s=5.0)
    monkeypatch.setattr("jobguard.postgres.refusals.time", SimpleNamespace(monotonic=lambda: now.s))
    client.put("k", "v")
    client.close()
    logins.clear()
    admin.execute(f"ALTER DATABASE {database} {refuse}")
    logged = len(server.said())
    waits, wait = [], login.PendingLogin.wait

    def note_and_wait(self: login.PendingLogin, deadline: float) -> Link | None:
        waits.append(deadline)
        return wait(self, deadline)

    monkeypatch.setattr(login.PendingLogin, "wait", note_and_wait)

    def ask(_: object = None) -> None:
        with pytest.raises(Unavailable, match=words):
            client.txn(timeout=0.1)

    def is_paused() -> bool:
        """Whether a request neither begins a login nor continues a slow one."""
        before = len(waits)
        with suppress(Unavailable):
            client.txn(timeout=0.5)
        return len(waits) == before

    eventually(is_paused, what="the logins pause")
    before = len(logins)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(ask, range(16)))
    assert 1 < len(logins) == before <= 6
    assert "STATEMENT" not in server.said()[logged:]

    admin.execute(f"ALTER DATABASE {database} RESET ALL; ALTER DATABASE {database} CONNECTION LIMIT -1")
    now.s += 1
    client.put("k", "v")
    eventually(lambda: connections(admin) == 1, what="one connection")


@pytest.mark.slow
def test_a_statement_that_is_always_refused_is_not_repeated_without_pause(
    client: Client, admin: Admin, server: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.postgres.refusals.time", SimpleNamespace(monotonic=lambda: 5.0))
    client.put("k", "v")
    admin.execute("ALTER TABLE jobguard.keys ADD CONSTRAINT always_refused CHECK (false) NOT VALID")
    logged = len(server.said())

    def write(timeout_s: float) -> int:
        """Try to write, and return how often the server has refused so far."""
        with pytest.raises(JobguardError):
            client.txn([], [put_op("k", "w")], timeout=timeout_s)
        return server.said()[logged:].count("violates check constraint")

    # On a busy host, a short request may time out before the server refuses it.
    timeouts_s = (0.1 * 2**tries for tries in count())
    eventually(lambda: write(next(timeouts_s)), what="the first refusal")
    refusals = [write(0.1) for _ in range(20)]
    assert 1 <= refusals[-1] <= 6


def test_after_a_few_logins_there_is_one_a_second_even_if_reads_are_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refusals, times = Refusals(), []
    for tenth in range(1000, 1100):
        monkeypatch.setattr(
            "jobguard.postgres.refusals.time", SimpleNamespace(monotonic=lambda n=tenth: n / 10)
        )
        if refusals.allows_try:
            refusals.count_try()
            times.append(tenth - 1000)
            refusals.end()
            refusals.note("could not extend file")
    assert times == [0, 1, 2, 3, 4, 5, *range(11, 100, 10)]


@pytest.mark.slow
def test_a_rotated_password_is_read_from_the_password_file(
    own_server: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "pgpass").touch(0o600)
    monkeypatch.setenv("PGPASSFILE", str(file))
    url = own_server.url_of(own_server.new_database("guarded"), "guarded")
    with Client(url, timeout=60) as client, own_server.admin() as admin:
        for password in ("first", "second"):
            admin.execute(f"ALTER ROLE guarded PASSWORD '{password}'")
            file.write_text(f"*:*:*:guarded:{password}\n")
            admin.execute(
                "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'guarded'"
            )
            assert client.get("k") is None
