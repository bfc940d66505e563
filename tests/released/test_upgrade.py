"""Beats and workers of the latest release run beside today's: upgraded in either order, and back."""

from pathlib import Path
from signal import SIGTERM

import pytest

from jobguard import Client
from tests.harness.stores import Node
from tests.released.mixed_project import (
    Project,
    node,
    project,
    released,
    store,
    upgrade_and_roll_back,
)

__all__ = ["node", "project", "released", "store"]

pytestmark = pytest.mark.slow


def test_each_planned_run_starts_once_and_has_one_verdict(
    project: Project, released: Path, node: Node, store: Client
) -> None:
    def upgrade_the_store() -> None:
        node.kill(SIGTERM)
        node.start()
        node.wait_until_ready()

    upgrade_and_roll_back(project, released, store, last=upgrade_the_store)
