"""A resume names the runs that its pause has skipped, and each way that it offers starts them."""

import json
import re
from datetime import datetime, timedelta
from html import unescape

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import Control, Cursor
from tests.harness import stores
from tests.harness.sample_records import ANN, NOW, done, ended
from tests.observe.scene import HOUR, HOURLY, Scene


def last_due() -> datetime:
    return NOW.replace(minute=0, second=0, microsecond=0) - HOUR


def ended_pause() -> Control:
    return Control(
        paused=True, by="ann", why="migration", since=last_due() - 2.5 * HOUR, until=last_due() + HOUR / 2
    )


@pytest.fixture(scope="session")
def kind() -> stores.Kind:
    return "jobguard"


@pytest.fixture
def scene(client: Client, monkeypatch: pytest.MonkeyPatch) -> Scene:
    """The hourly job digest has had a pause, in which three runs were due."""
    found = Scene(client, monkeypatch)
    found.job(times=HOURLY)
    found.put(found.keys.control("digest"), ended_pause())
    found.put(found.keys.cursor("digest"), Cursor(nominal=NOW + HOUR, nonce="n"))
    return found


def ran(hours_before_last: int) -> Done:
    due = last_due() - hours_before_last * HOUR
    return replace(done("digest", 0), nominal=due, finished=due)


def skipped(hours_before_last: int) -> Done:
    return replace(ran(hours_before_last), verdict=Verdict.SKIPPED, ground=Ground.PAUSED)


def started(scene: Scene) -> list[datetime]:
    waiting = observe.runs(scene.client, verdict="waiting").items
    return sorted(each.nominal_time - timedelta(microseconds=1) for each in waiting)


def test_resume_names_the_runs_of_this_pause_and_its_commands_start_them(scene: Scene) -> None:
    ended(scene.client, skipped(3), replace(skipped(2), count=2, until=last_due() - HOUR), skipped(0))
    warning, cost, last, every = scene.paste("jobguard resume digest").stderr.splitlines()
    assert warning == "Warning: digest was not paused."
    assert (
        cost
        == f"Its last pause skipped 3 runs, due from {stamp(last_due() - 2 * HOUR)} to {stamp(last_due())}."
    )
    assert scene.paste(every.partition(": ")[2]).stdout.startswith("3 runs of digest")
    assert scene.paste(last.partition(": ")[2]).exit_code == 0
    assert started(scene) == [last_due()]


def test_runs_again_takes_a_skipped_run_unless_the_job_has_run_since(scene: Scene) -> None:
    ended(scene.client, ran(3), skipped(0))
    assert scene.paste("jobguard runs again digest").exit_code == 0
    assert started(scene) == [last_due()]
    (repeat,) = observe.runs(scene.client, verdict="waiting").items
    scene.client.delete(scene.keys.open(repeat.occurrence))
    ended(scene.client, replace(ran(0), nominal=repeat.nominal_time))
    assert "did not end badly" in scene.paste("jobguard runs again digest").stderr


def test_runs_that_no_beat_has_recorded_yet_are_named_too(scene: Scene) -> None:
    scene.put(scene.keys.cursor("digest"), Cursor(nominal=last_due() - HOUR, nonce="n"))
    _, cost, fix = scene.paste("jobguard resume digest").stderr.splitlines()
    assert cost == f"Its last pause skipped the run due at {stamp(last_due())}."
    assert scene.paste(f"{fix.partition(': ')[2]} --confirm 1 --reason needed").exit_code == 0
    assert started(scene) == [last_due()]


def test_a_pause_of_an_older_release_begins_after_the_last_run_that_it_has_not_skipped(scene: Scene) -> None:
    scene.put(scene.keys.control("digest"), replace(ended_pause(), since=None))
    ended(scene.client, skipped(4), ran(3), skipped(2), skipped(1), skipped(0))
    found = schedules.skipped_by_pause(scene.client, "digest")
    assert found
    assert (found.count, found.first) == (3, last_due() - 2 * HOUR)


@pytest.mark.slow
def test_a_pause_in_which_no_run_was_due_has_cost_nothing(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, skipped(4), ran(3))
    assert (
        scene.paste("jobguard resume digest").output
        == "digest is planned again.\nWarning: digest was not paused.\n"
    )
    assert "Skipped by" not in pages.get("/maintenance/").text


@pytest.mark.slow
def test_rest_and_the_pages_name_the_same_runs(scene: Scene, pages: FlaskClient, api: FlaskClient) -> None:
    ended(scene.client, skipped(1), skipped(0))
    id = observe.job_id("digest")
    found = api.post(f"/api/v1/schedules/{id}/resume", json={}).get_json()["skipped"]
    assert (found["count"], found["last"]) == (2, stamp(last_due()))
    assert json.loads(scene.paste("jobguard resume digest -o json").stdout)["skipped"] == found
    for path in ("/maintenance/", f"/schedules/{id}"):
        page = pages.get(path).text
        assert f'name="run" value="{found["run_id"]}" checked' in page
        (backfill,) = re.findall(r'href="([^"]*backfill\?[^"]*)"', page)
        assert 'name="count" value="2"' in pages.get(unescape(backfill)).text


def offered(scene: Scene) -> tuple[datetime, datetime] | None:
    found = schedules.skipped_by_pause(scene.client, "digest")
    return found and (found.first, found.last)


def repeat(of: Done, verdict: Verdict) -> Done:
    return replace(of, nominal=of.nominal + timedelta(microseconds=1), trigger="backfill", verdict=verdict)


@pytest.mark.parametrize("in_one_record", [False, True])
def test_backfilled_runs_are_not_offered_again(scene: Scene, pages: FlaskClient, in_one_record: bool) -> None:
    together = replace(skipped(2), until=last_due(), count=3, finished=last_due())
    ended(scene.client, *([together] if in_one_record else map(skipped, (2, 1, 0))))
    page = f"/schedules/{observe.job_id('digest')}"
    assert "Skipped by a recent pause" in pages.get(page).text
    ended(scene.client, repeat(ran(1), Verdict.RAN), repeat(ran(0), Verdict.FAILED))
    assert offered(scene) == (last_due(), last_due())
    schedules.backfill(scene.client, "digest", last_due(), last_due() + HOUR / 2, count=1, actor=ANN)
    assert offered(scene) == (last_due() - 2 * HOUR, last_due() - 2 * HOUR)
    ended(scene.client, repeat(ran(2), Verdict.RAN))
    assert "Skipped by a recent pause" not in pages.get(page).text


def test_a_stopped_run_is_undone_wherever_it_is_shown(scene: Scene, pages: FlaskClient) -> None:
    """It had hung for two days, so it was due before the day that the list covers."""
    ended(scene.client, replace(ran(48), verdict=Verdict.RELEASED, finished=NOW))
    scene.put(scene.keys.cursor("digest"), Cursor(nominal=NOW + HOUR, nonce="n"))
    assert any("stopped by an operator" in each.text for each in observe.status(scene.client).attention)
    for path in ("/", f"/schedules/{observe.job_id('digest')}"):
        page = pages.get(path).text
        assert "was stopped by an operator" in page
        (link,) = re.findall(r'href="([^"]*)">See the runs', page)
        assert "1 run of digest" in pages.get(unescape(link), follow_redirects=True).text
