"""Many jobs are paused for a maintenance, and exactly those go on afterwards."""

import re
from datetime import UTC, datetime, timedelta

from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from tests.harness.sample_records import run_of
from tests.webui.conftest import OURS

BOB = Actor(by="bob", via="cli", reason="mail moves")
DAILY = schedules.Definition(task="t", cron="30 2 * * *")


def ticked(page: str) -> list[str]:
    return re.findall(r'type="checkbox" name="job" value="([^"]+)" checked', page)


def revision(pages: FlaskClient) -> str:
    """Return the revision at which the forms of the page were read."""
    found = re.search(r'name="revision" value="(\d+)"', pages.get("/maintenance/").text)
    return found[1] if found else ""


def paused(client: Client) -> set[str]:
    return {each.job for each in observe.schedules(client, paused=True).items}


def test_those_that_were_paused_together_are_resumed_together(client: Client, pages: FlaskClient) -> None:
    for job in ("billing.a", "billing.b", "billing.c", "mail"):
        schedules.add(client, job, DAILY, actor=BOB)
    schedules.pause(client, "billing.c", actor=BOB)
    preview = pages.get("/maintenance/?name=billing").text
    chosen = ticked(preview)
    assert [observe.job_of(each) for each in chosen] == ["billing.a", "billing.b"]
    asked = {"job": chosen, "reason": "new database", "end": "2h"}
    answer = pages.post("/maintenance/pause", data=asked, headers=OURS)
    after = pages.get(answer.headers["Location"]).text
    assert "2 jobs are paused until" in after
    assert paused(client) == {"billing.a", "billing.b", "billing.c"}
    (form,) = [each for each in after.split("<form")[1:] if "new database" in each]
    together = re.findall(r'name="job" value="([^"]+)"', form)
    pages.post("/maintenance/resume", data={"job": together}, headers=OURS)
    assert paused(client) == {"billing.c"}


def test_after_a_pause_the_page_still_has_only_the_jobs_of_that_name(
    client: Client, pages: FlaskClient
) -> None:
    """If there are more than one form holds, the operator pauses the others next, and no other job."""
    for job in ("billing.a", "billing.b", "mail"):
        schedules.add(client, job, DAILY, actor=BOB)
    assert 'href="/maintenance/?name=billing"' in pages.get("/schedules/?name=billing").text
    asked = {"job": [observe.job_id("billing.a")], "reason": "x", "end": "2h"}
    answer = pages.post("/maintenance/pause?name=billing", data=asked, headers=OURS, follow_redirects=True)
    assert ticked(answer.text) == [observe.job_id("billing.b")]


def test_pauses_that_end_at_different_times_are_apart(client: Client, pages: FlaskClient) -> None:
    for job, until in (("a", None), ("b", datetime.now(UTC) + timedelta(days=1))):
        schedules.add(client, job, DAILY, actor=BOB)
        schedules.pause(client, job, actor=BOB, until=until)
    assert pages.get("/maintenance/").text.count("1 job is paused") == 2


def test_a_pause_that_the_page_did_not_show_stays(client: Client, pages: FlaskClient) -> None:
    for job in ("a", "b"):
        schedules.add(client, job, DAILY, actor=BOB)
    form = {"job": [observe.job_id("a"), observe.job_id("b")], "reason": "mine", "end": "2h"}
    form["revision"] = revision(pages)
    schedules.pause(client, "a", actor=BOB)
    after = pages.post("/maintenance/pause", data=form, headers=OURS, follow_redirects=True).text
    assert "One job is paused until" in after
    assert "One job keeps a newer pause" in after
    assert schedules.list(client).items[0].paused_why == BOB.reason
    form["revision"] = revision(pages)
    schedules.pause(client, "b", actor=BOB)
    after = pages.post("/maintenance/resume", data=form, headers=OURS, follow_redirects=True).text
    assert "One job keeps a newer pause" in after
    assert paused(client) == {"b"}


def test_a_mistake_ticks_no_job_again(client: Client, pages: FlaskClient) -> None:
    for job in ("a", "b"):
        schedules.add(client, job, DAILY, actor=BOB)
    chosen = [observe.job_id("b")]
    asked = {"job": chosen, "reason": "x", "end": "soon"}
    answer = pages.post("/maintenance/pause", data=asked, headers=OURS)
    assert (answer.status_code, ticked(answer.text)) == (422, chosen)
    answer = pages.post("/maintenance/pause", data=asked | {"job": []}, headers=OURS)
    assert "Nothing was paused: no job is selected." in answer.text


def test_without_a_reason_nothing_is_paused(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DAILY, actor=BOB)
    asked = {"job": [observe.job_id("digest")], "end": "2h"}
    answer = pages.post("/maintenance/pause", data=asked, headers=OURS)
    assert (answer.status_code, "a pause needs a reason" in answer.text) == (422, True)
    assert paused(client) == set()


def test_a_job_that_is_gone_meanwhile_is_left_out(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DAILY, actor=BOB)
    ids = [observe.job_id(job) for job in ("digest", "gone")]
    answer = pages.post(
        "/maintenance/pause", data={"job": ids, "reason": "x", "end": "resumed"}, headers=OURS
    )
    assert "One job is paused until resumed" in pages.get(answer.headers["Location"]).text


def test_jobs_that_were_ticked_on_schedules_are_started_once(client: Client, pages: FlaskClient) -> None:
    for job in ("a", "b", "c"):
        schedules.add(client, job, DAILY, actor=BOB)
    run_of(client, "b", lease=client.grant(600).id)
    boxes = re.findall(r'type="checkbox" name="job" value="([^"]+)"', pages.get("/schedules/").text)
    assert [observe.job_of(each) for each in boxes] == ["a", "b", "c"]
    asked = pages.post("/maintenance/ticked", data={"job": boxes[:2], "act": "start"}, headers=OURS).text
    assert ticked(asked) == boxes[:1]
    assert "by the job&#39;s policy a new one is skipped" in asked
    (key,) = re.findall(r'name="form" value="(\w+)"', asked)
    for _ in range(2):
        form = {"job": boxes[:1], "form": key, "reason": "r"}
        answer = pages.post("/maintenance/start", data=form, headers=OURS, follow_redirects=True)
        assert "One job is started by hand" in answer.text
    assert [run.job for run in observe.runs(client).items if run.trigger == "manual"] == ["a"]


def test_ticked_jobs_are_paused_and_resumed_after_a_look(client: Client, pages: FlaskClient) -> None:
    for job in ("a", "b"):
        schedules.add(client, job, DAILY, actor=BOB)
    schedules.pause(client, "b", actor=BOB)
    boxes = [observe.job_id(job) for job in ("a", "b")]
    for act, fits in (("pause", "a"), ("resume", "b")):
        asked = pages.post("/maintenance/ticked", data={"job": boxes, "act": act}, headers=OURS).text
        assert ticked(asked) == [observe.job_id(fits)]
        assert f'action="/maintenance/{act}"' in asked
    assert "No job was selected" in pages.post("/maintenance/ticked", data={"act": act}, headers=OURS).text
    assert pages.post("/maintenance/ticked", data={"job": boxes}, headers=OURS).status_code == 400
    assert paused(client) == {"b"}
