"""A client goes over to the store that replaced its own, unless the old one may still be there."""

import time
from pathlib import Path

import pytest

from jobguard.client import Client
from jobguard.config import Config
from jobguard.errors import Compacted, LockLost, Unavailable, WrongCluster
from jobguard.etcd.client import RESTART_S
from jobguard.etcd.http import HttpAnswer, NotConnected
from jobguard.system.clock import boottime
from tests.harness.stores import eventually, running

OLD, NEW, THIRD, SILENT = 1, 2, 3, None


class Nodes:
    """Two endpoints. A test sets the cluster of each, or makes it silent."""

    def __init__(self, client: Client) -> None:
        self.clusters: list[int | None] = [OLD, SILENT]
        for number, node in enumerate(client.endpoints.nodes):
            node.exchange = self._at(number)  # type: ignore[method-assign]

    def _at(self, number: int):  # type: ignore[no-untyped-def]
        def exchange(path: str, body: bytes, deadline: float, *_: float) -> HttpAnswer:
            cluster = self.clusters[number]
            if cluster is None:
                raise NotConnected("refused")
            return HttpAnswer(200, b"", b'{"header":{"cluster_id":"%d"}}' % cluster)

        return exchange


@pytest.fixture
def client() -> Client:
    return Client("http://127.0.0.1:1,http://127.0.0.1:2", timeout=0.2)


@pytest.fixture
def nodes(client: Client) -> Nodes:
    nodes = Nodes(client)
    client.get("k")
    assert client.cluster_id() == OLD
    return nodes


def test_a_client_goes_over_once_all_endpoints_belong_to_the_new_cluster(
    client: Client, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    nodes.clusters = [NEW, NEW]
    client.get("k")
    assert client.cluster_id() == NEW
    assert "has been replaced: it is cluster 2 instead of 1" in caplog.text
    nodes.clusters = [OLD, OLD]  # the operator has found the folder
    client.get("k")
    assert client.cluster_id() == OLD


def test_a_clock_that_was_wrong_at_that_moment_does_no_harm_later(
    client: Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A beat starts no run that was due before it came to a restored store."""
    now = time.time
    assert client.store_replaced_at == 0
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now() + 3600)
        nodes.clusters = [NEW, NEW]
        client.get("k")
    assert now() - 60 < client.store_replaced_at <= now()


def test_an_idle_client_learns_when_the_others_of_its_process_went_over(
    client: Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a standby beat that leads a day later would leave out what is due at that moment."""
    idle = Client(",".join(client.urls), timeout=0.2)
    others = Nodes(idle)
    idle.get("k")
    others.clusters = nodes.clusters = [NEW, NEW]
    client.get("k")
    now = boottime() + 3600
    monkeypatch.setattr("jobguard.etcd.client.boottime", lambda: now)
    idle.get("k")
    assert time.time() - 3700 < idle.store_replaced_at < time.time() - 3500


@pytest.mark.parametrize("clusters", [[OLD, NEW], [NEW, OLD], [NEW, THIRD]])
def test_two_clusters_behind_one_list_are_refused(
    client: Client, nodes: Nodes, clusters: list[int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.etcd.client.RESTART_S", 0)
    nodes.clusters = clusters
    client.endpoints.prefer(client.endpoints.nodes[clusters.index(NEW)])
    for _ in range(3):
        with pytest.raises(WrongCluster, match=r"cluster 2 answered, and 1 before: do .* belong together"):
            client.get("k")
    assert client.cluster_id() == OLD


def test_a_silent_endpoint_may_be_the_old_cluster_restarting(
    client: Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.clusters = [SILENT, NEW]
    for _ in range(2):
        with pytest.raises(WrongCluster):
            client.get("k")
    met, since = client._new_cluster or (0, 0.0)
    assert met == NEW
    client._new_cluster = NEW, since - RESTART_S
    client.get("k")
    assert client.cluster_id() == NEW


def test_the_only_endpoint_need_not_say_twice_which_cluster_it_is_in() -> None:
    """The second answer may get lost. Then a worker's claim failed, though the store had answered."""
    answers: list[int] = []

    def exchange(*_: object) -> HttpAnswer:
        if not answers:
            raise NotConnected("refused")
        return HttpAnswer(200, b"", b'{"header":{"cluster_id":"%d"}}' % answers.pop())

    client = Client("http://127.0.0.1:1", timeout=0.2)
    client.endpoints.nodes[0].exchange = exchange  # type: ignore[method-assign]
    for cluster in OLD, NEW:
        answers[:] = [cluster]
        client.get("k")
        assert client.known_cluster_id == cluster


@pytest.mark.slow
def test_locks_of_the_old_store_are_lost_and_all_else_goes_on(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as cluster, Client(cluster.endpoints, timeout=30) as client:
        (node,) = cluster.nodes
        config = Config("digest", client=client)
        config["sender"] = "old"
        for number in range(20):  # the new store's revisions begin below these
            client.put("k", str(number))
        before = client.cluster_id()
        lock = client.lock("l", ttl=3)
        assert lock.acquire()
        with client.watch("k") as watch:
            node.kill()
            node.command += ["--data-dir", str(tmp_path / "elsewhere"), "--initial-cluster-token", "other"]
            with pytest.raises(Unavailable):
                client.at(client.urls, timeout=0.1).get("k")
            node.start()
            node.wait_until_ready()
            assert client.get("k") is None
            with pytest.raises(Compacted):
                watch.poll(30)
        assert client.cluster_id() != before
        eventually(lambda: not lock.is_valid(), what="the lock is lost")
        assert lock.cluster_id == before, "or its old token would shut out the holders to come"
        with pytest.raises(LockLost):
            lock.release()
        with lock:
            assert lock.cluster_id == client.cluster_id()
        config["subject"] = "new"
        assert dict(config) == {"sender": "old", "subject": "new"}
