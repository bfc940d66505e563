"""The first page's timeline leaves no gap where a run was interrupted."""

import re

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from tests.harness.sample_records import done, ended
from tests.observe.scene import Scene, after, kind, scene

__all__ = ["kind", "scene"]


def test_a_recovered_run_is_drawn_from_its_planned_time(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, replace(done("digest", 600), n=2, lost=1, started=after(-100), finished=after(-90)))
    bars = re.findall(r'<rect class="(warn|good)" x="(.+?)" y="\d+" width="(.+?)"', pages.get("/").text)
    (tone, begins, width), (_, rerun_begins, _) = bars
    assert (tone, float(width) > 500) == ("warn", True)
    assert float(begins) + float(width) == pytest.approx(float(rerun_begins), abs=0.2)
