"""Runs are found by a part of the job's name, by verdicts and by when they were due."""

import re
from datetime import datetime, timedelta

import msgspec
import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.observe.facts import verdicts
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.run import Open, Verdict
from tests.harness.sample_records import NOW, done, ended, put, run_of

HOUR = 3600


def night() -> dict[str, datetime]:
    return {"since": NOW - timedelta(hours=20), "until": NOW - timedelta(hours=8)}


def found(client: Client, limit: int = 50, **asked: object) -> list[tuple[str, float]]:
    """Read all pages. Return the job of each run, and how many hours ago it was due."""
    every, cursor = [], None
    while True:
        page = observe.runs(client, limit=limit, cursor=cursor, **asked)  # type: ignore[arg-type]
        every += [(run.job, (NOW - run.nominal_time).total_seconds() / HOUR) for run in page.items]
        if (cursor := page.next_cursor) is None:
            return every


def last_night(client: Client) -> None:
    ended(
        client,
        done("early", 25 * HOUR, Verdict.FAILED),
        done("digest", 12 * HOUR, Verdict.FAILED, "<b>no</b> mail server"),
        done("digest", 11 * HOUR),
        done("export", 10 * HOUR, Verdict.LOST),
        done("import", 10 * HOUR, Verdict.SKIPPED),
        done("later", 8 * HOUR, Verdict.FAILED),
        done("now", 60, Verdict.FAILED),
    )


