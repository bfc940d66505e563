"""Imitate the snapshot of a node's volume, and the return to it."""

import shutil

from tests.harness.stores import Node
from tests.processes.changes import data_dir


def take_snapshot(node: Node) -> None:
    node.pause()
    shutil.copytree(data_dir(node), f"{data_dir(node)}-snapshot")
    node.resume()


def roll_back(node: Node) -> None:
    node.kill()
    shutil.rmtree(data_dir(node))
    shutil.move(f"{data_dir(node)}-snapshot", data_dir(node))
    node.start()
    node.wait_until_ready()
