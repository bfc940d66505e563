"""A process notices that its store has gone back to an earlier state, and never suspects a healthy one."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from jobguard.client import Client
from jobguard.config import Config
from jobguard.errors import Compacted
from jobguard.etcd import client as client_module
from jobguard.etcd import isolation
from jobguard.etcd.client import revisions_of
from jobguard.etcd.http import HttpAnswer
from jobguard.etcd.txn import get_op, put_op
from jobguard.etcd.wire import RangeRequest, RequestOp
from tests.harness.patience import in_time
from tests.harness.stores import KINDS, Kind, eventually, running
from tests.processes.snapshots import roll_back, take_snapshot

URL = "http://127.0.0.1:1"


class Store:
    """Answers every request with the cluster and the revision that a test sets."""

    def __init__(self) -> None:
        self.cluster = 1
        self.revision = 1600
        self.meanwhile: list[Callable[[], object]] = []

    def client(self, url: str = URL) -> Client:
        client = Client(url, timeout=0.2)
        client.endpoints.nodes[0].exchange = self._exchange  # type: ignore[method-assign]
        return client

    def answer(
        self, revision: int, request: Callable[[Client], object] = lambda client: client.get("k")
    ) -> None:
        self.revision = revision
        request(self.client())

    def _exchange(self, path: str, body: bytes, deadline: float, *_: float) -> HttpAnswer:
        header = b'{"header":{"cluster_id":"%d","revision":"%d"}}' % (self.cluster, self.revision)
        while self.meanwhile:
            self.meanwhile.pop()()
        return HttpAnswer(200, b"", header)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(client_module, "_revisions", {})
    store = Store()
    store.answer(1600)
    return store


def noticed(url: str = URL) -> tuple[int, int] | None:
    rollback = revisions_of(Client(url)).rollback
    return rollback and (rollback.seen, rollback.found)


STALE_READ = RequestOp(request_range=RangeRequest(key=b"k", serializable=True))
REQUESTS: dict[str, tuple[Callable[[Client], object], bool]] = {
    "a read": (lambda client: client.get("k"), True),
    "a put": (lambda client: client.put("k", "v"), True),
    "a delete": (lambda client: client.delete("k"), True),
    "a transaction that reads": (lambda client: client.txn((), [STALE_READ, get_op("k")]), True),
    "a transaction that writes": (lambda client: client.txn((), (), [put_op("k", "v")]), True),
    "a serializable read": (lambda client: client.get("k", serializable=True), False),
    "a serializable transaction": (lambda client: client.txn((), [STALE_READ]), False),
    "a transaction without operations": (lambda client: client.txn(), False),
    "a node's status": (lambda client: client.status(), False),
    "a lease's time": (lambda client: client.time_to_live(7), False),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_only_a_linearizable_reply_is_evidence(store: Store, name: str) -> None:
    request, is_evidence = REQUESTS[name]
    store.answer(32, request)
    assert noticed() == ((1600, 32) if is_evidence else None)


def test_a_reply_that_another_has_overtaken_is_no_evidence(store: Store) -> None:
    store.meanwhile.append(lambda: store.answer(1602))
    store.answer(1601)
    assert noticed() is None


def test_a_late_reply_from_before_a_rollback_causes_no_second_one(store: Store) -> None:
    store.meanwhile.append(lambda: store.answer(32))
    store.answer(1601)
    store.answer(33)
    assert noticed() == (1600, 32)


def test_a_new_cluster_may_begin_lower(store: Store) -> None:
    store.cluster = 2
    store.answer(32)
    store.answer(33)
    assert noticed() is None


def test_a_store_with_the_same_id_at_another_address_may_be_lower(store: Store) -> None:
    store.revision = 32
    store.client("http://127.0.0.1:2").get("k")
    assert noticed() is noticed("http://127.0.0.1:2") is None


def test_the_store_of_isolated_tests_is_never_suspected(store: Store) -> None:
    store.cluster = isolation.CLUSTER_ID
    store.answer(1600)
    store.answer(32)
    assert noticed() is None


def test_a_database_is_left_to_its_own_checks(store: Store) -> None:
    url = "postgres://127.0.0.1:1/shop"
    for store.revision in (1600, 32):
        store.client(url).get("k")
    assert noticed(url) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_three_busy_nodes_are_never_suspected(kind: Kind, tmp_path: Path) -> None:
    with running(kind, tmp_path, 3) as cluster:

        def work(number: int) -> None:
            with Client(cluster.endpoints, timeout=30) as client:
                client.endpoints.prefer(client.endpoints.nodes[number % 3])
                for _ in range(50):
                    with client.watch(f"k{number}") as watch:
                        client.put(f"k{number}", "v")
                        in_time(watch.poll(30))
                    client.get("k0", serializable=True)
                    client.get("k0")

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(work, range(6)))
        assert noticed(",".join(cluster.endpoints)) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_watch_alone_notices_a_rollback_but_not_a_restart(kind: Kind, tmp_path: Path) -> None:
    with running(kind, tmp_path) as cluster, Client(cluster.endpoints, timeout=30) as client:
        (node,) = cluster.nodes
        take_snapshot(node)
        future = client.put("k", "first").revision + 3
        with client.watch("k", start_revision=future) as watch:
            assert watch.poll(0.2) is None
            node.kill()
            node.start()
            node.wait_until_ready()
            with node.gateway() as gateway:
                for value in "abc":
                    gateway.put("k", value)
            batch = watch.poll(30)
            assert batch is not None
            assert batch.revision == future
            roll_back(node)
            with pytest.raises(Compacted):
                watch.poll(30)
        with client.watch("k") as later:
            client.put("k", "after")
            in_time(later.poll(30))


@pytest.mark.slow
def test_the_live_configuration_follows_a_store_that_was_rolled_back(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as cluster, Client(cluster.endpoints, timeout=30) as client:
        (node,) = cluster.nodes
        config = Config("db", client=client)
        config["host"] = "db1"
        take_snapshot(node)
        for number in range(20):
            config["host"] = f"lost{number}"
        roll_back(node)
        eventually(lambda: config["host"] == "db1", what="the snapshot's value")
        config["host"] = "db3"
        assert config["host"] == "db3"
