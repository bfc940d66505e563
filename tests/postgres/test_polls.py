"""A process that repeats itself in an unchanged store sends small polls, and still misses nothing."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from jobguard import Client
from jobguard.errors import Compacted, LockLost, Unavailable
from jobguard.etcd import wire
from jobguard.etcd.probe import probe_store
from jobguard.etcd.txn import compare_absent, get_op, keys_read, put_op
from jobguard.postgres import repeats
from jobguard.postgres.channel import Channel
from jobguard.postgres.link import Link
from jobguard.postgres.repeats import one_look
from jobguard.postgres.schema import WRITE_LOCK
from tests.harness.stores import eventually
from tests.postgres.conftest import Admin, connections, value

PULSE = "SELECT xmin::text FROM jobguard.pulse"


@pytest.fixture
def sent(client: Client, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What this process sends to the database, each as "poll" or "request". The key "k" exists."""
    client.put("k", "v")
    found: list[str] = []
    run = Link.run

    def noting(link: Link, statements: bytes, deadline: float) -> bytes:
        answer = run(link, statements, deadline)
        if answer != b"upkeep":  # then the request is sent again, which depends on the time
            found.append("poll" if b"jobguard.poll(" in statements else "request")
        return answer

    monkeypatch.setattr(repeats, "STILL_S", 0.0)
    monkeypatch.setattr(Link, "run", noting)
    return found


@pytest.fixture
def other(url: str) -> Iterator[Client]:
    """A client that shares nothing with the first one, because its URL differs."""
    with Client(f"{url}?application_name=another", timeout=60) as client:
        yield client


def test_a_repeated_read_is_a_poll_until_the_store_changes(
    client: Client, other: Client, sent: list[str]
) -> None:
    assert client.range("k") == client.range("k") == client.range("k")
    assert sent == ["request", "poll", "poll"]
    other.put("k", "w")
    sent.clear()
    assert client.range("k").kvs[0].value == b"w"
    assert sent == ["poll", "request"]


def test_a_busy_store_gets_no_polls(client: Client, sent: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeats, "STILL_S", 3600.0)
    client.range("k")
    client.range("k")
    assert sent == ["request", "request"]


def test_a_repeated_write_is_carried_out_again(client: Client, sent: list[str]) -> None:
    assert len({client.txn([], [put_op("k", "v")]).revision for _ in range(3)}) == 3
    created = [client.txn([compare_absent("new")], [put_op("new", "v")]).succeeded for _ in range(3)]
    assert created == [True, False, False]


def test_a_poll_renews_only_a_lease_that_exists(client: Client, admin: Admin, sent: list[str]) -> None:
    lease = client.grant(3600).id
    admin.execute("UPDATE jobguard.leases SET expires = expires - interval '10 min'")
    sent.clear()
    assert client.keepalive(lease) == 3600
    assert sent == ["poll"]
    assert client.time_to_live(lease).TTL > 3000
    client.revoke(lease)
    assert client.keepalive(lease) == 0


@pytest.mark.slow
def test_an_idle_holder_looks_for_its_key_without_a_statement(
    client: Client, other: Client, sent: list[str]
) -> None:
    lock = client.lock("l", ttl=3600)
    lock.acquire()
    place = lock._holds[0].place
    place.session._renew_and_look()
    sent.clear()
    assert place.session._renew_and_look()
    assert sent == ["poll"]
    other.delete(place.key)
    assert not place.session._renew_and_look()
    with pytest.raises(LockLost):
        lock.release()


def test_a_renewal_in_a_busy_store_does_not_wait_for_the_writers_twice(
    client: Client, other: Client, admin: Admin, sent: list[str]
) -> None:
    """A process that only renews always polls first, because it sees none of the changes in between."""
    lease = client.grant(3600).id
    other.put("k", "w")
    sent.clear()
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with ThreadPoolExecutor(1) as thread:
        renewal = thread.submit(client.keepalive, lease)
        eventually(lambda: connections(admin, "wait_event = 'advisory'"), 60, "it waits for its turn")
        answered = sent.copy()
        admin.execute("SELECT pg_advisory_unlock_all()")
    assert (answered, renewal.result()) == (["poll"], 3600)


