"""A watch gets every change once and in order, even if nodes and connections fail. Mirrors follow watches."""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice

import pytest

from jobguard.client import Client, delete_op, put_op
from jobguard.errors import Compacted, Unavailable
from jobguard.etcd.wire import Event
from jobguard.live_config import follower
from jobguard.mirror import Mirror
from jobguard.system.forks import PerProcess
from jobguard.watch import PulsedWatch
from tests.client.conftest import also_over_tls
from tests.harness.clocks import HOUR_S
from tests.harness.compaction import compact
from tests.harness.patience import ANSWER_S, in_time
from tests.harness.proxy import proxied
from tests.harness.stores import Cluster, Kind, eventually


def told(events: tuple[Event, ...]) -> list[tuple[str, bytes]]:
    return [(event.type, event.kv.value) for event in events if event.kv is not None]


def test_a_watch_begins_with_the_next_change(client: Client) -> None:
    key = client.key("k")
    client.put(key, "before")
    with client.watch(key) as watch:
        client.put(key, "after")
        client.delete(key)
        assert told(tuple(islice(watch, 2))) == [("PUT", b"after"), ("DELETE", b"")]
        assert watch.poll(0.05) is None


@also_over_tls
def test_a_watch_can_begin_at_an_earlier_revision(client: Client) -> None:
    key = client.key("k")
    first = client.put(key, "1").revision
    client.put(key, "2")
    with client.watch(key, start_revision=first) as watch:
        assert told(tuple(islice(watch, 2))) == [("PUT", b"1"), ("PUT", b"2")]


def test_a_watch_follows_a_prefix_or_one_key(client: Client) -> None:
    below, key = client.key("k", "1"), client.key("k")
    with client.watch(key) as prefix, client.watch(key, prefix=False) as only:
        client.put(below, "below")
        client.put(key, "self")
        assert told(tuple(islice(prefix, 2))) == [("PUT", b"below"), ("PUT", b"self")]
        assert told(tuple(islice(only, 1))) == [("PUT", b"self")]


def test_a_transaction_comes_as_one_batch(client: Client) -> None:
    key = client.key("k", "")
    with client.watch(key) as watch:
        done = client.txn((), [put_op(key + "a", "1"), put_op(key + "b", "2")])
        batch = watch.poll(30)
        assert batch is not None
        assert (batch.revision, told(batch.events)) == (done.revision, [("PUT", b"1"), ("PUT", b"2")])


