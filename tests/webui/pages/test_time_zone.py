"""Pages show times in the zone that the viewer has chosen. Links mean the same time for everybody."""

import re
from datetime import UTC, datetime, timedelta
from html import unescape
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.operate import people
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open, Verdict
from tests.harness.sample_records import ANN, NOW, done, ended, occurrence, put, queue, run_of
from tests.harness.stores import Kind
from tests.webui.conftest import OURS
from tests.webui.stored_jobs import path_of, planned_by_code, planned_by_hand

KOLKATA = ZoneInfo("Asia/Kolkata")  # 5 h 30 min ahead of UTC all year round
DAY = r"(\d{4}-\d\d-\d\d )?"  # stands before a time if midnight has passed since


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


def choose(pages: FlaskClient, zone: str, target: str = "") -> str:
    """Choose a zone as the form does, and return where that leads."""
    answer = pages.post("/time-zone/", data={"zone": zone, "next": target}, headers=OURS)
    assert answer.status_code == 303
    return answer.headers["Location"]


@pytest.mark.slow
def test_one_choice_holds_on_all_pages(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "digest")
    run = observe.run_id(run_of(client, "digest", lease=client.grant(600).id))
    began = occurrence("digest", 5).nominal.astimezone(KOLKATA)
    with queue(client, "reports"):
        assert choose(pages, "asia/kolkata", "/runs/?verdict=running") == "/runs/?verdict=running"
        for path in (
            "/",
            "/schedules/",
            "/runs/",
            "/locks/",
            "/workers/",
            "/config/",
            "/cluster/",
            "/audit/",
        ):
            page = pages.get(path).text
            assert "Times in <span>Asia/Kolkata</span>" in page, path
            assert "UTC</time>" not in page, path
        for path in ("/runs/", f"/runs/{run}", "/locks/", path_of("digest")):
            assert re.search(f">{DAY}{began:%H:%M}", pages.get(path).text), path
    since = f"running attempt 1 since {DAY}{NOW.astimezone(KOLKATA):%H:%M:%S}\\."
    assert re.search(since, pages.get(f"/runs/{run}").text)


def test_two_viewers_see_the_same_first_page_in_their_own_zones(
    client: Client, app: Flask, pages: FlaskClient
) -> None:
    waiting = Open(n=1, r=0, job="digest", nominal=NOW, task="t")
    put(client, Keys(client.namespace).open(waiting.occurrence), waiting)
    other = app.test_client()
    other.post("/sign-in", data={"token": "a token for tests", "name": "bob"}, headers=OURS)
    choose(pages, "Asia/Kolkata")
    for _ in range(2):
        assert f"{NOW.astimezone(KOLKATA):%H:%M}</time>" in pages.get("/").text
        assert f"{NOW:%H:%M}</time>" in other.get("/").text


def test_a_link_to_filtered_runs_means_the_same_for_its_receiver(
    client: Client, app: Flask, pages: FlaskClient
) -> None:
    ended(client, done("early", 7200), done("wanted", 3600), *(done("many", 1800) for _ in range(1)))
    choose(pages, "Asia/Kolkata")
    since, until = (
        (NOW - timedelta(seconds=ago)).astimezone(KOLKATA).strftime("%Y-%m-%dT%H:%M:%S")
        for ago in (5400, 2700)
    )
    asked = {"since": since, "until": until, "zone": "Asia/Kolkata"}
    assert 'name="zone" value="Asia/Kolkata"' in pages.get("/runs/").text
    receiver = app.test_client()
    receiver.post("/sign-in", data={"token": "a token for tests", "name": "bob"}, headers=OURS)
    for viewer in (pages, receiver):
        page = viewer.get(f"/runs/?{urlencode(asked)}").text
        assert ">wanted</a>" in page
        assert ">early</a>" not in page
        assert ">many</a>" not in page
    assert f'name="since" value="{NOW - timedelta(seconds=5400):%Y-%m-%dT%H:%M}' in page
    # Links from before there was a choice have no zone, and mean UTC.
    old = urlencode({"since": f"{NOW - timedelta(seconds=5400):%Y-%m-%dT%H:%M:%S}"})
    assert ">early</a>" not in pages.get(f"/runs/?{old}").text
    assert ">wanted</a>" in pages.get(f"/runs/?{old}").text


