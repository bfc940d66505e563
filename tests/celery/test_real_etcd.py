"""A real etcd as people run it: a current release, with its own flags, its own faults and its own tools."""

import json
from collections import Counter
from pathlib import Path
from signal import SIGTERM
from typing import Any

import pytest

from jobguard import observe
from jobguard.client import Client
from jobguard.doctor.findings import Finding
from jobguard.doctor.store import check_store, fixed_in
from jobguard.etcd.client import STATUS
from jobguard.etcd.endpoints import Node
from jobguard.etcd.http import HttpAnswer
from jobguard.etcd.login import DENIED
from tests.harness.accounts import PASSWORD, add_user, enable
from tests.harness.beats import PATIENT, beats
from tests.harness.compaction import compact
from tests.harness.ports import free_ports
from tests.harness.stores import make, running
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.release


def found(client: Client) -> dict[str, Finding]:
    return {each.check: each for each in check_store(client)}


def test_with_authentication_on_its_members_are_restarted_one_by_one(tmp_path: Path, redis_url: str) -> None:
    """As for an upgrade. Each forgets all tokens, and refuses a renewal that comes with an old one."""
    with running("etcd-now", tmp_path / "store", 3, ["--unsafe-no-fsync"]) as cluster:
        with cluster.nodes[0].gateway() as gateway:
            root = enable(gateway)
            add_user(gateway, root, "app", ("READWRITE", "/jobguard/", "/jobguard0"))
        bench = Bench(tmp_path, cluster.nodes[0], redis_url, namespace="upgraded")
        bench.client = Client(cluster.endpoints, timeout=30, username="app", password=PASSWORD)
        who = PATIENT | {
            "TEST_STORE": ",".join(cluster.endpoints),
            "JOBGUARD_USERNAME": "app",
            "JOBGUARD_PASSWORD": PASSWORD,
            "TEST_GUARD": "1",
        }
        with beats(bench) as stage, bench.client.lock("held", ttl=10) as lock:
            try:
                worker = bench.worker("-P", "gevent", app="tests.celery.beat_app", **who)
                beat = stage.start(**who)
                for node in cluster.nodes:
                    seen = len(bench.journal())
                    until(lambda seen=seen: len(bench.journal()) > seen, "runs go on")  # type: ignore[misc]
                    node.kill(SIGTERM)
                    node.start()
                    node.wait_until_ready()
                renewed = lock.seconds_left()
                until(lambda: lock.seconds_left() > renewed, "the lock is renewed after the last restart")
                seen = len(bench.journal())
                until(lambda: len(bench.journal()) > seen, "and a run begins")
            finally:
                bench.close()
            assert beat.terms == 1
            assert set(Counter(line["nominal"] for line in bench.journal()).values()) == {1}
            for log in (worker.log, beat.log):
                assert "is lost" not in log


@pytest.mark.parametrize(
    ("version", "better"),
    [
        ("3.3.27", "3.6.12"),
        ("3.4.41", "3.4.42"),
        ("3.4.42", ""),
        ("3.5.31", "3.5.32"),
        ("3.6.12", ""),
        ("3.6.0-rc.1", "3.6.12"),
        ("3.7.0", ""),
        ("4.0.1", ""),
        ("of our own", ""),
    ],
)
def test_releases_with_known_faults_are_named(version: str, better: str) -> None:
    assert fixed_in(version) == better


def test_a_user_who_may_not_read_its_status_finds_it_well(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd 3.5.30 shows its status only to root. Debian's etcd is older, so this test gives that answer."""
    exchange = Node.exchange

    def only_for_root(node: Node, path: str, *arguments: Any) -> HttpAnswer:
        answer = exchange(node, path, *arguments)
        refusal = json.dumps({"error": DENIED, "code": 7, "message": DENIED}).encode()
        return answer._replace(status=403, body=refusal) if path == STATUS else answer

    monkeypatch.setattr(Node, "exchange", only_for_root)
    with running("etcd-now", tmp_path) as cluster:
        with cluster.nodes[0].gateway() as gateway:
            root = enable(gateway)
            add_user(gateway, root, "app", ("READWRITE", "/jobguard/", "/jobguard0"))
        with Client(cluster.endpoints, timeout=30, username="app", password=PASSWORD) as client:
            with pytest.raises(Exception, match="permission denied"):
                client.status()
            seen = observe.cluster(client)
            assert (seen.health, seen.members[0].state) == ("well", "unknown")
            assert not any("recover" in each for each in seen.advice)
            checks = found(client)
            assert checks["endpoints"].status == "pass"
            assert checks["quorum"].text == "The store's only node is up. If it fails, no job can start."
            assert checks["versions"].fix.startswith("upgrade etcd to 3.5.")


def test_one_that_announces_its_grpc_port_alone_is_well(tmp_path: Path) -> None:
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    cluster = make("etcd-now", tmp_path, extra=["--listen-client-http-urls", url])
    [node] = cluster.nodes
    node.url = url
    try:
        node.start()
        node.wait_until_ready()
        with Client(url, timeout=30) as client:
            seen = observe.cluster(client)
            assert seen.members[0].client_urls != [url]
            assert (seen.health, seen.members[0].state) == ("well", "leader")
    finally:
        cluster.stop()


def test_one_that_is_filling_up_is_told_of_with_its_own_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.doctor.store._CHANGES_MAX", 5)
    with running("etcd-now", tmp_path) as cluster, Client(cluster.endpoints, timeout=30) as client:
        for _ in range(6):
            client.put(client.key("k"), "v" * 200_000)
        (node,) = cluster.nodes
        until(lambda: int(node.status()["dbSize"]) > 1_200_000, "its file has all of that")
        node.command += ["--quota-backend-bytes", str(int(node.status()["dbSize"]) * 11 // 10)]
        node.kill(SIGTERM)
        node.start()
        node.wait_until_ready()
        checks = found(client)
        assert checks["space"].status == checks["compaction"].status == "warn"
        assert "etcdctl alarm disarm" in checks["space"].fix
        assert "--auto-compaction-retention=1h" in checks["compaction"].fix
        compact(client)
        assert found(client)["compaction"].status == "pass"
