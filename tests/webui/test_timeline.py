"""The first page's timeline leaves no gap where a run was interrupted."""

import re

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import schedules
from jobguard.runs.records.run import Verdict
from tests.harness.sample_records import done, ended
from tests.observe.scene import Scene, after, kind, scene

__all__ = ["kind", "scene"]


def test_a_recovered_run_is_drawn_from_its_planned_time(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, replace(done("digest", 600), n=2, lost=1, started=after(-100), finished=after(-90)))
    bars = re.findall(r'<rect class="(warn|good)" x="(.+?)" y="\d+" width="(.+?)"', pages.get("/").text)
    (tone, begins, width), (_, rerun_begins, _) = bars
    assert (tone, float(width) > 500) == ("warn", True)
    assert float(begins) + float(width) == pytest.approx(float(rerun_begins), abs=0.2)


def test_the_legend_has_the_colour_of_a_skipped_run(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, done("digest", 900), done("digest", 600, Verdict.SKIPPED))
    page = pages.get("/").text
    (tone,) = re.findall(r'<rect class="(?!due|good)(\w+)" x=', page)
    assert f'<span class="{tone}">skipped' in page


def test_two_changes_of_one_job_are_not_called_two_jobs(scene: Scene, pages: FlaskClient) -> None:
    for _ in range(2):
        schedules.trigger(scene.client, "digest", actor=schedules.Actor(by="ann", via="test"))
    assert re.search(r"ann started .*digest.*, 2 times", pages.get("/").text)