def test_the_next_pages_of_filtered_runs_keep_the_zone(client: Client, pages: FlaskClient) -> None:
    ended(client, *(done("many", age) for age in range(60, 120)))
    asked = {"since": "2026-01-01T00:00", "zone": "Asia/Kolkata"}
    page = unescape(pages.get(f"/runs/?{urlencode(asked)}").text)
    assert "since=2026-01-01T00:00&zone=Asia/Kolkata" in page
    assert (
        "zone="
        not in unescape(pages.get("/runs/?name=many&zone=Asia/Kolkata").text).split("Pages of runs")[1]
    )


def test_a_schedule_names_its_own_zone_only_where_it_differs(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "nightly", zone="Europe/Berlin")
    planned_by_code(client)  # every 5 s, which is the same in all zones
    choose(pages, "Asia/Kolkata")
    for path in ("/schedules/", path_of("nightly"), "/maintenance/"):
        assert "At 02:30 every day in Europe/Berlin" in pages.get(path).text, path
    planned_by_hand(client, "often", cron="*/10 * * * *")  # so is this one
    assert "Every 5 seconds in" not in pages.get("/schedules/").text
    assert "every hour in" not in pages.get("/schedules/").text
    choose(pages, "Europe/Berlin")
    page = pages.get(path_of("nightly")).text
    assert "At 02:30 every day</h2>" in page
    assert page.count(" 02:30</th>") == 5


def test_a_time_in_what_a_task_said_stays_as_it_is(client: Client, pages: FlaskClient) -> None:
    failed = done("digest", 60, Verdict.FAILED, reason="no mail since 02:00:00 UTC")
    ended(client, failed)
    choose(pages, "Asia/Kolkata")
    assert "no mail since 02:00:00 UTC" in pages.get(f"/runs/{observe.run_id(failed.occurrence)}").text


def test_a_pause_ends_by_the_clock_that_its_page_had_shown(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    choose(pages, "Asia/Kolkata")
    assert 'name="zone" value="Asia/Kolkata"' in pages.get(path_of("poll")).text
    choose(pages, "UTC")  # in another tab
    form = {"reason": "mail moves", "end": "until", "until": "2199-07-01T08:00", "zone": "Asia/Kolkata"}
    answer = pages.post(f"{path_of('poll')}/pause", data=form, headers=OURS)
    assert f"{observe.schedule(client, 'poll').paused_until:%H:%M}" == "02:30"
    assert "until Mon 2199-07-01 02:30" in pages.get(answer.headers["Location"]).text
    assert "until 2199-07-01 02:30:00" in pages.get("/audit/").text


def test_a_zone_that_does_not_exist_is_not_chosen(pages: FlaskClient) -> None:
    choose(pages, "Asia/Kolkata")
    answer = pages.post("/time-zone/", data={"zone": "Berlin"}, headers=OURS)
    assert answer.status_code == 422
    assert "did you mean &#39;Europe/Berlin&#39;?</div>" in answer.text
    assert "Times in <span>Asia/Kolkata</span>" in answer.text
    assert pages.get("/runs/?since=2026-01-01T00:00&zone=Berlin").status_code == 400


def test_without_a_choice_the_browser_decides(client: Client, pages: FlaskClient) -> None:
    choose(pages, "Asia/Kolkata")
    assert choose(pages, "", "//example.org/") == "/"
    assert pages.get_cookie("jobguard_zone") is None
    assert "Times in <span>UTC</span>" in pages.get("/time-zone/").text
    pages.set_cookie("jobguard_zone", "nowhere")
    assert "Times in <span>UTC</span>" in pages.get("/").text


def test_a_viewer_may_choose_too(client: Client, stranger: FlaskClient) -> None:
    token = people.add(client, "vera", "viewer", actor=ANN)
    stranger.post("/sign-in", data={"token": token}, headers=OURS)
    choose(stranger, "Asia/Kolkata")
    assert "Times in <span>Asia/Kolkata</span>" in stranger.get("/").text


def test_a_time_at_the_end_of_the_calendar_is_shown_east_of_greenwich(
    client: Client, pages: FlaskClient
) -> None:
    last = datetime(9999, 12, 31, 23, 59, tzinfo=UTC)  # people choose it for "never"
    planned_by_hand(client, "digest")
    schedules.pause(client, "digest", actor=ANN, until=last)
    schedules.add(client, "far", schedules.Definition(task="t.far", at=last), actor=ANN)
    choose(pages, "Asia/Kolkata")
    for path in ("/schedules/", "/maintenance/", "/audit/", path_of("digest"), path_of("far")):
        page = pages.get(path)
        assert (page.status_code, "9999-12-31 23:59" in page.text) == (200, True), path
    assert 'value="9999-12-31T23:59"' in pages.get(f"{path_of('far')}/edit").text
