"""The schedules' pages say in words what is planned, show past runs, and pause, resume and start jobs."""

import re
from dataclasses import replace as changed
from datetime import datetime, timedelta

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import StoredSchedule
from jobguard_webui.reading import expire_all
from jobguard_webui.schedule_form import next_morning
from tests.harness.sample_records import ANN, NOW, done, ended, put, run_of
from tests.webui.conftest import OURS
from tests.webui.stored_jobs import audits, path_of, planned_by_code, planned_by_hand

# --- what they show ---


@pytest.mark.slow
def test_the_list_shows_times_in_words_and_the_last_verdicts(client: Client, pages: FlaskClient) -> None:
    assert "No jobs yet" in pages.get("/schedules/").text
    planned_by_code(client)
    planned_by_hand(client, "nightly")
    schedules.pause(client, "nightly", actor=ANN)
    ended(client, *(done("poll", age) for age in (30, 25, 20)), done("poll", 10, Verdict.FAILED))
    expire_all(pages.application)
    text = pages.get("/schedules/").text
    for words in ("Every 5 seconds", "At 02:30 every day", "30 2 * * * UTC", "by ann", "asked for"):
        assert words in text
    assert "The last 4: 1 failed, 3 ran" in text
    assert "No run yet" in text


def test_the_list_is_filtered_by_name_and_state(client: Client, pages: FlaskClient) -> None:
    for job in ("mail/welcome", "mail/digest", "poll"):
        planned_by_code(client, job)
    schedules.pause(client, "mail/digest", actor=ANN)

    def listed(query: str) -> list[str]:
        page = pages.get(f"/schedules/?{query}").text
        return [job for job in ("mail/welcome", "mail/digest", "poll") if f">{job}</a></th>" in page]

    assert listed("name=MAIL") == ["mail/welcome", "mail/digest"]
    assert listed("state=paused") == ["mail/digest"]
    assert listed("state=paused&name=welcome") == []
    assert "No job matches" in pages.get("/schedules/?name=x").text


def test_the_list_names_the_trouble_of_a_job_and_can_show_such_jobs_alone(
    client: Client, pages: FlaskClient
) -> None:
    for job in ("billing", "digest"):
        planned_by_hand(client, job)
    ended(client, done("billing", 60, Verdict.FAILED), done("digest", 60))
    page = pages.get("/schedules/?state=unhealthy").text
    assert ">billing</a></th>" in page
    assert ">digest</a></th>" not in page
    assert ">healthy</span>" not in page
    assert ">digest</a></th>" in pages.get("/schedules/").text


def test_a_long_list_comes_in_pages_that_keep_the_filter(client: Client, pages: FlaskClient) -> None:
    for number in range(51):
        planned_by_code(client, f"job {number:02}")
    first = pages.get("/schedules/?name=job").text
    assert "job 49" in first
    assert "job 50" not in first
    link = first.split("Pages of jobs")[1].split('href="')[1].split('"')[0].replace("&amp;", "&")
    second = pages.get(link).text
    assert "name=job" in link
    assert "job 50" in second
    assert "job 49" not in second


@pytest.mark.slow
def test_a_page_shows_the_next_times_and_changes_of_the_clocks(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "sundays", "30 2 25-31 3,10 0", "Europe/Berlin")
    text = pages.get(path_of("sundays")).text
    assert text.count("Europe/Berlin") > 1
    assert "does not exist and runs here instead" in text
    assert "comes twice; this is the first" in text
    assert "(last changed by ann)" in text
    assert "the next is skipped" in text


