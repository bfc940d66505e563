"""A problem's card gives the same advice as `status`, and its buttons do what they say."""

import re
from datetime import timedelta

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.observe.problems import Kind
from jobguard.operate import release_holders
from jobguard.operate.audited import Actor
from jobguard.operate.manual_runs import run_again
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import LateFinish, Open, PresumedLost, Verdict
from jobguard.runs.records.subtasks import Holding, Origin, Series
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskReport
from tests.harness.sample_records import ANN, NOW, done, ended, occurrence, put, run_of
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


def test_a_lapsed_runs_own_page_offers_no_repeat_either(scene: Scene, pages: FlaskClient) -> None:
    presume_lost(scene.client, "digest")
    page = pages.get(f"/runs/{observe.run_id(occurrence('digest', 5))}").text
    assert "/again/" not in page
    assert "Do not repeat the run yet" in page


def test_a_shared_card_says_whose_outcome_may_still_arrive(scene: Scene, pages: FlaskClient) -> None:
    for job in ("digest", "export"):
        scene.job(job)
    ended(scene.client, done("digest", 5, Verdict.LOST, "its lease expired"))
    presume_lost(scene.client, "export")
    assert "For example export: " in card_on(pages, path_of("digest"))


def test_the_stop_of_a_lapsed_run_warns_that_its_task_may_be_running(
    scene: Scene, pages: FlaskClient
) -> None:
    presume_lost(scene.client, "digest")
    (lock,) = observe.locks(scene.client).items
    page = pages.get(f"/locks/{lock.id}").text
    assert "may still be running" in page
    assert "No process is running it" not in page
    assert "waits for its next attempt" not in pages.get("/locks/").text
    form = {"revision": lock.revision, "reason": "stuck", "then": "rerun", "lapsed": "yes"}
    refused = pages.post(f"/locks/{lock.id}", data=form, headers=OURS)
    assert (refused.status_code, "name typed to confirm" in refused.text) == (422, True)


def test_a_stop_from_before_the_lapse_asks_again(scene: Scene, pages: FlaskClient) -> None:
    presume_lost(scene.client, "digest")
    (lock,) = observe.locks(scene.client).items
    form = {"revision": lock.revision, "reason": "stuck", "then": "rerun", "confirmation": "digest"}
    refused = pages.post(f"/locks/{lock.id}", data=form, headers=OURS)
    assert (refused.status_code, "could do that work twice" in refused.text) == (412, True)
    assert 'name="lapsed"' in refused.text
    assert pages.post(f"/locks/{lock.id}", data=form | {"lapsed": "yes"}, headers=OURS).status_code == 303


def test_the_command_does_not_stop_a_run_that_has_lapsed_during_its_question(scene: Scene) -> None:
    presume_lost(scene.client, "digest")
    lapsed = release_holders.run_to_stop(scene.client, "digest")
    ann = Actor(by="ann", reason="stuck", via="cli")
    with pytest.raises(release_holders.HolderChanged, match="has stopped answering"):
        release_holders.stop_run(scene.client, replace(lapsed, verdict="running"), actor=ann)
    release_holders.stop_run(scene.client, lapsed, actor=ann)
    assert observe.run(scene.client, lapsed.id).verdict == "released"


def test_a_lost_run_that_has_finished_after_all_is_not_undone(scene: Scene, pages: FlaskClient) -> None:
    scene.job("digest")
    finished, left = (done("digest", ago, Verdict.LOST, "its lease expired") for ago in (120, 90))
    ended(scene.client, finished, left, done("digest", 30))
    late = LateFinish(job="digest", nominal=finished.nominal, host="worker-1", pid=4242, finished=NOW)
    put(scene.client, Keys(scene.client.namespace).late_finish(finished.occurrence, "x"), late)

    assert [setback.due for setback in observe.health_of(scene.client, "digest").setbacks] == [left.nominal]
    assert [run.nominal_time for run in observe.runs(scene.client, verdict="undone").items] == [left.nominal]
    page = pages.get(f"/runs/{observe.run_id(finished.occurrence)}").text
    assert ("has finished after all" in page, "/again/" in page) == (True, False)
    assert "/again/" in pages.get(f"/runs/{observe.run_id(left.occurrence)}").text


def test_a_running_subtask_is_outstanding_until_the_beat_has_looked(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, done("digest", 60))
    run = occurrence("digest", 60)
    origin = Origin(ns=scene.keys.namespace, job=run.job, nominal=run.stamp, timeout_s=10)
    sent_at = scene.client.store_time() - timedelta(seconds=11)
    report = SubtaskReport(
        sent={"a": Series(sent=1, task="export", began=sent_at)},
        holders={"w9-1": Holding(worker="w9", running=(("a", 0),), task_ids=("id",))},
    )
    seen = transactions.look(scene.keys, run, sent_at, may_fail=True).send(scene.client)
    assert transactions.store(scene.keys, origin, seen, report, None).send(scene.client)
    for path in (f"/runs/{observe.run_id(run)}", "/runs/", path_of("digest")):
        page = pages.get(path).text
        assert ("outstanding" in page, "not reported" in page) == (True, False), path


@pytest.mark.parametrize("problem", [Kind.DONE_TWICE, Kind.WITHOUT_JOB, Kind.ENDED_WITHOUT_JOB])
def test_a_card_that_names_a_run_leads_to_it(scene: Scene, pages: FlaskClient, problem: Kind) -> None:
    CASES[problem].stage(scene)
    card = card_on(pages)
    link = re.search(r'primary" href="(/runs/[^"]+)">See the run<', card)
    assert link
    assert pages.get(link[1]).status_code == 200
    assert "Ask the doctor" not in card


def stamps_on(pages: FlaskClient, path: str) -> list[str]:
    """Return the times such as 2026-12-21T02:30 that a page shows, other than in commands to copy."""
    page = pages.get(path).text
    prose = re.sub(r'<pre class="command">.*?</pre>|<[^>]*>', " ", page, flags=re.DOTALL)
    return re.findall(r".{0,40}\d{4}-\d\d-\d\dT\d\d:\d\d", prose)


@pytest.mark.slow
@pytest.mark.parametrize("problem", CASES)
def test_a_problem_has_its_times_in_the_format_of_the_pages(
    scene: Scene, pages: FlaskClient, problem: Kind
) -> None:
    CASES[problem].stage(scene)
    for path in ("/", path_of("digest"), "/runs/"):
        assert stamps_on(pages, path) == [], path


def test_a_runs_page_has_its_times_in_the_format_of_the_pages(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, done("digest", 60, Verdict.FAILED))
    failed, unknown = (observe.run_id(occurrence("digest", seconds)) for seconds in (60, 70))
    assert run_again(scene.client, failed, actor=ANN)
    assert stamps_on(pages, f"/runs/{failed}") + stamps_on(pages, f"/runs/{unknown}") == []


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