@also_over_tls
def test_closing_from_another_thread_ends_it_at_once(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.watch.IDLE", 1000.0)
    watch = client.watch(client.key("k"))
    ended = threading.Event()

    def read() -> None:
        list(watch)
        ended.set()

    thread = threading.Thread(target=read)
    thread.start()
    eventually(lambda: watch._stream is not None)
    watch.close()
    assert ended.wait(30), "the reader waits until the end of its poll, or of a silence"
    thread.join()
    assert watch.poll(30) is None


@pytest.mark.needs_a_server
def test_a_watch_goes_on_after_a_cut_without_a_gap_or_a_repetition(store: Cluster, client: Client) -> None:
    key = client.key("k")
    with proxied(store.endpoints[0]) as wire, Client([wire.url], timeout=30) as far, far.watch(key) as watch:
        seen: list[bytes] = []
        for number in range(20):
            client.put(key, str(number))
            if number % 5 == 2:
                seen += [value for _, value in told(watch.poll(30).events)]  # type: ignore[union-attr]
                wire.cut()
        while len(seen) < 20:
            batch = watch.poll(30)
            assert batch is not None
            seen += [value for _, value in told(batch.events)]
        assert seen == [str(number).encode() for number in range(20)]


@pytest.mark.slow
def test_a_watch_goes_on_after_a_restart_of_the_store(own_store: Cluster) -> None:
    with Client(own_store.endpoints, timeout=30) as client, client.watch("k") as watch:
        client.put("k", "1")
        in_time(watch.poll(30))
        client.put("k", "2")  # not read before the node dies
        own_store.crash()
        own_store.nodes[0].start()
        own_store.wait_healthy()
        client.put("k", "3")
        seen: list[tuple[str, bytes]] = []
        while len(seen) < 2:
            batch = watch.poll(30)
            assert batch is not None
            seen += told(batch.events)
        assert seen == [("PUT", b"2"), ("PUT", b"3")]


@pytest.mark.covers("S14")
@pytest.mark.of_nodes
def test_a_watch_leaves_a_node_that_fell_silent(
    store: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead connection looks like a quiet prefix. Only a question to the node shows the difference."""
    monkeypatch.setattr("jobguard.watch.IDLE", 0.2)
    monkeypatch.setattr("jobguard.watch.NODE_TIMEOUT_S", 0.3)
    key = client.key("k")
    with (
        proxied(store.endpoints[0]) as silent,
        Client([silent.url, *store.endpoints]) as far,
        far.watch(key) as watch,
    ):
        client.put(key, "1")
        in_time(watch.poll(30))
        silent.freeze()
        client.put(key, "2")
        batch = watch.poll(30)
        assert batch is not None
        assert told(batch.events) == [("PUT", b"2")]
        silent.thaw()


@pytest.mark.of_nodes
def test_a_watch_on_a_quiet_prefix_stays_after_a_check(
    store: Cluster, monkeypatch: pytest.MonkeyPatch, namespace: str
) -> None:
    monkeypatch.setattr("jobguard.watch.IDLE", 0.1)
    monkeypatch.setattr("jobguard.watch.NODE_TIMEOUT_S", 30.0)
    with (
        proxied(store.endpoints[0]) as wire,
        Client([wire.url], namespace=namespace) as client,
        client.watch(client.key("k")) as watch,
    ):

        def asked() -> bool:
            assert watch.poll(0.35) is None
            return wire.seen.count("/v3/kv/range") >= 3  # one to begin, one for each silence

        eventually(asked)
        assert wire.seen.count("/v3/watch") == 1


def test_a_watch_raises_compacted_if_changes_are_missing(client: Client) -> None:
    key = client.key("k")
    old = client.put(key, "1").revision
    client.put(key, "2")
    client.put(key, "3")
    compact(client)
    with client.watch(key, start_revision=old) as watch:
        with pytest.raises(Compacted) as gone:
            watch.poll(30)
        assert gone.value.compact_revision > old
        assert watch.poll(1) is None


def test_a_watch_leaves_out_other_keys(client: Client) -> None:
    with client.watch(client.key("mine")) as watch:
        client.put(client.key("theirs"), "x")
        assert watch.poll(0.05) is None


# --- mirror ---


@also_over_tls
def test_a_mirror_follows_its_prefix(client: Client, other: Client) -> None:
    below = client.key("m", "")
    client.put(below + "a", "1")
    mirror = Mirror(client, below)
    assert {key: kv.value for key, kv in mirror.items()} == {(below + "a").encode(): b"1"}
    revision = other.put(below + "b", "2").revision
    assert mirror.wait_for(revision, 30)
    assert mirror[(below + "b").encode()].value == b"2"
    assert mirror.wait_for(other.delete(below + "a").revision, 30)
    assert list(mirror) == [(below + "b").encode()]
    mirror.close()


def test_a_mirror_leaves_a_connection_whose_pulse_has_stopped(
    stores: Callable[[Kind], Cluster], namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node would still answer on another connection, as it does if a firewall has forgotten this one."""
    monkeypatch.setattr("jobguard.watch.IDLE", HOUR_S)
    monkeypatch.setattr("jobguard.watch.PULSE_SILENCE_S", 0.05)
    (url,) = stores("jobguard").endpoints
    with proxied(url) as wire, Client([wire.url, url], namespace=namespace, timeout=30) as client:
        mirror = Mirror(client, client.key("m", ""))
        mirror.start()
        eventually(lambda: "/v3/watch" in wire.seen)
        wire.freeze()
        with client.at([url]) as near:
            assert mirror.wait_for(near.put(client.key("m", "a"), "1").revision, 30)
        mirror.close()


def test_a_slow_node_gets_one_reconnection_and_no_reads(
    stores: Callable[[Kind], Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.watch.IDLE", HOUR_S)
    monkeypatch.setattr("jobguard.watch.NODE_TIMEOUT_S", 30.0)
    monkeypatch.setattr("jobguard.watch.PULSE_SILENCE_S", 0.001)
    with (
        proxied(stores("jobguard").endpoints[0]) as wire,
        Client([wire.url]) as client,
        PulsedWatch(client, "never written", start_revision=client.put("slow node", "").revision) as watch,
    ):
        wire.seen.clear()
        eventually(lambda: watch.poll(0.01) or len(wire.seen) > 1)
        assert watch.poll(0.2) is None
        assert wire.seen == ["/v3/watch"] * 2


def test_only_our_own_store_promises_a_pulse(store: Cluster, client: Client) -> None:
    with PulsedWatch(client, client.key("k")) as watch:
        client.put(client.key("k"), "1")
        in_time(watch.poll(30))
        assert watch._has_pulse == (store.kind == "jobguard")


def test_a_mirror_never_shows_half_of_a_transaction(client: Client, other: Client) -> None:
    below = client.key("m", "")
    left, right = below + "left", below + "right"
    client.txn((), [put_op(left, "0"), put_op(right, "0")])
    mirror = Mirror(client, below)
    mirror.start()
    torn: list[object] = []
    done = threading.Event()

    def look() -> None:
        while not done.is_set():
            if len({kv.value for kv in mirror.snapshot().values()}) != 1:
                torn.append(mirror.snapshot())

    reader = threading.Thread(target=look)
    reader.start()
    revision = 0
    for turn in range(50):
        revision = other.txn((), [put_op(left, str(turn)), put_op(right, str(turn))]).revision
    assert mirror.wait_for(revision, 30)
    done.set()
    reader.join()
    assert torn == []
    mirror.close()


@pytest.mark.needs_a_server
def test_a_mirror_catches_up_after_a_compaction_and_tells_the_difference(
    store: Cluster, client: Client, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    below = client.key("m", "")
    for name in "abc":
        client.put(below + name, "1")
    with proxied(store.endpoints[0]) as wire, Client([wire.url], namespace=namespace) as far:
        mirror = Mirror(far, below)
        changes: list[tuple[bytes, bytes | None]] = []
        mirror.on_change(lambda key, kv: changes.append((key[-1:], None if kv is None else kv.value)))
        wire.freeze()
        wire.cut()
        client.txn((), [delete_op(below + "a"), put_op(below + "b", "2"), put_op(below + "d", "1")])
        client.put(below + "d", "2")
        compact(client)
        wire.thaw()
        eventually(lambda: len(changes) == 3)
        assert sorted(changes) == [(b"a", None), (b"b", b"2"), (b"d", b"2")]
        assert [key[-1:] for key in sorted(mirror)] == [b"b", b"c", b"d"]
        assert "was compacted" in caplog.text
        mirror.close()


def test_a_callback_that_fails_stops_neither_the_mirror_nor_the_next_callback(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    mirror = Mirror(client, client.key("m", ""))
    told = threading.Event()
    mirror.on_change(lambda key, kv: 1 / 0)  # type: ignore[arg-type, return-value]
    mirror.on_change(lambda key, kv: told.set())
    client.put(client.key("m", "a"), "1")
    in_time(told.wait(30))
    assert "division by zero" in caplog.text
    mirror.close()


def test_a_callback_that_calls_exit_does_not_stop_the_mirror(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """It would end only the thread that follows the store, and the mirror would never change again."""
    mirror = Mirror(client, client.key("m", ""))
    mirror.on_change(lambda key, kv: sys.exit("restart me"))
    client.put(client.key("m", "a"), "1")
    eventually(lambda: "restart me" in caplog.text)
    client.put(client.key("m", "b"), "2")
    eventually(lambda: len(mirror) == 2)
    mirror.close()


def test_a_mirror_without_references_ends(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.live_config.follower._ABANDONED_S", 0.1)

    def following() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "jobguard-mirror"}

    before = following()
    for _ in range(3):
        Mirror(client, client.key("m", "")).start()
    eventually(lambda: following() <= before)


@pytest.mark.slow
def test_waiting_for_the_first_read_takes_no_longer_than_a_call(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the store was away, each thread waited until the one before it had given up."""
    mirror, gate = Mirror(client, client.key("m", "")), threading.Event()
    monkeypatch.setattr(client, "prefix", lambda _: gate.wait(60))
    monkeypatch.setattr(client, "timeout", 0.2)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(mirror.start)
        eventually(lambda: any(each._starting.locked() for each in mirror._followers.values()))
        for other in [pool.submit(mirror.start) for _ in range(3)]:
            with pytest.raises(Unavailable, match="was not read within"):
                other.result(30)
        gate.set()
        assert first.exception(30) is not None, "what it was given is no answer"


def test_a_closed_mirror_leaves_no_thread(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "jobguard.live_config.follower._ABANDONED_S", HOUR_S
    )  # so only `close` can end the thread's wait
    before = set(threading.enumerate())  # other tests of this process may have left some
    mirror = Mirror(client, client.key("m", ""))
    mirror.start()
    client.put(client.key("m", "k"), "1")
    eventually(lambda: len(mirror), what="a change that the thread has read")
    mirror.close()
    assert set(threading.enumerate()) <= before


def test_once_the_store_has_answered_the_next_inherited_copy_waits_for_it_again(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = client.key("k")
    monkeypatch.setattr(follower, "_first_waits", PerProcess(dict))
    with closing(follower.Follower(client, key, [], None)) as parent:
        parent.start()
    client.put(key, "new")
    first, second = (follower.Follower(client, key, [], parent) for _ in range(2))
    with closing(first), closing(second):
        monkeypatch.setattr(follower, "CATCH_UP_S", 0.0)
        first.start()
        in_time(first._has_loaded.wait(ANSWER_S))
        monkeypatch.setattr(follower, "CATCH_UP_S", ANSWER_S)
        second.start()
        assert [kv.value for kv in second.items.values()] == [b"new"]
