"""Find the ports of the store that let strangers in."""

from collections.abc import Sequence
from typing import NamedTuple

from jobguard.client import Client
from jobguard.errors import ServerError
from jobguard.etcd.loopback import is_loopback
from jobguard.observe.facts.cluster import PATIENCE_S, Member


class OpenPorts(NamedTuple):
    clients: set[str]  # other hosts need no password and no certificate
    peers: set[str]  # peers need no certificate, although users need passwords


def open_ports(client: Client, members: Sequence[Member]) -> OpenPorts:
    """Collect what the members report. An etcd or an older build is judged by the URLs that it announces."""
    found = OpenPorts(
        {url for each in members for url in each.open_urls or ()},
        {url for each in members for url in each.open_peer_urls or ()},
    )
    others = [each for each in members if each.open_urls is None and each.state != "unreachable"]
    if not others:
        return found
    if _needs_a_user(client):
        found.peers.update(url for each in others for url in each.peer_urls if url.startswith("http:"))
        return found
    ours = client.endpoints.certificates
    may_need_certificate = ours is not None and ours.cert is not None
    announced = (url for each in others for url in each.client_urls if not is_loopback(url))
    found.clients.update(url for url in announced if url.startswith("http:") or not may_need_certificate)
    return found


def _needs_a_user(client: Client) -> bool:
    with client.at(client.urls, timeout=PATIENCE_S) as stranger:
        for node in stranger.endpoints.nodes:
            node.login = None
        try:
            stranger.range(client.key(""), serializable=True, count_only=True)
        except ServerError:
            return True
    return False
