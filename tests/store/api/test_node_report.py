"""A node reports the ports that let strangers in, and the certificates that it could not start with."""

from dataclasses import replace
from pathlib import Path

import pytest

from jobguard import Client, observe
from jobguard.doctor.store import _check_access
from jobguard.provision import folders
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


@pytest.mark.slow
@pytest.mark.parametrize("name", ["node.pem", "node-key.pem", "ca.pem"])
async def test_a_node_reports_a_certificate_file_until_it_can_be_used_again(
    tmp_path: Path, name: str
) -> None:
    folders.create(tmp_path, folders.parse_hosts(["db1"]))
    cert, key, cacert = (str(tmp_path / "db1" / each) for each in ("node.pem", "node-key.pem", "ca.pem"))
    clients, peers = TlsFiles(cert=cert, key=key), TlsFiles(cert=cert, key=key, cacert=cacert)
    file = tmp_path / "db1" / name
    content = file.read_bytes()
    async with members(tmp_path, 1) as alone:
        node = Node(replace(alone[0].config, client_tls=clients, peer_tls=peers), alone[0]._replica)
        file.unlink()
        assert node_report(node).certificate_errors == (f"{file} cannot be read: No such file or directory",)
        file.write_text("something else")
        (error,) = node_report(node).certificate_errors
        assert error.startswith(f"{file} holds no ")
        file.write_bytes(content)
        assert node_report(node).certificate_errors == ()
