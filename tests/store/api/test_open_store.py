"""A store refuses web pages, and says at its start if other hosts can use it without a login."""

from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store.config import NodeConfig, open_port_warnings
from jobguard_store.errors import StartupError
from jobguard_store.tls import TlsFiles
from tests.harness.gateway import b64
from tests.harness.stores import eventually, make, nodes

PUT = {"key": b64("k"), "value": b64("v")}
CERTIFIED = TlsFiles(cert="c", key="k", cacert="ca")


@pytest.mark.slow
def test_only_listed_origins_are_served() -> None:
    with nodes(extra=["--cors", "https://Ops.example/,http://localhost:3000"]) as (node,):
        for origin in ("https://elsewhere.example", "null", "", node.url, "https://ops.example.org"):
            # With a query, the request is not one for the fast path.
            for path in ("/v3/kv/put", "/v3/kv/put?slow", "/v3beta/kv/put", "/v3/watch"):
                with node.gateway() as gateway:
                    refused = gateway.post(
                        path, PUT, headers={"Origin": origin, "Content-Type": "text/plain"}
                    )
                assert (refused.status, b"--cors" in refused.body) == (403, True)
                assert "access-control-allow-origin" not in refused.headers
        with node.gateway() as gateway:
            plain = gateway.post("/v3/kv/range", {"key": b64("k")})
            assert "kvs" not in plain.json
            assert "access-control-allow-origin" not in plain.headers
            for method in ("OPTIONS", "POST"):
                answer = gateway.send(
                    method, "/v3/maintenance/status", b"{}", {"Origin": "https://ops.example"}
                )
                assert (answer.status, answer.headers["access-control-allow-origin"]) == (
                    200,
                    "https://ops.example",
                )
        assert "is open" not in node.said()


def test_an_origin_needs_a_scheme() -> None:
    with pytest.raises(StartupError, match=r"--cors 'ops\.example' is not an origin"):
        NodeConfig.from_flags(cors="ops.example")


def said(client: str, peer: str, *, users: bool = False, **tls: TlsFiles) -> list[str]:
    config = replace(NodeConfig(), listen_client_urls=(client,), listen_peer_urls=(peer,), **tls)  # type: ignore[arg-type]
    return [" ".join(each.split()[:4]) for each in open_port_warnings(config, authentication_is_on=users)]


def test_each_port_that_other_hosts_can_use_freely_has_a_warning() -> None:
    clients, peers = "this store is open:", "peers need no certificate,"
    assert said("http://localhost:1", "http://[::1]:2") == []
    assert said("http://0.0.0.0:1", "http://127.0.0.2:2") == [clients]
    assert said("https://db1:1", "http://db1:2", client_tls=TlsFiles(cert="c")) == [clients, peers]
    assert said("http://db1:1", "https://db1:2", users=True, peer_tls=TlsFiles(cert="c")) == [peers]
    assert said("http://db1:1", "https://db1:2", users=True, peer_tls=CERTIFIED) == []
    assert said("https://db1:1", "https://db1:2", client_tls=CERTIFIED, peer_tls=CERTIFIED) == []


@pytest.mark.slow
def test_the_warning_is_in_the_log(tmp_path: Path) -> None:
    """127.1 is a loopback address that the node takes for a host's name."""
    cluster = make("jobguard", tmp_path)
    (node,) = cluster.nodes
    node.command[node.command.index("--listen-client-urls") + 1] = node.url.replace("127.0.0.1", "127.1")
    try:
        node.start()
        eventually(lambda: "WARNING jobguard_store: this store is open" in node.said())
    finally:
        cluster.stop()
