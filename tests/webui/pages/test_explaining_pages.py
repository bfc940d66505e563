"""Pages say what is so: a hanging job is not green, and a card shows what was done about it."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from flask import Flask
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from jobguard.runs.keys import Keys, task_id
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Active, Attempt, Open, Verdict
from jobguard_webui.reading import expire_all
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put, run_of, worker
from tests.harness.stores import Kind
from tests.webui.conftest import OURS

ANN = Actor(by="ann", via="test", reason="asked for")


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


def add(client: Client, *jobs: str, cron: str = NOT_SOON, task: str = "t") -> None:
    for job in jobs:
        schedules.add(client, job, schedules.Definition(task=task, cron=cron), actor=ANN)


def path_of(job: str) -> str:
    return f"/schedules/{observe.job_id(job)}"


def listed(pages: FlaskClient, query: str) -> list[str]:
    return re.findall(r'">([^<]+)</a></th>\s*<td class="lead"', pages.get(f"/schedules/?{query}").text)


def test_a_hanging_run_hangs_on_every_page(client: Client, pages: FlaskClient) -> None:
    add(client, "digest")
    ended(client, *(done("digest", 86400 * day) for day in (5, 4, 3)))
    keys, run = Keys(client.namespace), run_of(client, "digest", lease=client.grant(600).id)
    began = datetime.now(UTC) - timedelta(hours=3)  # not NOW, which is as old as this process
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        put(client, key, replace(decode(kv.value, Active), since=began), kv.lease)
    (lock,) = observe.locks(client).items
    for path in ("/", path_of("digest"), "/schedules/", "/runs/", "/locks/", f"/locks/{lock.id}"):
        page = pages.get(path).text
        assert "</svg>hanging</span>" in page, path
        assert not re.search("</svg>(healthy|alive|running)</span>", page), path
    assert re.search(r'<rect class="bad" [^>]* height="7\d\.\d"', pages.get(path_of("digest")).text)
    assert "Stop the run of digest" in pages.get(f"/locks/{lock.id}").text


@pytest.mark.slow
def test_a_card_says_who_paused_its_job(client: Client, pages: FlaskClient) -> None:
    add(client, "digest")
    ended(client, replace(done("digest", 60, Verdict.FAILED), error="KeyError"))
    assert "Pause…" in pages.get("/").text
    pages.post(f"{path_of('digest')}/pause", data={"reason": "I am on it", "end": "resumed"}, headers=OURS)
    card = pages.get("/").text.partition('aria-label="digest"')[2].partition("</article>")[0]
    assert "by ada (shared token): I am on it" in card
    assert ("Resume…" in card, "Pause…" in card) == (True, False)


def test_a_card_warns_while_jobs_have_no_worker(client: Client, app: Flask, pages: FlaskClient) -> None:
    add(client, "digest")
    for host in "ab":
        client.put(client.key("elections", "beat", "1", host), '{"host":"h"}')
    status = observe.status(client)
    assert (status.state, status.summary) == ("well", "Nothing is urgent. One thing can wait.")
    assert [(each.state, each.urgent) for each in status.attention] == [("no worker", False)]
    assert pages.get("/").text.count("No worker is connected") == 1
    worker(client, "prefork", lease=client.grant(600).id)
    expire_all(app)
    assert "No worker is connected" not in pages.get("/").text


def test_paused_jobs_and_jobs_of_hosts_need_no_worker(client: Client) -> None:
    add(client, "digest")
    schedules.pause(client, "digest", actor=ANN)
    with client.once("backup", every="1d", zone="UTC"):
        pass
    assert "no worker" not in [each.state for each in observe.status(client).attention]


def test_a_failure_is_marked_once_a_repeat_of_it_has_succeeded(client: Client, pages: FlaskClient) -> None:
    first, other = done("digest", 60, Verdict.FAILED), done("digest", 120, Verdict.FAILED)
    second, third = (first.nominal + timedelta(microseconds=count) for count in (1, 2))
    ended(client, other, first, replace(first, nominal=second), done("digest", 30))
    assert "fixed by a repeat" not in pages.get("/runs/?verdict=failed").text
    ended(client, replace(first, nominal=third, verdict=Verdict.RAN))
    assert pages.get("/runs/?verdict=failed").text.count("fixed by a repeat") == 2


@pytest.mark.parametrize("verdict", [Verdict.RAN, Verdict.FAILED])
def test_a_repeated_run_leads_to_its_repeat_and_is_not_offered_again(
    client: Client, pages: FlaskClient, verdict: Verdict
) -> None:
    add(client, "digest")
    failed = done("digest", 60, Verdict.FAILED)
    ended(client, failed)
    path = f"/runs/{observe.runs(client).items[0].id}"
    assert "Run it again…" in pages.get(path).text
    ended(client, replace(failed, nominal=failed.nominal + timedelta(microseconds=1), verdict=verdict))
    page = pages.get(path).text
    assert "Run it again…" not in page
    assert ("fixed by a repeat" in page) == (verdict is Verdict.RAN)
    assert ("It has been repeated" in page) == (verdict is Verdict.FAILED)


def test_the_edit_of_a_row_is_no_deploy_of_other_jobs(client: Client, pages: FlaskClient) -> None:
    add(client, "digest")
    ended(client, done("digest", 60, Verdict.FAILED))
    for job, minutes in (("tidy", 0), ("digest", 2)):
        at = NOW + timedelta(minutes=minutes)
        entry = Audit(
            at=at, by="vm pid 1", via="beat", action="install", target=f"schedule {job}", reason="as in rows"
        )
        put(client, Keys(client.namespace).audit(at, job), entry)
    assert "The beat on vm pid 1 updated digest</span>" in pages.get("/").text


def test_a_shifted_interval_is_shown_by_the_clock(client: Client, pages: FlaskClient) -> None:
    hourly = schedules.Definition(task="t", every_seconds=3600, offset_seconds=637)
    schedules.add(client, "digest", hourly, actor=ANN)
    for path in (path_of("digest"), "/audit/"):
        page = pages.get(path).text
        assert ("very hour, at 10 min 37 s past the hour" in page, "637 s" in page) == (True, False)


def test_intervals_alone_take_the_time_zone_of_celerys_own_job(client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", every_seconds=3600), actor=ANN)
    clean_up = schedules.Definition(task="t", cron="0 4 * * *", zone="Europe/Berlin")
    schedules.add(client, "celery.backend_cleanup", clean_up, actor=ANN)
    assert observe.health_of(client, "digest").zone == "Europe/Berlin"
    schedules.add(client, "own", replace(clean_up, zone="Asia/Tokyo"), actor=ANN)
    assert observe.health_of(client, "digest").zone == "Asia/Tokyo"


@pytest.mark.parametrize(("is_typed", "hours"), [(False, 2), (True, 50)], ids=["empty", "typed"])
def test_enter_pauses_until_the_typed_time(
    client: Client, pages: FlaskClient, is_typed: bool, hours: int
) -> None:
    typed = f"{NOW + timedelta(hours=hours):%Y-%m-%dT%H:%M}" if is_typed else ""
    add(client, "digest")
    for path in (path_of("digest"), "/maintenance/"):
        assert re.findall(r'<button name="end" value="(\w+)"', pages.get(path).text)[0] == "enter"
    form = {"reason": "r", "end": "enter", "until": typed}
    assert pages.post(f"{path_of('digest')}/pause", data=form, headers=OURS).status_code == 303
    until = observe.schedule(client, "digest").paused_until
    assert until
    assert abs(until - datetime.now(UTC) - timedelta(hours=hours)) < timedelta(hours=1)


def test_until_then_without_a_time_does_not_pause_forever(client: Client, pages: FlaskClient) -> None:
    add(client, "digest")
    answer = pages.post(f"{path_of('digest')}/pause", data={"reason": "r", "end": "until"}, headers=OURS)
    assert (answer.status_code, observe.schedule(client, "digest").paused) == (422, False)


def test_the_list_of_jobs_begins_with_problems_and_can_be_sorted(client: Client, pages: FlaskClient) -> None:
    add(client, "a", "b", "c")
    add(client, "d", cron="0 0 * * *")
    schedules.pause(client, "b", actor=ANN)
    slow = done("a", 600)
    ended(client, replace(slow, finished=slow.nominal + timedelta(minutes=5)), done("b", 60))
    ended(client, done("c", 60, Verdict.FAILED))
    assert listed(pages, "") == ["c", "b", "a", "d"]
    assert listed(pages, "sort=name") == ["a", "b", "c", "d"]
    assert listed(pages, "sort=next") == ["d", "a", "c", "b"]
    assert listed(pages, "sort=duration") == ["a", "b", "c", "d"]
    assert listed(pages, "state=healthy") == ["a"]
    assert listed(pages, "state=new") == ["d"]
    assert listed(pages, f"cursor={observe.job_id('b')}") == ["a", "d"]


def test_frequent_jobs_do_not_crowd_others_out_of_up_next(client: Client) -> None:
    add(client, *(f"poll {number}" for number in range(10)), cron="*/20 * * * *")
    add(client, "yearly")
    view = observe.overview(client)
    assert (len(view.next), view.next[-1].job, view.frequent_left_out) == (8, "yearly", True)


def test_a_semaphore_shows_its_places_and_no_fencing(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    for number in range(2):
        lease = client.grant(600).id
        value = f'{{"host":"h","pid":{number},"most":3}}'
        client.put(client.key("locks", "exports", f"{lease:x}", "n"), value, lease)
    first, _ = api.get("/api/v1/locks?containing=PORT").json["items"]
    assert "semaphore, 2 of 3 places taken" in pages.get("/locks/").text
    page = pages.get(f"/locks/{first['id']}").text
    assert "2 of 3 places taken" in page
    assert "token" not in page.replace("shared token", "").replace("--token", "").lower()


def test_search_finds_tasks_task_ids_and_elections(client: Client, pages: FlaskClient) -> None:
    add(client, "digest", task="shop.mail.send_all")
    lease, keys = client.grant(600).id, Keys(client.namespace)
    client.put(client.key("elections", "indexer", f"{lease:x}", "n"), '{"host":"h7","pid":1}', lease)
    waiting = Open(n=2, r=0, job="digest", nominal=NOW + timedelta(days=1), task="t")
    put(client, keys.open(waiting.occurrence), waiting)
    past, its_id = done("digest", 60), "0b7e5a52-1111-4222-8333-444455556666"
    ended(client, past)
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=NOW, task_id=its_id)
    put(client, keys.attempt(past.occurrence, 1), attempt)
    for text, target in (
        ("SEND_all", path_of("digest")),
        (its_id.upper(), f"/runs/{observe.run_id(past.occurrence)}"),
        (task_id(client.namespace, waiting.occurrence, 2), f"/runs/{observe.run_id(waiting.occurrence)}"),
    ):
        assert pages.get(f"/search/?q={text}").headers["Location"] == target
    assert "h7" in pages.get("/search/?q=index").text
    assert re.findall(r"</svg>(\w+)", pages.get("/search/?q=digest").text) == ["healthy", "waiting"]
    assert "h7" in pages.get("/locks/?name=indexer").text


def test_the_page_of_a_value_has_its_history(client: Client, pages: FlaskClient) -> None:
    for key, value in (("batch", 250), ("batch", 300), ("batch/below", 77), ("password", "hunter2")):
        put_config(client, key, value, actor=ANN)
    history = pages.get("/config/value?key=batch").text.partition('id="history"')[2]
    assert re.findall(r'class="mono">(\d+)</span></td>', history) == ["250", "300", "250"]
    assert "hunter2" not in pages.get("/config/value?key=password").text


def test_the_jobs_of_one_deploy_share_a_row_of_the_audit_log(client: Client, pages: FlaskClient) -> None:
    for number in range(3):
        entry = Audit(at=NOW, by="h1", action="install", target=f"schedule job{number}", reason="version 7")
        put(client, Keys(client.namespace).audit(NOW, str(number)), entry)
    add(client, "a", "job1")
    page = pages.get("/audit/").text
    assert (page.count('<th scope="row">'), "3 jobs" in page, page.count(">job1</a>")) == (3, True, 2)


def test_a_viewer_gets_no_action_buttons_from_the_shared_first_page(
    client: Client, app: Flask, pages: FlaskClient
) -> None:
    add(client, "digest")
    ended(client, replace(done("digest", 60, Verdict.FAILED), error="KeyError"))
    viewer = app.test_client()
    viewer.post("/sign-in", data={"token": people.add(client, "eve", "viewer", actor=ANN)}, headers=OURS)
    assert ["Run it again" in each.get("/").text for each in (pages, viewer, pages)] == [True, False, True]


def test_the_form_for_a_waiting_run_does_not_stop_one_that_has_started(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    id = observe.run_id(run_of(client, "digest", lease=client.grant(600).id))
    why = {"reason": "no such queue"}
    page = pages.post(f"/runs/{id}/stop", data=why, headers=OURS, follow_redirects=True).text
    assert "Nothing was stopped" in page
    assert "Stop this run" not in page
    assert api.post(f"/api/v1/runs/{id}/stop", json=why).status_code == 412
    assert observe.run(client, id).verdict == "running"


def test_the_summary_accounts_for_a_missing_standby(client: Client) -> None:
    add(client, "digest")
    client.put(client.key("elections", "beat", "1", "a"), '{"host":"h"}')
    status = observe.status(client)
    assert len(status.attention) == 2
    assert status.summary == "Nothing is urgent. One thing can wait, and the beat has no standby."


def test_the_release_form_says_that_a_successor_waits_for_an_open_transaction(
    client: Client, pages: FlaskClient
) -> None:
    with client.lock("reports", ttl=3600):
        (lock,) = observe.locks(client).items
        assert "pg_stat_activity" in pages.get(f"/locks/{lock.id}").text
