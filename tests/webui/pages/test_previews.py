"""A preview is the edit without its write, and each way to act reports the same warnings."""

import html
import json
import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from click.testing import CliRunner, Result
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.operate import warnings
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Cursor
from tests.harness.sample_records import ANN, NOW, put
from tests.webui.conftest import OURS
from tests.webui.random_operator.bad_night import zone_at_noon
from tests.webui.random_operator.forms import Document
from tests.webui.stored_jobs import audits, path_of

DIGEST = schedules.Definition(task="t", cron="30 2 * * *", zone="Europe/Berlin")
EDIT = f"{path_of('digest')}/edit"
REST = f"/api/v1{path_of('digest')}"


def command(client: Client, *arguments: str) -> Result:
    store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    return CliRunner(env=store).invoke(main, arguments, catch_exceptions=False)


def send(pages: FlaskClient, address: str, page: str, **typed: str) -> str:
    form = Document(address, page).forms[-1]
    for name, text in typed.items():
        form.fields[name] = text
    return html.unescape(pages.post(form.action, data=form.fields, headers=OURS, follow_redirects=True).text)


def preview(pages: FlaskClient, **typed: str) -> str:
    return send(pages, EDIT, pages.get(EDIT).text, **typed)


def dry_run(api: FlaskClient, **definition: Any) -> Any:
    seen = {"If-Match": api.get(REST).headers["ETag"]}
    return api.put(f"{REST}?dry_run=true", json={"task": "t", **definition}, headers=seen).json


def has_run(client: Client, cron: str, *, hours_ago: int) -> None:
    """Store a job that is planned up to the full hour that began so many hours ago."""
    last = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=hours_ago)
    definition = replace(DIGEST, cron=cron, zone=zone_at_noon())
    keys = Keys(client.namespace)
    put(client, keys.schedule("digest"), definition.record("digest", by="ann", since=NOW - timedelta(days=9)))
    put(client, keys.cursor("digest"), Cursor(nominal=last, nonce="x"))


