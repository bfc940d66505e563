"""A node reports the ports that let strangers in, and the doctor warns of them."""

from dataclasses import replace
from pathlib import Path

import pytest

from jobguard import Client, observe
from jobguard.doctor.store import _check_access
from jobguard_store.api.cluster import node_report
from jobguard_store.node.node import Node
from jobguard_store.tls import NO_TLS, TlsFiles
from tests.harness.members import members
from tests.harness.ports import REFUSING


@pytest.mark.parametrize(
    ("url", "files", "is_open"),
    [
        ("http://0.0.0.0:2379", NO_TLS, True),
        ("https://db1:2379", TlsFiles(cert="c", key="k"), True),
        ("https://db1:2379", TlsFiles(cert="c", key="k", cacert="ca"), False),
        ("http://[::1]:2379", NO_TLS, False),
    ],
)
async def test_the_doctor_warns_of_a_client_port_that_is_open_to_other_hosts(
    tmp_path: Path, url: str, files: TlsFiles, is_open: bool
) -> None:
    async with members(tmp_path, 1) as alone:  # these nodes never listen for clients
        config = replace(alone[0].config, listen_client_urls=(url,), client_tls=files)
        report = node_report(Node(config, alone[0]._replica))
    member = observe.Member(id="1", name="s1", state="leader", client_urls=[], open_urls=[*report.open_urls])
    seen = observe.Cluster(health="well", summary="", leader="s1", term=1, members=[member], revision=1)
    findings = list(_check_access(Client(f"http://{REFUSING}"), seen))
    assert [url in each.text and "run any task" in each.text for each in findings] == [True] * is_open
