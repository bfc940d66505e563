"""Report what only a node can know about its host: its disk, its certificates, and who may connect to it."""

from jobguard.etcd import wire
from jobguard.etcd.expiry import expiries
from jobguard_store.config import NodeConfig
from jobguard_store.node.node import Node
from jobguard_store.open_ports import open_to_other_hosts, without_certificate


def node_report(node: Node) -> wire.NodeReport:
    config, has_users = node.config, node.authentication_is_on
    return wire.NodeReport(
        disk_full=node.disk_full,
        certificates=certificate_expiries(config),
        open_urls=() if has_users else open_to_other_hosts(config.listen_client_urls, config.client_tls),
        open_peer_urls=without_certificate(config.listen_peer_urls, config.peer_tls) if has_users else (),
    )


def certificate_expiries(config: NodeConfig) -> dict[str, int]:
    """Return when each certificate file expires, as it is now, in seconds since 1970."""
    return {
        path: int(expires.timestamp())
        for files in (config.client_tls, config.peer_tls)
        for path, expires in expiries(files.cert, files.cacert).items()
    }