def test_all_failed_runs_of_last_night(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    last_night(client)
    asked = {"verdict": ["failed", "lost"]} | {name: stamp(time) for name, time in night().items()}
    answer = api.get("/api/v1/runs", query_string=asked).json
    assert [run["job"] for run in answer["items"]] == ["export", "digest"]
    shown = pages.get("/runs/", query_string=asked).text
    assert shown.count('<th scope="row">') == 2
    assert "&lt;b&gt;no&lt;/b&gt; mail server" in shown
    assert shown.count(" checked>") == 2
    assert f"{night()['since']:%Y-%m-%dT%H:%M}" in shown


def test_a_link_leads_to_what_went_wrong_in_the_last_24_hours(client: Client, pages: FlaskClient) -> None:
    last_night(client)
    listed = pages.get("/runs/went-wrong", follow_redirects=True)
    names = (">export<", ">now<", ">import<", ">early<")
    assert [name in listed.text for name in names] == [True, True, True, False]
    assert "verdict=undone" in listed.request.url


def test_what_went_wrong_is_summed_up_by_cause(client: Client, pages: FlaskClient) -> None:
    often = [replace(done(f"poll {n % 2}", n, Verdict.FAILED), error=f"no row {n}") for n in range(1, 61)]
    ended(client, *often, replace(done("nightly", 20 * HOUR, Verdict.FAILED), error="disk <full>"))
    page = pages.get("/runs/went-wrong", follow_redirects=True).text
    summary = page.partition("By cause")[2].partition("</section>")[0]
    assert re.findall(r"\d+ runs?", summary) == ["60 runs", "1 run"]
    assert "disk &lt;full&gt;" in summary
    assert re.findall(r"For example: (\w+ \w+)", summary) == ["no row"]
    assert "By cause" not in pages.get("/runs/").text


def test_a_run_that_a_repeat_has_done_is_no_longer_undone(client: Client, pages: FlaskClient) -> None:
    fixed, left = (done("invoices", seconds_ago, Verdict.FAILED) for seconds_ago in (60, 120))
    missed = replace(done("export", 60, Verdict.MISSED), count=3)
    repeats = (
        replace(run, nominal=run.nominal + timedelta.resolution, verdict=Verdict.RAN, count=1)
        for run in (fixed, missed)
    )
    ended(client, fixed, left, missed, *repeats)
    page = pages.get("/runs/went-wrong", follow_redirects=True).text
    assert re.findall(r">(\d+ runs? of \w+)", page) == ["3 runs of export", "1 run of invoices"]
    assert len(observe.runs(client, verdict=["undone", "failed"]).items) == 3


def test_a_cause_counts_each_missed_run_of_a_record(client: Client, pages: FlaskClient) -> None:
    missed = [replace(done(job, 90, Verdict.MISSED), count=count) for job, count in (("a", 3), ("b", 5))]
    ended(client, *missed, *(done("c", seconds_ago, Verdict.FAILED) for seconds_ago in (1, 2, 3)))
    page = pages.get("/runs/went-wrong", follow_redirects=True).text
    assert re.findall(r">(\d+ runs) of", page.partition("By cause")[2]) == ["8 runs", "3 runs"]


@pytest.mark.slow
def test_a_window_has_each_run_once_on_whatever_page(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if many runs are due in one second, and if more were due than are read at a time."""
    together = [done(f"job {n}", 12 * HOUR) for n in range(12)]
    between = [done("often", 12 * HOUR + n / 4) for n in range(-20, 20)]
    rare = [done("rare", hours * HOUR, Verdict.LATE) for hours in (9, 19.5, 20, 8, 30)]
    ended(client, *together, *between, *rare)
    inside = [*together, *between, *rare[:3]]
    expected = sorted(inside, key=lambda each: (-each.nominal.timestamp(), each.job))
    ages = [(each.job, (NOW - each.nominal).total_seconds() / HOUR) for each in expected]
    monkeypatch.setattr(verdicts, "READ_MAX", 3)
    for limit in (1, 7, 55, 500):
        assert found(client, limit, **night()) == ages, limit
        assert found(client, limit, **night(), verdict="late") == [
            ("rare", 9),
            ("rare", 19.5),
            ("rare", 20),
        ]


def test_missed_runs_in_one_record_are_found_by_any_of_their_times(client: Client) -> None:
    """One record may stand for all runs that were due while no beat led."""
    first = done("hourly", 22 * HOUR, Verdict.MISSED)
    across = msgspec.structs.replace(first, count=10, until=NOW - timedelta(hours=13))
    ended(client, across, done("hourly", 23 * HOUR, Verdict.MISSED), done("hourly", 9 * HOUR))
    assert found(client, **night()) == [("hourly", 9), ("hourly", 22)]
    assert found(client, 1, **night()) == [("hourly", 9), ("hourly", 22)]
    assert found(client, since=NOW - timedelta(hours=12)) == [("hourly", 9)]


def test_a_job_is_found_by_a_part_of_its_name(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    run_of(client, "reports.Digest", lease=client.grant(600).id)
    ended(client, done("digest of all", 300 * 24 * HOUR), done("reports.export", 5))
    other = Open(n=1, r=0, job="other", nominal=NOW, task="t")
    put(client, Keys(client.namespace).open(other.occurrence), other)
    assert [job for job, _ in found(client, containing="DIGEST")] == ["reports.Digest", "digest of all"]
    items = api.get("/api/v1/runs?containing=reports").json["items"]
    assert [run["job"] for run in items] == ["reports.Digest", "reports.export"]
    assert api.get("/api/v1/runs?job=digest").json["items"] == []
    page = pages.get("/runs/?name=digest").text
    assert page.count('<th scope="row">') == 2


def test_the_filter_suggests_all_jobs(client: Client, pages: FlaskClient) -> None:
    """Also those without a run on this page."""
    for name in ("planned", '"><b>'):
        client.put(Keys(client.namespace).schedule(name), "{}")
    client.put(Keys(client.namespace).summary("removed"), "{}")
    page = pages.get("/runs/").text
    for name in ("planned", "removed", "&#34;&gt;&lt;b&gt;"):
        assert f'<option value="{name}">' in page


@pytest.mark.parametrize(
    "time", ["0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-14:00", "2026-12-01T06:00:00.5Z"]
)
def test_any_time_can_be_asked_for(client: Client, pages: FlaskClient, api: FlaskClient, time: str) -> None:
    ended(client, done("digest", 5))
    for name in ("since", "until"):
        assert api.get("/api/v1/runs", query_string={name: time}).status_code == 200
        assert pages.get("/runs/", query_string={name: time}).status_code in (200, 400)


def test_what_is_no_time_and_no_cursor_is_a_bad_request(pages: FlaskClient, api: FlaskClient) -> None:
    for asked in ("since=yesterday", "name=a&cursor=zzz", "until=2026-12-01T00:00:00Z&cursor=NDcxMSBh"):
        assert api.get(f"/api/v1/runs?{asked.replace('name', 'containing')}").status_code == 400, asked
        assert pages.get(f"/runs/?{asked}").status_code == 400, asked


def test_without_an_offset_a_time_on_the_page_is_in_utc(client: Client, pages: FlaskClient) -> None:
    last_night(client)
    for hours, is_there in ((24, False), (26, True)):
        since = f"{NOW - timedelta(hours=hours):%Y-%m-%dT%H:%M}"
        assert (">early<" in pages.get(f"/runs/?since={since}").text) is is_there
