"""Runs that ended badly for one reason are started again together, each of them once."""

import re
from typing import Any

import msgspec
from flask.testing import FlaskClient

from jobguard import Client, schedules
from jobguard.observe import job_id, late, run_id
from jobguard.observe.ids import occurrence_of
from jobguard.operate import people
from jobguard.operate.manual_runs import Wanted, run_again, run_all_again
from jobguard.operate.release_holders import stop_waiting
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Checkpoint, Open, Verdict
from tests.harness.sample_records import ANN, NOT_SOON, NOW, done, ended, occurrence, put, run_of
from tests.webui.conftest import OURS
from tests.webui.stored_jobs import fail


def opened(client: Client) -> list[Open]:
    return [decode(kv.value, Open) for kv in client.prefix(Keys(client.namespace).prefix("open")).kvs]


def test_all_jobs_of_one_cause_run_again_after_a_preview(client: Client, pages: FlaskClient) -> None:
    fail(client, "a", "b", "c")
    fail(client, "other", error="KeyError: 'price'")
    link = re.search(r'href="(/again/[^"]+)">Run all 3 again', pages.get("/").text)
    assert link
    preview = pages.get(link[1]).text
    assert "no route to &lt;host&gt;" in preview
    assert "A run may have done part of its work" in preview
    runs = re.findall(r'name="run" value="([^"]+)" checked', preview)
    assert len(runs) == 3
    form = {"run": runs, "reason": "the network is back"}
    assert (
        "3 runs start again now" in pages.post("/again/", data=form, headers=OURS, follow_redirects=True).text
    )
    assert [each.job for each in opened(client)] == ["a", "b", "c"]
    said = pages.post("/again/", data=form, headers=OURS, follow_redirects=True).text
    assert "3 of 3 runs had already been repeated" in said
    assert len(opened(client)) == 3
    audit = [decode(kv.value, Audit) for kv in client.prefix(Keys(client.namespace).prefix("audit")).kvs]
    assert [each.reason for each in audit if each.action == "run again"] == ["the network is back"] * 3


def test_a_job_that_was_removed_meanwhile_does_not_keep_the_others(
    client: Client, pages: FlaskClient
) -> None:
    fail(client, "a", "b")
    runs = [run_id(done(job, 60).occurrence) for job in ("a", "b")]
    schedules.remove(client, "a", actor=ANN)
    said = pages.post("/again/", data={"run": runs}, headers=OURS, follow_redirects=True).text
    assert "The run starts again now" in said
    assert "1 of 2 runs had already been repeated, or are gone" in said
    assert [each.job for each in opened(client)] == ["b"]
    said = pages.post("/again/", data={}, headers=OURS, follow_redirects=True).text
    assert "Nothing was started, because no run was selected." in said


def test_the_preview_says_that_only_one_run_of_a_job_starts(client: Client, pages: FlaskClient) -> None:
    fail(client, "a", "b")
    ended(client, msgspec.structs.replace(done("b", 30, Verdict.MISSED, "no beat led"), count=47))
    hints = ["/backfill" in pages.get(f"/again/?job={job_id(job)}").text for job in ("a", "b")]
    assert hints == [False, True]


def test_a_run_keeps_its_planned_time(client: Client) -> None:
    fail(client, "a")
    failed = done("a", 60).occurrence
    again = run_again(client, run_id(failed), actor=ANN)
    assert again
    assert again.nominal.replace(microsecond=0) == failed.nominal
    assert run_again(client, run_id(failed), actor=ANN) is None
    assert late(client).items == [], "it is sent now, and is not late since the time when it was planned"
    ended(client, msgspec.structs.replace(done("a", 60, Verdict.FAILED), nominal=again.nominal))
    assert run_again(client, run_id(again), actor=ANN)


