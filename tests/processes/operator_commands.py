"""The commands and flags with which an operator repairs or grows a store."""

import sys
from pathlib import Path

from tests.harness import forked
from tests.harness.stores import Cluster, Node, make


def jobguard(*words: str, code: int = 0) -> str:
    """What `jobguard store …` says."""
    command = [sys.executable, "-m", "jobguard_store", *words]
    done = forked.run(command)
    assert done.returncode == code, done.stderr + done.stdout
    return done.stdout if code == 0 else done.stderr.splitlines()[-1]


def flags_of(node: Node, *names: str) -> list[str]:
    """Those of its start that its restore needs as well."""
    found = []
    for name in names:
        found += [f"--{name}", node.command[node.command.index(f"--{name}") + 1]]
    return found


def newcomer(cluster: Cluster, directory: Path, flags: list[str]) -> tuple[Node, str]:
    """A node that is to join, and where its peers will reach it; neither added nor started yet."""
    (node,) = make("jobguard", directory / "newcomer", 1, flags).nodes
    node.name, command = "s4", node.command
    url = command[command.index("--listen-peer-urls") + 1]
    others = cluster.nodes[0].command
    together = f"{others[others.index('--initial-cluster') + 1]},s4={url}"
    for flag, value in (("--name", "s4"), ("--initial-cluster", together)):
        command[command.index(flag) + 1] = value
    command += ["--initial-cluster-state", "existing"]
    return node, url