def test_a_poll_does_not_hide_a_compaction(client: Client, admin: Admin, sent: list[str]) -> None:
    last = client.put("k", "w").revision
    assert client.range("k", revision=last - 1).kvs[0].value == b"v"
    past = [wire.RequestOp(request_range=wire.RangeRequest(key=b"k", revision=wire.int64(last - 1)))]
    client.txn([], past)
    admin.execute(f"SELECT jobguard.compact({last})")
    with pytest.raises(Compacted):
        client.txn([], past)
    with pytest.raises(Compacted):
        client.range("k", revision=last - 1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("event", "sign"),
    [
        ("DELETE FROM jobguard.pulse", lambda answer: answer.term),
        ("UPDATE jobguard.leases SET expires = now() - interval '1 h'; "
         "UPDATE jobguard.pulse SET at = at - interval '2 h'", lambda answer: answer.term),
        ("UPDATE jobguard.leases SET expires = now(); "
         "UPDATE jobguard.pulse SET at = now() - interval '0.5 s'", lambda answer: answer.count),
        ("SELECT jobguard.start_new_cluster()", lambda answer: answer.cluster_id),
    ],
    ids=["a restart", "a silence", "an expiry", "a restore"],
)  # fmt: skip
def test_a_poll_notices(
    client: Client, admin: Admin, sent: list[str], event: str, sign: Callable[[wire.RangeResponse], int]
) -> None:
    client.put("k", "v", client.grant(3600).id)
    before = client.range("k")
    admin.execute(event)
    sent.clear()
    assert sign(client.range("k")) != sign(before)
    assert sent == ["poll", "request"]


def test_a_repeated_probe_still_waits_for_the_writers(client: Client, admin: Admin, sent: list[str]) -> None:
    probe_store(client)
    probe_store(client)
    assert sent == ["request", "poll"]
    admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
    with pytest.raises(Unavailable):
        probe_store(client, 0.2)


def test_the_reads_of_a_look_share_a_poll_and_see_its_writes(
    client: Client, other: Client, sent: list[str]
) -> None:
    def read() -> list[bytes]:
        return [
            kv.value
            for kv in (*client.range("a").kvs, *filter(None, keys_read(client.txn([], [get_op("k")]))))
        ]

    read()
    sent.clear()
    with one_look():
        assert read() == [b"v"]
        assert sent == ["poll"]
        assert client.clock_offset() is not None
        client.put("k", "own")
        assert read() == [b"own"]
    other.put("k", "other")
    with one_look():
        assert read() == [b"other"]


def test_a_renewal_writes_the_pulse_with_its_own_transaction_id(
    client: Client, admin: Admin, sent: list[str]
) -> None:
    lease = client.grant(3600).id
    admin.execute("UPDATE jobguard.pulse SET at = now() - interval '0.5 s'")
    client.keepalive(lease)
    assert value(admin, PULSE) == value(admin, "SELECT xmin::text FROM jobguard.leases")


def test_a_read_leaves_the_pulse_alone_while_leases_are_renewed(client: Client, admin: Admin) -> None:
    client.grant(3600)
    assert not value(admin, "SELECT jobguard.needs_upkeep(1.9)")
    assert value(admin, "SELECT jobguard.needs_upkeep(2)")
    admin.execute("UPDATE jobguard.leases SET ttl_s = 4, expires = now() + interval '2.3 s'")
    assert value(admin, "SELECT jobguard.needs_upkeep(0.5)")


@pytest.mark.parametrize(("unrenewed_s", "is_excused"), [(2.6, False), (2.9, True)])
def test_the_pause_of_a_standby_s_polls_does_not_extend_the_lease_of_a_dead_leader(
    client: Client, admin: Admin, unrenewed_s: float, is_excused: bool
) -> None:
    client.grant(3600)
    with admin.transaction():
        # The database's clock stops for this transaction, so a slow machine changes nothing.
        upkeep = value(
            admin, "SELECT pg_get_functiondef('jobguard.upkeep(int8, int8, bool, bool)'::regprocedure)"
        )
        admin.execute(upkeep.replace("clock_timestamp()", "now()"))
        admin.execute(f"UPDATE jobguard.pulse SET at = now() - interval '{unrenewed_s} s'")
        admin.execute(
            f"UPDATE jobguard.leases SET ttl_s = 4, expires = now() + interval '{4 - unrenewed_s} s'"
        )
        admin.execute("SELECT jobguard.upkeep(0, 0, false, false)")
    assert value(admin, "SELECT excused FROM jobguard.leases") is is_excused


def test_one_watch_asks_for_the_others_of_its_process(url: str, client: Client, sent: list[str]) -> None:
    def watch(key: bytes) -> Channel:
        channel = Channel(url, lambda: None, time.monotonic() + 60)
        create = wire.WatchCreateRequest(key=key, start_revision=wire.int64(client.range(key).revision + 1))
        channel.open_stream(b"/v3/watch " + wire.encode(wire.WatchRequest(create_request=create)), 0.0)
        return channel

    def next_message(channel: Channel) -> tuple[int, list[bytes]]:
        message = wire.decode(channel.chunk(time.monotonic() + 60) or b"", wire.WatchLine).result
        assert message
        return message.revision, [each.kv.key for each in message.events if each.kv]

    first, quiet, changed = watch(b"first"), watch(b"quiet"), watch(b"changed")
    first._database.waiting_watches.update((quiet, changed))  # as their threads would
    revision = client.put("changed", "v").revision
    sent.clear()
    assert next_message(first) == next_message(quiet) == (revision, [])
    assert sent == ["request"]
    assert next_message(changed) == (revision, [b"changed"])
    later = client.put("quiet", "v").revision
    assert next_message(quiet) == (later, [b"quiet"])
