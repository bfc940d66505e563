"""In a crowd, a write can be seen before it is durable. Still no client learns of it until then."""

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import psycopg
import pytest
from celery import Celery

from jobguard import Client
from jobguard.celery.beat import Scheduler
from jobguard.errors import LeaseNotFound, OutcomeUnknown, Unavailable
from jobguard.etcd.txn import put_op
from jobguard.postgres import crowd
from jobguard.postgres.crowd import WritePace
from jobguard.postgres.schema import WRITE_LOCK
from tests.harness.postgres import Postgres
from tests.harness.stores import eventually
from tests.postgres.conftest import PUT_A, Admin, connections, value
from tests.postgres.standby import set_standby

# A writer in a crowd puts the key "a", and dies before its second transaction.
DYING_PUT = f"BEGIN; SET LOCAL jobguard.shares = 'on'; SELECT {PUT_A}; COMMIT"
STUCK = "wait_event = 'SyncRep'"


@pytest.fixture
def in_a_crowd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process shares its flushes, from its second write on."""
    monkeypatch.setattr(crowd, "SHARE_FROM", 0)
    monkeypatch.setattr(crowd, "SHARE_S", 3600)


def host(url: str, number: int) -> Client:
    """With a URL of its own, a client has its own connections and pace, like another process."""
    return Client(f"{url}?keepalives_count={number + 1}", timeout=120)


@contextmanager
def without_standby(server: Postgres, admin: Admin) -> Iterator[None]:
    set_standby(server, "absent")
    admin.execute("SET synchronous_commit = local")
    eventually(lambda: value(admin, "SHOW synchronous_standby_names"), 60, "the new setting")
    admin.execute("CHECKPOINT")  # the checkpointer tells the others to wait for it
    try:
        yield
    finally:
        set_standby(server, "")


@pytest.mark.slow
def test_no_request_is_answered_before_the_standby_has_what_it_saw(
    own_server: Postgres, in_a_crowd: None
) -> None:
    def is_refused(client: Client) -> None:
        with pytest.raises(LeaseNotFound):
            client.put("b", "v", lease=404)

    def watch(client: Client) -> None:
        with client.watch("a", start_revision=1) as events:
            next(iter(events))

    def has_ended(asked: Future[object]) -> bool:
        """Release the commits that wait, as the standby would."""
        admin.execute(f"SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE {STUCK}")
        return asked.done()

    def has_come_to_rest(asked: Future[object]) -> bool:
        return asked.done() or bool(connections(admin, STUCK))

    url = own_server.url
    with ExitStack() as stack:
        admin, thread = stack.enter_context(own_server.admin()), stack.enter_context(ThreadPoolExecutor(1))
        reader, alone, sharer = (stack.enter_context(host(url, number)) for number in range(3))
        lease = sharer.grant(3600).id
        ways: dict[str, Callable[[], object]] = {
            "a read": lambda: reader.get("a"),
            "a header": lambda: reader.range("other"),
            "a watch": lambda: watch(reader),
            "a refusal": lambda: is_refused(alone),
            "a renewal": lambda: alone.keepalive(lease),
            "a refusal in a crowd": lambda: is_refused(sharer),
            "a renewal in a crowd": lambda: sharer.keepalive(lease),
            "a delete of nothing in a crowd": lambda: sharer.delete("other"),
            "a write in a crowd": lambda: sharer.put("c", "v"),
        }
        stack.enter_context(without_standby(own_server, admin))
        for name, way in ways.items():
            admin.execute(DYING_PUT)
            asked = thread.submit(way)
            eventually(partial(has_come_to_rest, asked), 60, name)
            assert not asked.done(), f"{name} has not waited: {asked.result()}"
            eventually(partial(has_ended, asked), 60, name)
            asked.result()


@pytest.mark.slow
@pytest.mark.parametrize("learner", ["the writer", "a reader"])
def test_a_crash_loses_no_write_that_a_client_knows_of(
    own_server: Postgres, in_a_crowd: None, learner: str
) -> None:
    with host(own_server.url, 0) as client, own_server.admin() as admin:
        admin.execute("ALTER ROLE app SET synchronous_commit = off")
        client.put("a", "old")
        flusher = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
        os.kill(value(admin, flusher), signal.SIGSTOP)  # or it would soon flush by itself
        if learner == "the writer":
            client.put("a", "new")
        else:
            admin.execute(DYING_PUT)
            assert client.range("a").kvs[0].value == b"new"
    own_server.kill()
    own_server.start()
    own_server.wait_until_ready()
    with own_server.admin() as admin:
        assert value(admin, "SELECT value FROM jobguard.keys WHERE key = 'a'") == b"new"


@pytest.mark.slow
def test_a_crowd_ties_up_one_connection_while_the_standby_is_absent(
    own_server: Postgres, in_a_crowd: None
) -> None:
    with ExitStack() as stack:
        admin = stack.enter_context(own_server.admin())
        hosts = [stack.enter_context(host(own_server.url, number)) for number in range(4)]
        for each in hosts:
            each.put("k", "v")
        with without_standby(own_server, admin):
            for number, each in enumerate(hosts):
                with pytest.raises((OutcomeUnknown, Unavailable)) as raised:
                    each.txn(success=(put_op(f"k{number}", "v"),), timeout=0.2)
                is_written = value(admin, f"SELECT count(*) FROM jobguard.keys WHERE key = 'k{number}'")
                assert raised.type is OutcomeUnknown or not is_written
            eventually(lambda: not connections(admin, "wait_event = 'advisory'"), 60, "the others give up")
            assert connections(admin, STUCK) <= 1
        assert hosts[0].put("k", "w").revision == hosts[1].range("k").revision


def test_no_lease_expires_while_a_flush_is_stuck(url: str, client: Client, admin: Admin) -> None:
    """Its holder could not have renewed it, because renewals wait for the flush."""
    client.put("k", "v", lease=client.grant(3600).id)
    admin.execute("SELECT pg_advisory_lock(jobguard.flush_lock())")
    admin.execute("UPDATE jobguard.leases SET expires = now() - interval '1 s'")
    admin.execute("UPDATE jobguard.pulse SET at = now() - interval '10 s'")
    with ThreadPoolExecutor(1) as thread, Client(url, timeout=600) as writer:
        put = thread.submit(writer.put, "other", "v")
        eventually(lambda: put.done() or connections(admin, "wait_event = 'advisory'"), 60, "upkeep waits")
        assert value(admin, "SELECT array_agg(key) FROM jobguard.keys") == [b"k"]
        admin.execute("SELECT pg_advisory_unlock_all()")
        put.result()
    assert client.get("k") is None


def test_one_flush_serves_all_writers_before_it(client: Client, admin: Admin) -> None:
    client.put("k", "v")
    for _ in range(3):
        admin.execute(DYING_PUT)
    assert value(admin, "SELECT array_agg(revision ORDER BY revision) FROM jobguard.unflushed") == [3, 4, 5]
    admin.execute("SELECT jobguard.finish_sharing()")
    assert value(admin, "SELECT count(*) FROM jobguard.unflushed") == 0


def test_a_read_is_answered_if_another_has_flushed_since_its_snapshot(
    url: str, client: Client, admin: Admin
) -> None:
    client.put("k", "v")
    admin.execute(DYING_PUT)
    with psycopg.connect(url, autocommit=True) as reader:
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM jobguard.store")
        admin.execute("SELECT jobguard.finish_sharing()")
        assert value(reader, """SELECT jobguard.answer('range', '{"key": "YQ=="}', false)::json""")["kvs"]


def test_each_writer_learns_how_many_were_ahead_of_it(url: str, client: Client, admin: Admin) -> None:
    def put(_: int) -> int:
        with psycopg.connect(url, application_name="jobguard") as writer:
            answer = value(writer, f"SELECT {PUT_A}::json")
        return int(answer.get("others", 0))

    client.put("k", "v")
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with ThreadPoolExecutor(3) as threads:
        met = threads.map(put, range(3))
        eventually(lambda: connections(admin, "wait_event = 'advisory'") == 3, 60, "all wait")
        admin.execute("SELECT pg_advisory_unlock_all()")
        assert sorted(met) == [0, 1, 2]


@pytest.fixture(autouse=True)
def this_process_is_no_beat(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crowd, "_may_pause", True)


def test_a_beat_never_pauses(url: str) -> None:
    pace = WritePace(answered=100.0, pause_s=1.0)
    assert pace.wait_s(100.0, deadline=110.0) == 1.0
    with Celery(set_as_current=False) as app:
        app.conf.jobguard_endpoints = [url]
        Scheduler(app).close()
    assert pace.wait_s(100.0, deadline=110.0) == 0.0


def test_a_pause_soon_ends_when_the_crowd_has_gone() -> None:
    pace = WritePace(answered=100.0, pause_s=crowd.PAUSE_MAX_S)
    for _ in range(10):
        pace = pace.after(0, sent=100.0, now=100.001)
    assert pace.pause_s < 0.002


def test_a_writer_with_few_others_neither_shares_nor_pauses() -> None:
    pace = WritePace().after(crowd.SHARE_FROM - 1, sent=100.0, now=101.0)
    assert (pace.shares_until, pace.wait_s(101.0, deadline=110.0)) == (0.0, 0.0)


def test_a_writer_shares_in_a_lasting_line_but_not_behind_one_large_write() -> None:
    def shares_after(*lines: int) -> bool:
        pace = WritePace()
        for others in lines:
            pace = pace.after(others, sent=100.0, now=100.0)
        return pace.shares_until > 100.0

    assert not shares_after(*[0, 1, 0, 7, 4, 1, 0, 0] * 10)
    assert shares_after(15, 15)
    assert shares_after(*[crowd.SHARE_FROM] * 12)


@pytest.mark.parametrize("processes", [32, 64, 96])
def test_the_pauses_of_a_crowd_shorten_the_line(processes: int) -> None:
    pace, now, line, write_s = WritePace(), 0.0, float(processes), 0.002
    for _ in range(100):
        sent = now + pace.wait_s(now, deadline=now + 10)
        now = sent + line * write_s
        pace = pace.after(round(line), sent=sent, now=now)
        line = max(processes - pace.pause_s / write_s, 1)  # the others pause as long
    assert crowd.LINE / 2 < line < 1.5 * crowd.LINE
    assert pace.shares_until > now
    assert pace.wait_s(now, deadline=now + 0.01) == pytest.approx(0.0025)
    assert pace.after(crowd.LINE, sent=now + 60, now=now + 60).pause_s < 0.001