def test_a_run_that_has_not_ended_cannot_start_again(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "a", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    waits = occurrence("a", 300)
    put(client, Keys(client.namespace).open(waits), Open(n=1, r=0, job="a", nominal=waits.nominal, task="t"))
    assert "Nothing to run again" in pages.get("/again/?job=YQ").text


def test_a_job_that_is_well_has_nothing_to_run_again(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "a", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    assert "Nothing to run again" in pages.get("/again/?job=YQ").text
    assert pages.get("/again/?job=%%%").status_code == 404


def test_any_run_that_has_ended_can_start_again_from_its_page(client: Client, pages: FlaskClient) -> None:
    fail(client, "a")
    ended(client, fine := done("a", 30))
    page = pages.get(f"/runs/{run_id(fine.occurrence)}").text
    link = re.search(r'href="(/again/[^"]+)">Run it again', page)
    assert link
    preview = pages.get(link[1]).text
    assert "Run a again" in preview
    assert "The run has already done its work." in preview
    form = {"run": re.findall(r'name="run" value="([^"]+)" checked', preview)}
    pages.post("/again/", data=form, headers=OURS)
    assert [each.nominal.replace(microsecond=0) for each in opened(client)] == [fine.nominal]
    going = run_id(opened(client)[0].occurrence)
    assert "Run it again" not in pages.get(f"/runs/{going}").text
    assert "Nothing to run again" in pages.get(f"/again/?run={going}").text


def again(api: FlaskClient, run: str, key: str = "", reason: str = "") -> Any:
    headers = {"Idempotency-Key": key} if key else {}
    return api.post(f"/api/v1/runs/{run}/again", json={"reason": reason}, headers=headers)


def test_a_program_starts_one_run_again(client: Client, api: FlaskClient) -> None:
    fail(client, "digest")
    failed = run_id(done("digest", 60).occurrence)
    for _ in range(2):  # the second time, it finds the run that repeats it
        answer = again(api, failed)
        assert answer.status_code == 201
        assert occurrence_of(answer.json["run_id"]) == opened(client)[0].occurrence
        assert answer.headers["Location"] == f"/api/v1/runs/{answer.json['run_id']}"
    assert len(opened(client)) == 1
    assert again(api, answer.json["run_id"]).status_code == 404  # it has not ended
    assert again(api, run_id(occurrence("gone", 60))).status_code == 404
    assert answer.json["warning"] == ""
    api.post(f"/api/v1/runs/{answer.json['run_id']}/stop", json={"reason": "too early"})
    assert again(api, failed).json["warning"].startswith("The repeat has already ended as released.")


def test_a_program_starts_many_runs_again_as_the_preview_has_shown(client: Client, api: FlaskClient) -> None:
    path, lease = "/api/v1/runs/again", client.grant(600).id
    fail(client, "mail.a", "mail.b", "other")
    fail(client, "mail.c", error="KeyError: 'price'")
    fail(client, "mail.busy")
    run_of(client, "mail.busy", lease=lease)
    fail(client, "mail.well")
    ended(client, done("mail.well", 30))
    found = api.get(path, query_string={"containing": "MAIL", "error": "no route"}).json
    assert (found["count"], found["more"], found["busy"]) == (2, 0, ["mail.busy"])
    assert [each["job"] for each in found["runs"]] == ["mail.a", "mail.b"]
    for window, count in (({"since": NOW.isoformat()}, 0), ({"until": NOW.isoformat()}, 4)):
        assert api.get(path, query_string=window).json["count"] == count
    assert api.get(path, query_string={"verdict": "lost"}).json["count"] == 0
    asked = {"containing": "mail", "error": "no route", "reason": "the network is back"}
    assert api.post(path, json=asked | {"count": 3}).status_code == 409
    assert {each.job for each in opened(client)} == {"mail.busy"}
    key = {"Idempotency-Key": "after the outage"}
    first, second = (api.post(path, json=asked | {"count": 2}, headers=key) for _ in range(2))
    assert (first.status_code, first.json) == (201, second.json)
    assert [each["job"] for each in first.json["started"]] == ["mail.a", "mail.b"]
    assert {each.job for each in opened(client)} == {"mail.a", "mail.b", "mail.busy"}
    assert api.post(path, json={"count": 1}, headers=key).status_code == 422
    assert api.post(path, json={"count": 1, "since": "2026-12-24T02:00:00"}).status_code == 400


def test_a_request_with_the_same_key_starts_a_job_once(client: Client, api: FlaskClient) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)

    def trigger(key: str | None = None, reason: str = "") -> Any:
        url = f"/api/v1/schedules/{job_id('digest')}/trigger"
        headers = {} if key is None else {"Idempotency-Key": key}
        return api.post(url, json={"reason": reason}, headers=headers)

    first, second = trigger("8f14e45f"), trigger("8f14e45f")
    assert (first.status_code, first.json) == (201, second.json)
    assert trigger("8f14e45f", "another reason").json["type"] == "urn:jobguard:problem:key-reused"
    assert trigger("x" * 256).status_code == 400
    assert trigger("").status_code == 400, "a caller that lost its key would start the job again"
    assert len(opened(client)) == 1
    assert trigger("another").json != first.json
    assert trigger().status_code == 201
    assert len(opened(client)) == 3


def test_a_key_counts_only_for_the_caller_that_has_chosen_it(client: Client, api: FlaskClient) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    token = people.add(client, "deploys", "operator", actor=ANN)
    url = f"/api/v1/schedules/{job_id('digest')}/trigger"
    for headers in ({}, {"Authorization": f"Bearer {token}"}):
        assert api.post(url, json={}, headers={"Idempotency-Key": "1", **headers}).status_code == 201
    assert len(opened(client)) == 2


def test_an_operator_chooses_between_resuming_and_starting_over(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    keys, jobs = Keys(client.namespace), ("page", "page-over", "rest", "rest-over", "all-over", "reports")
    fail(client, *jobs)
    for job in jobs:
        last = Checkpoint(value="412", at=NOW, done=412, total=1000, resumable=job != "reports", lost=3)
        put(client, keys.checkpoint(occurrence(job, 60)), last)
    ids = {job: run_id(occurrence(job, 60)) for job in jobs}
    assert "Resume where it stopped, 412 of 1,000 (41%)" in pages.get(f"/again/?run={ids['page']}").text
    assert "start_over" not in pages.get(f"/again/?run={ids['reports']}").text
    for job, start_over in (("page", "0"), ("page-over", "1"), ("reports", "0")):
        pages.post("/again/", data={"run": ids[job], "start_over": start_over}, headers=OURS)
    api.post(f"/api/v1/runs/{ids['rest']}/again", json={})
    api.post(f"/api/v1/runs/{ids['rest-over']}/again?start_over=true", json={})
    api.post("/api/v1/runs/again", json={"count": 1, "start_over": True})
    copies = {each.job: client.get(keys.checkpoint(each.occurrence)) for each in opened(client)}
    assert copies.keys() == set(jobs)
    resumed = {job: decode(kv.value, Checkpoint) for job, kv in copies.items() if kv}
    assert {job: (each.value, each.lost) for job, each in resumed.items()} == {
        "page": ("412", 0),
        "rest": ("412", 0),
    }


def test_a_run_whose_job_has_other_arguments_is_not_resumed(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    fail(client, "mail")
    run = occurrence("mail", 60)
    put(client, Keys(client.namespace).checkpoint(run), Checkpoint(value="7", at=NOW, resumable=True))
    schedules.change(client, "mail", schedules.Definition(task="t", cron=NOT_SOON, args=[2]), actor=ANN)
    form = {"run": run_id(run), "reason": "fixed"}
    assert "mail cannot resume" in pages.post("/again/", data=form, headers=OURS, follow_redirects=True).text
    refused = api.post(f"/api/v1/runs/{run_id(run)}/again", json={"reason": "fixed"})
    assert (refused.status_code, "mail cannot resume" in refused.text) == (400, True)
    assert not client.prefix(Keys(client.namespace).prefix("open")).kvs


def test_a_run_whose_repeat_was_stopped_can_run_again(client: Client, pages: FlaskClient) -> None:
    fail(client, "a")
    for microsecond in (1, 2):
        (run,) = re.findall(r'name="run" value="([^"]+)"', pages.get(f"/again/?job={job_id('a')}").text)
        pages.post("/again/", data={"run": run}, headers=OURS)
        (repeat,) = opened(client)
        assert repeat.nominal.microsecond == microsecond
        assert f", repeat {microsecond}" in pages.get(f"/runs/{run_id(repeat.occurrence)}").text
        stop_waiting(client, run_id(repeat.occurrence), actor=ANN)
    assert run_all_again(client, Wanted(job="a"), count=1, actor=ANN)[0].nominal.microsecond == 3