def test_all_previews_name_the_run_that_a_move_starts_at_once(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    has_run(client, "0 23 * * *", hours_ago=13)
    assert "starts at once" in preview(pages, time="03:00")
    answer = dry_run(api, cron="0 3 * * *", zone=zone_at_noon())
    assert [change["field"] for change in answer["changes"]] == ["times"]
    change = ("schedules", "change", "digest", "--cron", "0 3 * * *")
    assert (
        f"the run due at {answer['catch_up']} starts at once" in command(client, *change, "--dry-run").stdout
    )
    assert not audits(client)
    done = json.loads(command(client, *change, "-o", "json").stdout)
    assert (done["catch_up"], done["due_next"]) == (answer["catch_up"], answer["due_next"])


def test_a_move_does_not_promise_a_run_that_the_policy_rules_out(client: Client, api: FlaskClient) -> None:
    has_run(client, "0 23 * * *", hours_ago=13)
    answer = dry_run(api, cron="0 3 * * *", zone=zone_at_noon(), policy={"catch_up": "none"})
    assert answer["catch_up"] is None
    assert answer["missed"]


def test_a_change_of_the_zone_promises_no_second_run_today(client: Client, pages: FlaskClient) -> None:
    has_run(client, "0 12 * * *", hours_ago=0)
    shown = preview(pages, zone=zone_at_noon(-1))
    send(pages, EDIT, shown, step="save")
    saved = observe.schedule(client, "digest")
    assert saved.due_next
    assert saved.due_next > datetime.now(UTC) + timedelta(hours=23)
    assert f'id="next-run"><time datetime="{saved.due_next:%Y-%m-%dT%H:%M:%SZ}"' in shown


def test_differences_are_in_the_words_of_the_form(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", replace(DIGEST, dst="skip"), actor=ANN)
    assert "Nothing changes" not in preview(pages, dst="")
    send(pages, EDIT, preview(pages, dst="", reruns="2", start_deadline="30m"), step="save")
    assert observe.audit(client).items[0].what.split("; ") == [
        "If its worker dies: from it is lost, unless it can resume at a checkpoint to it runs again, 2 times "
        "at most",
        "Must start within: from one period to 30 min",
        "If the clocks skip or repeat its time: from do not run if it is skipped to run once",
    ]


@pytest.mark.parametrize("later_cron", ["0 4 * * *", "0 5 * * *"])
def test_a_revert_keeps_later_edits_or_warns(client: Client, pages: FlaskClient, later_cron: str) -> None:
    first = schedules.add(client, "digest", DIGEST, actor=ANN)
    schedules.change(client, "digest", replace(DIGEST, cron="0 4 * * *"), actor=ANN)
    later = replace(DIGEST, cron=later_cron, owner="bob", kwargs={"to": "all"}, policy={"on_lost": "fail"})
    schedules.change(client, "digest", later, actor=ANN)
    expected = replace(schedules.get(client, "digest"), cron=DIGEST.cron)
    address = f"{EDIT}?back={first.revision}"
    shown = pages.get(address).text
    assert ("also discards a later edit. Schedule: from 0 4" in shown) == (later_cron != "0 4 * * *")
    send(pages, address, shown, step="save")
    assert schedules.get(client, "digest") == expected
    assert observe.schedule(client, "digest").fail_chosen


def test_a_conflict_names_what_the_other_operator_has_changed(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    form = pages.get(EDIT).text
    schedules.change(client, "digest", replace(DIGEST, owner="bob"), actor=ANN)
    assert "Owner: from none to bob" in send(pages, EDIT, form, time="25:00")


@pytest.mark.parametrize("options", ['{"countdown": "soon"}', '{"queue": 5}', '{"expires": "later"}'])
def test_options_that_no_run_could_be_sent_with_are_refused(
    client: Client, pages: FlaskClient, options: str
) -> None:
    schedules.add(client, "digest", replace(DIGEST, options={"expires": NOW, "countdown": 1}), actor=ANN)
    assert re.search(r"The option \w+ needs", preview(pages, options=options))


def test_a_wrong_zone_is_refused_without_a_path(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    assert "'America'; a name such as Europe/Berlin is needed.</p>" in preview(pages, zone="America")


def test_a_pause_warns_of_waiting_runs_wherever_it_is_made(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    run = Open(n=1, r=0, job="digest", nominal=NOW, task="t")
    put(client, Keys(client.namespace).open(run.occurrence), run)
    form = {"reason": "it moves", "job": observe.job_id("digest")}
    answers = [
        pages.post("/maintenance/pause", data=form, headers=OURS, follow_redirects=True).text,
        pages.post(f"{path_of('digest')}/pause", data=form, headers=OURS, follow_redirects=True).text,
        api.post(f"{REST}/pause", json={"reason": "it moves"}).text,
        command(client, "pause", "digest", "--reason", "it moves").stderr,
    ]
    assert all("1 run is still waiting or running" in answer for answer in answers)
    assert all("This replaces the pause by" in answer for answer in answers[1:])


def test_a_pause_names_the_date_on_which_the_one_before_would_have_ended(client: Client) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    before = observe.schedule(client, "digest")
    today = datetime.now(UTC)
    paused = replace(before, paused=True, paused_until=today, paused_by="ann", paused_why="it moves")
    (warning,) = warnings.of_pause(client, paused)
    assert warning.text == f"This replaces the pause by ann until {today:%F %T} UTC: it moves"


def test_a_removal_on_the_page_warns_of_waiting_runs(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    run = Open(n=1, r=0, job="digest", nominal=NOW, task="t")
    put(client, Keys(client.namespace).open(run.occurrence), run)
    removal = f"{path_of('digest')}/remove"
    answer = send(pages, removal, pages.get(removal).text, reason="not needed")
    assert "1 run is still waiting or running" in answer


def test_an_edit_warns_alike_wherever_it_is_made(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    warnings = dry_run(api, cron="*/90 * * * *")["warnings"]
    assert len(warnings) == 2
    page = preview(pages, kind="cron", cron="*/90 * * * *")
    printed = command(client, "schedules", "change", "digest", "--cron", "*/90 * * * *").stderr
    assert all(warning in page and warning in printed for warning in warnings)


def test_the_audit_log_has_no_link_to_a_removed_job(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", DIGEST, actor=ANN)
    schedules.change(client, "digest", replace(DIGEST, owner="bob"), actor=ANN)
    schedules.remove(client, "digest", actor=ANN)
    links = [link for link in Document("/audit/", pages.get("/audit/").text).links if "/schedules/" in link]
    assert {pages.get(link).status_code for link in links} == {200}


def test_the_command_lists_the_audit_log(client: Client) -> None:
    for job in ("digest", "other"):
        schedules.add(client, job, DIGEST, actor=ANN)
    schedules.change(
        client, "digest", replace(DIGEST, owner="bob"), actor=schedules.Actor(by="cy", via="test")
    )
    heads, row = command(client, "audit", "--about", "dig", "--by", "cy").stdout.splitlines()
    assert row[heads.index("WHAT") :] == "Owner: from none to bob"
    listed = json.loads(command(client, "audit", "--limit", "2", "-o", "json").stdout)
    assert [entry["target"] for entry in listed["items"]] == ["schedule digest", "schedule other"]
    assert "add" in command(client, "audit", "--cursor", listed["next_cursor"]).stdout


def revert_link(client: Client) -> str:
    return f"{EDIT}?back={observe.schedule(client, 'digest').revision - 1}"


def test_editing_a_revert_again_keeps_the_earlier_secret(client: Client, pages: FlaskClient) -> None:
    first = replace(DIGEST, kwargs={"password": "old", "to": "a"})
    schedules.add(client, "digest", first, actor=ANN)
    schedules.change(client, "digest", replace(DIGEST, kwargs={"password": "new", "to": "b"}), actor=ANN)
    page = pages.get(link := revert_link(client)).text
    for step in ("edit", "preview", "save"):
        form = Document(link, page).forms[-1]
        page = pages.post(form.action, data=form.fields.to_dict() | {"step": step}, headers=OURS).text
    assert schedules.get(client, "digest").kwargs == first.kwargs


def test_an_edit_of_a_removed_job_is_not_reverted_in_its_successor(
    client: Client, pages: FlaskClient
) -> None:
    schedules.add(client, "digest", replace(DIGEST, kwargs={"password": "old"}), actor=ANN)
    schedules.change(client, "digest", DIGEST, actor=ANN)
    link = revert_link(client)
    schedules.remove(client, "digest", actor=ANN)
    schedules.add(client, "digest", replace(DIGEST, task="other"), actor=ANN)
    assert "was removed and added again" in pages.get(link).text


def test_a_one_off_job_that_has_run_can_get_another_owner(client: Client, pages: FlaskClient) -> None:
    once = schedules.Definition(task="t", at=NOW - timedelta(days=1))
    put(
        client,
        Keys(client.namespace).schedule("digest"),
        once.record("digest", by="ann", since=NOW - timedelta(days=2)),
    )
    send(pages, EDIT, send(pages, EDIT, pages.get(EDIT).text, owner="bob"), step="save")
    assert schedules.get(client, "digest").owner == "bob"
