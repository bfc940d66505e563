"""A process needs few connections, holds no lock between requests, and waits for none forever."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from jobguard import Client
from jobguard.client import compare_mod, get_op, put_op
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.postgres.channel import next_pause_s
from jobguard.postgres.link import Link
from jobguard.postgres.schema import WRITE_LOCK
from tests.harness.child_process import in_child
from tests.harness.clocks import HOUR_S
from tests.harness.patience import in_time
from tests.harness.postgres import Postgres, pgbouncer
from tests.harness.proxy import proxied
from tests.harness.stores import eventually
from tests.postgres.conftest import Admin, connections, value

pytestmark = pytest.mark.usefixtures("each_driver")

WAITS = "wait_event = 'advisory'"


def count_up(client: Client) -> None:
    with client.lock("counter", ttl=60):
        found = client.get("count")
        assert found is not None
        assert client.txn(
            [compare_mod("count", found.mod_revision)], [put_op("count", found.value + b"|")]
        ).succeeded


def test_all_clients_watches_and_threads_of_a_process_share_one_connection(
    url: str, client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.postgres.pool.BUSY_S", HOUR_S)
    client.put("count", "")
    with ExitStack() as stack, ThreadPoolExecutor(6) as threads:
        watches = [stack.enter_context(client.watch("count")) for _ in range(5)]
        list(threads.map(count_up, [stack.enter_context(Client(url, timeout=60)) for _ in range(12)]))
        in_time(all(watch.poll(60) for watch in watches))
        eventually(lambda: connections(admin) == 1, what="one connection")
    client.close()
    eventually(lambda: connections(admin) == 0, what="no connection")


def test_a_slow_database_gets_three_connections_and_an_unused_one_none(
    client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.postgres.pool.SPARE_S", 0.05)
    monkeypatch.setattr("jobguard.postgres.pool.IDLE_S", HOUR_S)
    lease = client.grant(3600).id
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with ThreadPoolExecutor(12) as threads:
        sent = [threads.submit(client.put, "k", "v") for _ in range(8)]
        eventually(lambda: connections(admin, WAITS) == 2, what="two writes are sent")
        renewals = [threads.submit(client.keepalive, lease) for _ in range(4)]
        eventually(lambda: connections(admin, WAITS) == 3, what="a renewal does not wait behind them")
        with pytest.raises(Unavailable, match="other requests got no answer"):
            client.keepalive(lease, timeout=0.5)
        assert connections(admin, WAITS) == 3
        admin.execute("SELECT pg_advisory_unlock_all()")
    assert all(each.result() for each in (*sent, *renewals))
    eventually(lambda: connections(admin) == 1, what="the spare connections are closed")
    monkeypatch.setattr("jobguard.postgres.pool.IDLE_S", 0.0)
    eventually(lambda: connections(admin) == 0, what="the last one is closed")
    assert client.get("k") is not None


@pytest.mark.slow
def test_a_forked_child_has_its_own_connection_and_leaves_the_parents_open(
    client: Client, admin: Admin
) -> None:
    client.put("count", "")
    listed = (
        "SELECT array_agg(pid) FROM pg_stat_activity WHERE datname = current_database() AND usename = 'app'"
    )
    eventually(lambda: connections(admin) == 1, what="one connection")
    before = value(admin, listed)

    def work() -> None:
        count_up(client)
        client.close()

    in_child(work)
    assert client.range("count").kvs[0].value == b"|"
    eventually(lambda: value(admin, listed) == before, what="only the parent's connection is left")


@pytest.mark.slow
def test_under_gevent_a_lease_is_renewed_while_greenlets_with_connections_cannot_run(
    url: str, client: Client, request: pytest.FixtureRequest
) -> None:
    program = f"""
from gevent import monkey
monkey.patch_all()
import sys
import gevent, psycopg
from jobguard import Client
from jobguard.postgres import drivers

drivers.installed = drivers.{request.node.callspec.params["each_driver"]}
client = Client(sys.argv[1], timeout=60)
session = client.session(ttl=6)
with psycopg.connect(sys.argv[1], autocommit=True) as other:
    other.execute("SELECT pg_advisory_lock({WRITE_LOCK})")
    writers = [gevent.spawn(client.put, "k", "v") for _ in range(20)]
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'advisory' AND query LIKE '%answer(''put%'"
    while other.execute(waiting).rowcount < 2:  # so these greenlets wait, and this one runs
        gevent.sleep(0.01)
    other.pgconn.exec_(b"SELECT pg_advisory_unlock_all()")
    for _ in range(2):
        before = session.deadline
        while session.deadline == before:  # as a body that computes
            monkey.get_original("time", "sleep")(0.01)
