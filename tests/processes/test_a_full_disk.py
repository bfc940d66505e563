"""The leader's disk is full: the others write on under another leader, and it is back once there is space."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.api_requests import HASHKV, PUT, RANGE, put, range_
from tests.harness.stores import CALM, Cluster, eventually, leader_of, make
from tests.processes.changes import data_dir
from tests.processes.fillable import filled, make_fillable

pytestmark = [pytest.mark.slow, pytest.mark.covers("R25")]

LARGE = "x" * 20_000  # more than the last pages have room for


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = make("jobguard", tmp_path, 3, CALM)
    try:
        for node in cluster.nodes:
            make_fillable(node.command)
            node.start()
        cluster.wait_healthy()
        yield cluster
    finally:
        cluster.stop()


def test_a_full_disk_costs_the_leader_its_office_and_nobody_a_write(cluster: Cluster) -> None:
    leader = leader_of(cluster.nodes)
    others = [node for node in cluster.nodes if node is not leader]
    full = filled(data_dir(leader))
    full.touch()
    with leader.gateway() as at_leader, others[0].gateway() as elsewhere:
        elsewhere.put("k", LARGE)
        eventually(lambda: any(node.leads() for node in others), what="another leader")
        elsewhere.put("k", "while it is full")
        refused = at_leader.post(PUT, put("k", "at the full one"))
        assert refused.error == (429, 8, "etcdserver: mvcc: database space exceeded")

        full.unlink()
        eventually(
            lambda: at_leader.post(PUT, put("k", "after")).status == 200, what="a write where it was full"
        )
        revision = at_leader.ok(RANGE, range_("k"))["header"]["revision"]
    hashes = set()
    for node in cluster.nodes:
        with node.gateway() as gateway:
            gateway.ok(RANGE, range_("k"))  # from here on it has come to this revision
            hashes.add(gateway.ok(HASHKV, {"revision": revision})["hash"])
    assert len(hashes) == 1
