"""Add a member to a cluster that runs in the test's process."""

from pathlib import Path

from jobguard_store.config import NodeConfig
from tests.harness.members import ELECTION_MS, HEARTBEAT_MS, Members
from tests.harness.ports import REFUSING, free_ports


def newcomer(cluster: Members, directory: Path, name: str) -> NodeConfig:
    """Make the flags of a node that shall join, with a free port."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    known = [f"{config.name}={config.initial_advertise_peer_urls[0]}" for config in cluster.configs]
    return NodeConfig.from_flags(
        name=name,
        data_dir=directory / name,
        listen_client_urls=f"http://{REFUSING}",
        listen_peer_urls=url,
        initial_cluster=",".join((*known, f"{name}={url}")),
        initial_cluster_state="existing",
        heartbeat_interval=HEARTBEAT_MS,
        election_timeout=ELECTION_MS,
    )


def join(cluster: Members, config: NodeConfig) -> int:
    cluster.configs.append(config)
    cluster.nodes.append(None)
    return len(cluster.nodes) - 1
