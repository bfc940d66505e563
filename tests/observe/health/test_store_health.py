"""`status` and `doctor` name a disk that hangs, and a new member that is still copying."""

from typing import Any

import pytest

from jobguard import observe
from jobguard.doctor.store import check_store
from jobguard.etcd import wire
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]

HANGS = {"jobguard_node": wire.NodeReport(disk_hangs=True), "errors": ("its disk hangs",)}


def test_a_node_whose_disk_hangs_is_no_spare(scene: Scene) -> None:
    scene.nodes({}, {}, HANGS)
    (problem,) = observe.status(scene.client).attention
    assert problem.urgent
    assert problem.text.endswith("no other may fail. The disk of s3 hangs.")
    assert problem.fix.startswith("check the disk of s3")
    (quorum,) = (finding for finding in check_store(scene.client) if finding.check == "quorum")
    assert (quorum.status, problem.text in quorum.text) == ("warn", True)


@pytest.mark.parametrize("nodes", [[HANGS], [{}, HANGS, HANGS], [HANGS, {}, None]])
def test_the_store_is_down_without_a_majority_of_working_disks(scene: Scene, nodes: list[Any]) -> None:
    scene.nodes(*nodes)
    status = observe.status(scene.client)
    assert status.state == "down"
    assert "too few have a working disk" in status.attention[0].text


@pytest.mark.parametrize(
    ("copying", "progress", "advice"),
    [((), "has not started yet", "start the node"), (("2",), "is copying the data", "wait for")],
)
def test_a_new_member_is_not_to_be_started_while_it_copies(
    scene: Scene, copying: tuple[str, ...], progress: str, advice: str
) -> None:
    scene.nodes({"jobguard_node": wire.NodeReport(copying_members=copying)}, None)
    old = wire.Member(ID=wire.int64(1), name="s1")
    new = wire.Member(ID=wire.int64(2), peerURLs=("http://s2:2380",), isLearner=True)
    scene.patch.setattr("jobguard.observe.facts.cluster._members", lambda _: [old, new])
    store = observe.cluster(scene.client)
    assert store.summary.endswith(f"The new member at http://s2:2380 {progress}.")
    (step,) = store.advice
    assert step.startswith(advice)