session.check()
gevent.joinall(writers, raise_error=True)
session.close()
"""
    ended = subprocess.run([sys.executable, "-c", program, url], capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stderr
    assert client.range("k").kvs[0].version == 20


def test_a_request_is_one_message(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    client.put("k", "v")
    sent, run = [], Link.run
    monkeypatch.setattr(Link, "run", lambda *given: sent.append(given) or run(*given))  # type: ignore[func-returns-value]
    client.txn([compare_mod("k", 2)], [put_op("k", "w"), get_op("k")])
    assert len(sent) == 1


@pytest.mark.release
def test_a_client_that_freezes_before_it_reads_a_large_answer_holds_no_lock(
    url: str, client: Client, admin: Admin
) -> None:
    for number in range(12):
        client.put(f"large/{number}", b"v" * 1_000_000)
    program = """
import sys
from jobguard.client import Client, get_op, put_op
Client(sys.argv[1], timeout=3600).txn([], [put_op("frozen", ""), get_op("large/", "large0")])
"""
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with subprocess.Popen([sys.executable, "-c", program, url]) as frozen:
        try:
            eventually(lambda: connections(admin, WAITS), what="its request has arrived")
            frozen.send_signal(signal.SIGSTOP)
            admin.execute("SELECT pg_advisory_unlock_all()")
            eventually(lambda: connections(admin, "wait_event = 'ClientWrite'"), what="its answer is stuck")
            assert client.put("k", "v").revision == client.range("frozen").kvs[0].mod_revision + 1
        finally:
            frozen.kill()


def test_a_write_that_waits_too_long_ends_on_the_server_too(client: Client, admin: Admin) -> None:
    client.put("k", "v")
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with pytest.raises((OutcomeUnknown, Unavailable), match=r"timed out|statement timeout"):
        client.txn([], [put_op("k", "late")], timeout=0.3)
    assert client.range("k").kvs[0].value == b"v"  # a read does not wait
    eventually(lambda: not connections(admin, WAITS), what="the server gives up")
    admin.execute("SELECT pg_advisory_unlock_all()")
    assert client.range("k").kvs[0].value == b"v"


def test_a_write_that_has_timed_out_once_may_wait_longer_for_its_turn(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*_: object, deadline: float, **__: object) -> None:
        tries_s.append(deadline - time.monotonic())
        raise OutcomeUnknown("timed out") if len(tries_s) == 1 else InterruptedError

    tries_s: list[float] = []
    with Client(url, timeout=3000) as client:
        monkeypatch.setattr(client.endpoints, "ask", time_out)
        with pytest.raises(InterruptedError):
            client.txn_until_known(success=[put_op("k", "v")])
    assert [round(each, -3) for each in tries_s] == [1000, 3000]


def test_a_silent_server_keeps_no_caller(url: str) -> None:
    with proxied(url) as wire, Client(wire.url, timeout=60) as client:
        client.put("k", "v")
        wire.freeze()
        with pytest.raises(OutcomeUnknown, match="timed out"):
            client.txn([], [put_op("k", "w")], timeout=0.3)
        with pytest.raises(Unavailable, match="timed out"):  # now it cannot even connect
            client.txn([], [put_op("k", "w")], timeout=0.3)


def test_a_connection_that_the_server_has_ended_costs_no_write(client: Client, admin: Admin) -> None:
    client.put("k", "v")
    admin.execute(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND usename = 'app'"
    )
    assert client.put("k", "w").revision == 3


def test_a_watch_asks_less_often_the_longer_its_keys_stay_the_same() -> None:
    quiet_s, pauses = 0.0, [0.0]
    while quiet_s < 60:
        pauses.append(next_pause_s(pauses[-1], quiet_s))
        assert pauses[-1] <= max(0.25, 0.051 * quiet_s)
        quiet_s += pauses[-1]
    assert (pauses[1], pauses[-1], max(pauses)) == (0.01, 1.0, 1.0)


@pytest.mark.slow
def test_locks_and_watches_work_through_pgbouncer_in_transaction_mode(
    server: Postgres, database: str
) -> None:
    with pgbouncer(server, database) as pooler, ExitStack() as stack, ThreadPoolExecutor(5) as threads:
        # With a URL of its own, each has connections of its own. They share two of the server's.
        urls = [f"{pooler.url}?keepalives_count={n + 1}" for n in range(5)]
        hosts = [stack.enter_context(Client(url, timeout=60)) for url in urls]
        list(threads.map(Client.ping, hosts))
        hosts[0].put("count", "")
        with hosts[0].watch("count") as watch:
            list(threads.map(count_up, hosts * 4))
            values = (event.kv.value for event in watch if event.kv)
            assert [len(next(values)) for _ in range(20)] == list(range(1, 21))
