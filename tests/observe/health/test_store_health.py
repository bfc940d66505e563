"""`status` and `doctor` name a disk that hangs, a wrong clock, and a new member that is still copying."""

import re
import ssl
from typing import Any

import pytest

from jobguard import observe
from jobguard.alarms.changes import Alert
from jobguard.alarms.message_text import Writer
from jobguard.doctor.store import check_store
from jobguard.etcd import wire
from jobguard.etcd.tls import explained
from jobguard.observe.facts.cluster import NoStatus
from jobguard.observe.health.store_health import slow_disks
from tests.harness.sample_records import NOW
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]

HANGS = {"jobguard_node": wire.NodeReport(disk_hangs=True), "errors": ("its disk hangs",)}
SLOW = {"jobguard_node": wire.NodeReport(slow_fsync_s=1.5)}


@pytest.mark.parametrize("nodes", [[SLOW], [SLOW, SLOW, {}], [SLOW, {}, None]])
def test_without_a_majority_of_fast_disks_the_slow_one_is_blamed_first(
    scene: Scene, nodes: list[Any]
) -> None:
    scene.nodes(*nodes)
    status = observe.status(scene.client)
    problem = status.attention[0]
    assert status.state == "trouble"
    assert status.summary.startswith("Jobs may have stopped, because the disk of s1 ")
    assert "The disk of s1 is too slow: a write takes 1.5 s." in problem.text
    assert "give s1 a faster disk" in problem.fix
    assert slow_disks(scene.client).startswith("The disk of s1 is too slow")


def test_one_slow_disk_of_three_only_leaves_no_spare(scene: Scene) -> None:
    scene.nodes({}, {}, SLOW)
    (problem,) = observe.status(scene.client).attention
    assert problem.text.endswith("no other may fail. The disk of s3 is too slow: a write takes 1.5 s.")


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
    ("offsets_s", "errors_s"),
    [((90, 90, 90), [0, 0, 0]), ((90, 0, 90), [0, -90, 0]), ((0, 0, 90), [0, 0, 90])],
)
def test_a_nodes_clock_is_compared_with_the_majoritys_and_not_with_the_callers(
    scene: Scene, offsets_s: tuple[int, ...], errors_s: list[int]
) -> None:
    scene.nodes(*({"clock_offset": float(offset_s)} for offset_s in offsets_s))
    assert [member.clock_error_s for member in observe.cluster(scene.client).members] == errors_s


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


def test_a_new_cluster_is_advised_only_after_its_check_and_never_in_an_alarm(scene: Scene) -> None:
    scene.nodes({"leader": 0}, None, None)
    _, check, command, *_ = observe.cluster(scene.client).advice
    assert "first check on the hosts of s2, s3 that their data is gone" in check
    assert "--force-new-cluster" in command
    concern = observe.status(scene.client).attention[0]
    assert f"{check}\n{command}" in concern.fix
    alarm = Writer("default", None).message(Alert(concern, [], again=False), {}, NOW).body
    assert ("first check on the hosts" in alarm, "--force-new-cluster" in alarm) == (True, False)


def expired_certificate() -> NoStatus:
    error = ssl.SSLCertVerificationError(1, "certificate verify failed")
    error.reason = "CERTIFICATE_VERIFY_FAILED"
    error.verify_code = 10
    return NoStatus(explained(error, "https://s1:2379"))


@pytest.mark.parametrize("lost", [1, 2, 3])
def test_nodes_with_expired_certificates_are_to_be_renewed_and_not_replaced(scene: Scene, lost: int) -> None:
    scene.patch.setattr("tests.observe.scene.NoStatus", lambda _: expired_certificate())
    scene.patch.setattr("jobguard.observe.facts.cluster._quorum_answers", lambda _: False)
    scene.nodes(*[{}] * (3 - lost), *[None] * lost)
    problem = observe.status(scene.client).attention[0]
    assert "A certificate has expired." in problem.text
    assert problem.fix.startswith("renew the certificate")
    assert not re.search("recover|replace s", " ".join(observe.cluster(scene.client).advice))


def test_nodes_that_refuse_each_others_expired_certificates_are_to_be_renewed(scene: Scene) -> None:
    node = {"leader": 0, "jobguard_node": wire.NodeReport(certificates={"peer.pem": 1})}
    scene.nodes(node, node, node)
    assert observe.status(scene.client).attention[0].fix.startswith("renew the certificate")
