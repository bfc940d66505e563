"""The page Jobs names the disabled rows of a project's own scheduler, without becoming a wall of text."""

import pytest
from flask.testing import FlaskClient

from jobguard.runs.records.schedule import Unsent
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]


@pytest.mark.parametrize(
    ("count", "query", "is_folded"),
    [(5, "", False), (6, "", True), (6, "?state=disabled", False), (6, "?name=row", False)],
)
def test_a_long_list_is_folded_unless_the_visitor_asks_for_it(
    scene: Scene, pages: FlaskClient, count: int, query: str, is_folded: bool
) -> None:
    rows = [f"row{number}" for number in range(count)]
    scene.put(scene.keys.unsent(), Unsent(leader=scene.leader, disabled=rows, disabled_count=count))
    panel = pages.get(f"/schedules/{query}").text.partition('id="h-disabled"')[2]
    assert all(row in panel for row in rows)
    assert (f"<summary>{count} rows</summary>" in panel) is is_folded
