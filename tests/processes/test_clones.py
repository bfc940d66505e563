"""A copy of a node that starts at another address is not admitted, and the original keeps its place."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from signal import SIGTERM

import pytest

from tests.harness import releases
from tests.harness.ports import free_ports
from tests.harness.stores import CALM, Cluster, Node, eventually, make
from tests.processes.changes import flag

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = make("jobguard", tmp_path, 3, CALM)
    try:
        yield cluster
    finally:
        cluster.stop()


def start(*nodes: Node) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()


def clone_of(original: Node, cluster: Cluster) -> Node:
    """Copy a node's data in one instant. Other ports stand for the addresses of another machine."""
    data = flag(original, "--data-dir")
    original.pause()
    shutil.copytree(data, f"{data}-clone")
    original.resume()
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    log = Path(f"{data}-clone.log")
    clone = replace(original, url=client, command=list(original.command), log=log, process=None)
    flag(clone, "--data-dir", f"{data}-clone")
    flag(clone, "--listen-client-urls", client)
    flag(clone, "--listen-peer-urls", peer)
    cluster.nodes.append(clone)
    return clone


def wait_for_refusals(clone: Node, text: str) -> None:
    eventually(lambda: clone.said().count(text) >= 2, what="the refusals of both peers")
    assert f"may be a copy of {clone.name}" in clone.said()


def restart_one_by_one(*nodes: Node) -> None:
    """A peer that had stored a clone's start would now reject the original."""
    for node in nodes:
        node.kill(SIGTERM)
        start(node)
    for node in nodes:
        with node.gateway() as gateway:
            gateway.put("through", node.name)


def test_a_clone_of_a_running_node_is_refused_at_each_start(cluster: Cluster) -> None:
    originals = s1, _, _ = tuple(cluster.nodes)
    start(*originals)
    clone = clone_of(s1, cluster)
    for _ in range(2):
        clone.log.write_text("")
        clone.start()
        wait_for_refusals(clone, "another process answers")
        assert clone.process is not None
        assert clone.process.poll() is None
        clone.kill()
    restart_one_by_one(*originals)


def test_a_clone_cannot_enter_while_the_original_restarts(cluster: Cluster) -> None:
    originals = s1, _, _ = tuple(cluster.nodes)
    start(*originals)
    clone = clone_of(s1, cluster)
    s1.kill()
    clone.start()
    wait_for_refusals(clone, "s1 does not answer")
    start(s1)
    # Both have now counted the same start, so the clone is an old copy.
    assert clone.process is not None
    assert clone.process.wait(60) == 1
    assert "if the original runs, only delete the copy" in clone.tail()
    restart_one_by_one(*originals)


def test_all_nodes_start_at_once_after_a_power_cut_although_a_clone_comes_first(cluster: Cluster) -> None:
    originals = s1, s2, s3 = tuple(cluster.nodes)
    start(*originals)
    clone = clone_of(s1, cluster)
    cluster.stop()
    for node in (clone, s2, s3, s1):
        node.start()
    for node in originals:
        node.wait_until_ready()
    restart_one_by_one(*originals)


@pytest.mark.parametrize("is_updated_first", [True, False])
def test_a_member_moves_to_the_address_that_an_update_names(cluster: Cluster, is_updated_first: bool) -> None:
    s1, s2, _ = cluster.nodes
    start(*cluster.nodes)
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    update = {"ID": s1.status()["header"]["member_id"], "peerURLs": [url]}
    s1.kill(SIGTERM)
    s2.wait_until_ready()
    flag(s1, "--listen-peer-urls", url)
    with s2.gateway() as gateway:
        if is_updated_first:
            gateway.ok("/v3/cluster/member/update", update)
        s1.start()
        if not is_updated_first:
            wait_for_refusals(s1, "s1 does not answer")
            gateway.ok("/v3/cluster/member/update", update)
    s1.wait_until_ready()


def test_nodes_of_the_latest_release_are_upgraded_and_rolled_back(cluster: Cluster) -> None:
    released = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={releases.build(releases.LATEST)}"]
    for node in cluster.nodes:
        node.command = [*released, *node.command]
    start(*cluster.nodes)
    for node in cluster.nodes:
        node.command = node.command[len(released) :]
        restart_one_by_one(node)
    for node in cluster.nodes:
        node.command = [*released, *node.command]
        restart_one_by_one(node)
    assert not [node.name for node in cluster.nodes if "refused" in node.said()]
