"""A problem's card gives the same advice as `status`, and its buttons do what they say."""

import re
from datetime import timedelta

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.observe.problems import Kind
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open, PresumedLost, Verdict
from tests.harness.sample_records import NOW, done, occurrence, put, run_of
from tests.observe.problem_cases import CASES
from tests.observe.scene import Scene, kind, scene
from tests.webui.conftest import OURS
from tests.webui.stored_jobs import path_of

__all__ = ["kind", "scene"]


def presume_lost(client: Client, job: str) -> None:
    """Let a run of the job lapse, and keep it open for its outcome."""
    keys = Keys(client.namespace)
    lease = client.grant(3600).id
    run = run_of(client, job, lease=lease)
    client.revoke(lease)
    opened = client.get(keys.open(run))
    running = client.get(keys.running(run))
    assert opened
    assert running
    lost = done(job, 5, Verdict.LOST, "its lease expired")
    mark = PresumedLost(done=lost, until=NOW + timedelta(hours=1), claim=running.mod_revision)
    put(client, opened.key, replace(decode(opened.value, Open), presumed_lost=mark))


def card_on(pages: FlaskClient, path: str = "/") -> str:
    card = re.search(r'<article class="concern.*?</article>', pages.get(path).text, re.DOTALL)
    assert card
    return card[0]


@pytest.mark.parametrize("path", ["/", path_of("digest")])
@pytest.mark.parametrize("jobs", [["digest"], ["digest", "export"]])
def test_no_repeat_is_offered_while_the_outcome_may_arrive(
    scene: Scene, pages: FlaskClient, jobs: list[str], path: str
) -> None:
    for job in jobs:
        scene.job(job)
        presume_lost(scene.client, job)
    card = card_on(pages, path)
    assert "/again/" not in card
    assert "Do not repeat the run yet" in card
    assert f'href="/runs/{observe.run_id(occurrence("digest", 5))}">See ' in card


def test_the_card_of_slow_subtasks_leads_to_their_run(scene: Scene, pages: FlaskClient) -> None:
    scene.has_a_slow_subtask(60)
    card = card_on(pages)
    assert f'href="/runs/{observe.run_id(occurrence("digest", 60))}">See the run<' in card
    assert "ends when they have succeeded" in card
    assert "ends when the same task succeeds" not in card


def test_the_form_says_that_an_acknowledgement_ends_work_done_twice(scene: Scene, pages: FlaskClient) -> None:
    CASES[Kind.DONE_TWICE].stage(scene)
    link = re.search(r'href="(/problems/\w+)"', card_on(pages))
    assert link
    form = pages.get(link[1]).text
    assert "it ends, and leaves the first page" in form
    assert "has recovered" not in form
    revision = re.search(r'name="revision" value="([^"]*)"', form)
    assert revision
    pages.post(f"{link[1]}/acknowledge", data={"revision": revision[1]}, headers=OURS)
    assert Kind.DONE_TWICE not in [problem.kind for problem in observe.overview(scene.client).attention]