def test_a_page_shows_the_last_runs_and_the_one_under_way(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    ended(client, *(done("poll", age) for age in range(10, 50)))
    run_of(client, "poll", lease=client.grant(600).id)
    text = pages.get(path_of("poll")).text
    assert "The last 30: 29 ran, 1 running" in text
    assert "Usually 2.0 s" in text
    assert "on celery@w1 for" in text
    assert "version 7" in text


def test_a_job_with_times_from_code_has_a_page(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client, "solar", "asked sunrise")
    assert "The next runs are not known here" in pages.get(path_of("solar")).text
    assert pages.get("/schedules/").status_code == 200


# --- by hand ---


def test_a_job_is_paused_and_resumed(client: Client, pages: FlaskClient) -> None:
    """Pause and resume are two forms, so an old page cannot do the opposite of what it shows."""
    planned_by_code(client)
    pause = {"reason": "mail moves", "until": "2199-01-01T06:00"}
    for _ in range(2):
        answer = pages.post(f"{path_of('poll')}/pause", data=pause, headers=OURS)
        assert (answer.status_code, answer.headers["Location"]) == (303, path_of("poll"))
        found = observe.schedule(client, "poll")
        assert (found.paused, found.paused_by, found.paused_why) == (True, "ada (shared token)", "mail moves")
        assert f"{found.paused_until:%Y-%m-%dT%H:%MZ}" == "2199-01-01T06:00Z"
    assert "Paused by ada (shared token) until" in pages.get(path_of("poll")).text
    for _ in range(2):
        assert pages.post(f"{path_of('poll')}/resume", data={}, headers=OURS).status_code == 303
        assert not observe.schedule(client, "poll").paused
    told = [(each.action, each.by, each.via, each.reason) for each in audits(client)]
    assert told == [("pause", "ada (shared token)", "web", "mail moves")] * 2 + [
        ("resume", "ada (shared token)", "web", "")
    ]


def revision_on(page: str) -> str:
    """Return the revision that the forms of a job's page send."""
    return page.split('name="revision" value="')[1].split('"')[0]


def test_a_pause_replaces_another_only_if_the_page_had_shown_it(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    seen = revision_on(pages.get(path_of("poll")).text)
    schedules.pause(client, "poll", actor=ANN, until=NOW + timedelta(days=2))
    ours = {"reason": "mail moves", "end": "2h", "revision": seen}
    answer = pages.post(f"{path_of('poll')}/pause", data=ours, headers=OURS)
    assert answer.status_code == 412
    assert "Nothing was paused: poll was paused by ann until" in answer.text
    assert 'value="mail moves"' in answer.text
    assert observe.schedule(client, "poll").paused_by == "ann"
    again = pages.post(
        f"{path_of('poll')}/pause", data=ours | {"revision": revision_on(answer.text)}, headers=OURS
    )
    assert again.status_code == 303
    assert observe.schedule(client, "poll").paused_by == "ada (shared token)"


def test_resuming_ends_only_the_pause_that_the_page_had_shown(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    schedules.pause(client, "poll", actor=ANN)
    seen = {"revision": revision_on(pages.get(path_of("poll")).text)}
    schedules.pause(client, "poll", actor=changed(ANN, by="grace"))
    answer = pages.post(f"{path_of('poll')}/resume", data=seen, headers=OURS)
    assert answer.status_code == 412
    assert "Nothing was resumed: poll was paused by grace: asked for" in answer.text
    assert observe.schedule(client, "poll").paused


@pytest.mark.parametrize(
    ("given", "ends"),
    [
        ({"end": "2199-07-01T08:00", "zone": "Europe/Berlin"}, "2199-07-01T06:00Z"),
        ({"end": "until", "until": "2199-07-01T09:30", "zone": "europe/berlin"}, "2199-07-01T07:30Z"),
        ({"end": "until", "until": "2199-07-01T09:30"}, "2199-07-01T09:30Z"),
        ({"end": "resumed", "until": "2199-07-01T09:30"}, None),
    ],
)
def test_a_pause_ends_when_it_is_that_time_in_the_viewers_zone(
    client: Client, pages: FlaskClient, given: dict[str, str], ends: str | None
) -> None:
    planned_by_code(client)
    pages.post(f"{path_of('poll')}/pause", data={"reason": "mail moves"} | given, headers=OURS)
    found = observe.schedule(client, "poll")
    assert found.paused
    assert (found.paused_until and f"{found.paused_until:%Y-%m-%dT%H:%MZ}") == ends


@pytest.mark.parametrize(
    ("now", "morning"),
    [("2026-12-24T03:00", "2026-12-24T08:00"), ("2026-12-24T08:00", "2026-12-25T08:00")],
)
def test_the_next_morning_is_todays_until_eight(now: str, morning: str) -> None:
    assert next_morning(datetime.fromisoformat(now)) == datetime.fromisoformat(morning)


@pytest.mark.parametrize(
    ("overlap", "told"),
    [("skip", "is skipped"), ("queue-one", "waits until it has ended"), ("allow", "runs alongside it")],
)
def test_starting_a_job_warns_of_a_run_that_goes_on(
    client: Client, pages: FlaskClient, api: FlaskClient, overlap: str, told: str
) -> None:
    """The page may be older than that run, so the answer to its form warns, too."""
    planned_by_code(client)
    key = Keys(client.namespace).schedule("poll")
    stored = client.get(key)
    assert stored is not None
    put(client, key, replace(decode(stored.value, StoredSchedule), policy={"overlap": overlap}))
    run_of(client, "poll", lease=client.grant(600).id)
    ended(client, *(done("poll", -age, Verdict.SKIPPED) for age in range(1, 40)))  # the newest are these
    assert "has not ended" in pages.get(path_of("poll")).text
    answer = pages.post(f"{path_of('poll')}/trigger", data={"reason": "r"}, headers=OURS)
    assert answer.status_code == 409
    assert f"a new one {told}" in answer.text
    assert "Stop that run first" in answer.text
    assert audits(client) == []
    answer = pages.post(f"{path_of('poll')}/trigger", data={"warned": "yes"}, headers=OURS)
    assert answer.status_code == 303
    assert f"a new one {told}" in pages.get(answer.headers["Location"]).text
    started = api.post(f"/api/v1{path_of('poll')}/trigger", json={"reason": "r"})
    assert f"a new one {told}" in started.json["warning"]


def test_a_form_that_is_sent_twice_starts_its_runs_once(client: Client, pages: FlaskClient) -> None:
    """By a double click, say, or from the browser's history."""
    planned_by_code(client)
    job = path_of("poll")
    window = {"start": "2026-11-01T00:00", "end": "2026-11-01T00:01", "zone": "UTC"}
    for page, path, more in (
        (job, f"{job}/trigger", {}),
        (f"{job}/backfill", f"{job}/backfill", {**window, "count": "12"}),
    ):
        text = pages.get(page, query_string=window if more else None).text
        (key,) = set(re.findall(r'name="form" value="(\w+)"', text))
        form = {"form": key, "reason": "r", **more}
        assert pages.post(path, data=form, headers=OURS).status_code == 303
        planned = len(audits(client))
        again = pages.post(path, data=form, headers=OURS)
        assert again.status_code == 409
        assert "this form has been sent before" in again.text
        assert len(audits(client)) == planned
        (fresh,) = set(re.findall(r'name="form" value="(\w+)"', again.text))
        assert fresh != key


def test_starting_a_job_now_makes_one_more_run(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    answer = pages.post(f"{path_of('poll')}/trigger", data={"reason": "was edited"}, headers=OURS)
    assert answer.status_code == 303
    page = pages.get(answer.headers["Location"]).text
    assert "poll was started by hand" in page
    assert "<dt>Started by</dt><dd>ada (shared token): was edited" in page
    (entry,) = audits(client)
    assert (entry.action, entry.by, entry.reason) == ("trigger", "ada (shared token)", "was edited")


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"reason": " ", "until": "2199-01-01T06:00"}, "a pause needs a reason"),
        ({"reason": "mail moves", "until": "2001-01-01T06:00"}, "would end in the past"),
        ({"reason": "mail moves", "until": "soon"}, "soon is not a time such as"),
    ],
)
def test_an_impossible_pause_says_why_and_keeps_the_text(
    client: Client, pages: FlaskClient, given: dict[str, str], told: str
) -> None:
    planned_by_code(client)
    answer = pages.post(f"{path_of('poll')}/pause", data=given, headers=OURS)
    assert answer.status_code == 422
    assert told in answer.text
    assert f'value="{given["reason"].strip()}"' in answer.text or not given["reason"].strip()
    assert not observe.schedule(client, "poll").paused


def test_an_unknown_job_is_not_found(pages: FlaskClient) -> None:
    assert pages.get(path_of("poll")).status_code == 404
    for action in ("pause", "resume", "trigger"):
        answer = pages.post(f"{path_of('poll')}/{action}", data={"reason": "x"}, headers=OURS)
        assert answer.status_code == 404


def test_an_interval_row_is_described_without_the_offset_of_its_last_run(client: Client) -> None:
    times = "every 20000000 us from 19000000 us"
    row = StoredSchedule(
        job="a", task="t", text="", fingerprint=times, since=NOW, source="django-celery-beat"
    )
    put(client, Keys(client.namespace).schedule("a"), row)
    assert observe.schedule(client, "a").words == "Every 20 seconds"
