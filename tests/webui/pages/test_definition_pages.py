"""The pages that make, change and remove schedules show first what changes, and take nothing from others."""

import html
import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace
from werkzeug.datastructures import MultiDict

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Deploy
from tests.harness.sample_records import NOW, put
from tests.webui.conftest import OURS
from tests.webui.stored_jobs import audits, path_of, planned_by_code

ANN = Actor(by="ann", via="test", reason="asked for")
NIGHTLY = schedules.Definition(
    task="mail.digest", cron="30 2 * * *", zone="Europe/Berlin", kwargs={"to": "all", "api_key": "s3cr3t"}
)


def fields(page: str) -> MultiDict[str, str]:
    """Return what a browser sends with the page's last form, if nothing is typed."""
    form = page.split("<form")[-1]
    found = [
        (name, text) for name, text in re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', form)
    ]
    for tag in re.findall(r"<input [^>]*>", form):
        name, value = re.search(r'name="(\w+)"', tag), re.search(r'value="([^"]*)"', tag)
        if (
            not name
            or 'type="hidden"' in tag
            or (("checkbox" in tag or "radio" in tag) and " checked" not in tag)
        ):
            continue
        found.append((name[1], value[1] if value else ""))
    found += re.findall(r'<textarea name="(\w+)"[^>]*>\n(.*?)</textarea>', form, re.DOTALL)
    for name, choices in re.findall(r'<select name="(\w+)">(.*?)</select>', form, re.DOTALL):
        chosen = re.search(r'value="([\w-]*)" selected', choices) or re.search(r'value="([\w-]*)"', choices)
        assert chosen
        found.append((name, chosen[1]))
    return MultiDict([(name, html.unescape(text)) for name, text in found])


def send(pages: FlaskClient, path: str, form: MultiDict[str, str], **more: Any) -> Any:
    sent = form.copy()
    for name, value in more.items():
        sent.setlist(name, value if isinstance(value, list) else [value])
    return pages.post(path, data=sent, headers=OURS)


@pytest.mark.slow
def test_a_job_is_moved_and_the_change_taken_back(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    before = schedules.get(client, "digest")
    path = f"{path_of('digest')}/edit"
    form = pages.get(path).text
    assert "s3cr3t" not in form
    preview = send(pages, path, fields(form), time="04:30")
    assert preview.status_code == 200
    assert "digest will run at 04:30 every day" in preview.text
    assert "and no longer at 02:30 every day" in preview.text
    assert "it keeps its time in Europe/Berlin" in preview.text
    assert schedules.get(client, "digest") == before
    saved = send(pages, path, fields(preview.text), step="save", reason="the backup is late")
    assert saved.status_code == 303
    assert schedules.get(client, "digest").cron == "30 4 * * *"
    assert schedules.get(client, "digest").kwargs == NIGHTLY.kwargs
    entry = audits(client)[-1]
    assert (entry.action, entry.via, entry.reason) == ("change", "web", "the backup is late")
    told = pages.get(saved.headers["Location"]).text
    back = html.unescape(re.findall(r'<a href="([^"]*)">Revert', told)[0])
    assert html.escape(back) in pages.get("/audit/").text
    undo = pages.get(back).text
    assert "digest will run at 02:30 every day" in undo
    assert send(pages, back, fields(undo), step="save").status_code == 303
    assert schedules.get(client, "digest") == before


def test_the_second_of_two_operators_changes_nothing_and_keeps_their_text(
    client: Client, pages: FlaskClient
) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    path = f"{path_of('digest')}/edit"
    ours = fields(send(pages, path, fields(pages.get(path).text), time="04:30").text)
    schedules.change(client, "digest", replace(NIGHTLY, task="t", cron="0 7 * * *"), actor=ANN)
    for step in ("save", ""):
        late = send(pages, path, ours, step=step, reason="too early")
        assert late.status_code == 412
        assert "ann has changed digest meanwhile" in late.text
        assert "0 7 * * *" in late.text
        assert schedules.get(client, "digest").task == "t"
    again = fields(late.text)
    assert (again["time"], again["reason"]) == ("04:30", "too early")
    assert send(pages, path, again, step="save").status_code == 303
    assert schedules.get(client, "digest").cron == "30 4 * * *"


def test_a_job_that_was_removed_meanwhile_can_be_made_again(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", replace(NIGHTLY, kwargs={}), actor=ANN)
    path = f"{path_of('digest')}/edit"
    ours = fields(pages.get(path).text)
    schedules.remove(client, "digest", actor=ANN)
    late = send(pages, path, ours, time="04:30")
    assert (late.status_code, "digest was removed meanwhile" in late.text.lower()) == (412, True)
    assert 'action="/schedules/new"' in late.text
    assert send(pages, "/schedules/new", fields(late.text), step="save").status_code == 303
    assert schedules.get(client, "digest").cron == "30 4 * * *"
    assert pages.post(f"{path_of('never')}/edit", data={}, headers=OURS).status_code == 412


def test_a_wrong_text_is_explained_beside_its_field(client: Client, pages: FlaskClient) -> None:
    typed = {
        "job": "<b>",
        "task": "t",
        "time": "02:30",
        "zone": "Berlim",
        "weekday": ["1", "3"],
        "args": "[1]",
    }
    answer = send(pages, "/schedules/new", fields(pages.get("/schedules/new").text), **typed)
    assert answer.status_code == 422
    beside = answer.text.split('name="zone"')[1].split("</label>")[0]
    assert "did you mean 'Europe/Berlin'?</p>" in html.unescape(beside)
    kept = fields(answer.text)
    assert {name: kept.getlist(name) for name in typed} == {
        name: text if isinstance(text, list) else [text] for name, text in typed.items()
    }


def test_a_job_is_made_removed_and_brought_back(client: Client, pages: FlaskClient) -> None:
    name = "<b>mail</b>/digest"
    empty = fields(pages.get("/schedules/new").text)
    assert "A job needs a name." in send(pages, "/schedules/new", empty).text
    typed = {"job": name, "task": "mail.digest", "time": "02:30", "kwargs": '{"api_key": "s3cr3t"}'}
    preview = send(pages, "/schedules/new", empty, **typed)
    assert "will run at 02:30 every day (UTC)" in preview.text
    assert "No other job has the task" in preview.text
    assert observe.schedules(client).items == []
    made = send(pages, "/schedules/new", fields(preview.text), step="save")
    assert made.status_code == 303
    before = schedules.get(client, name)
    assert (before.cron, before.kwargs) == ("30 2 * * *", {"api_key": "s3cr3t"})
    taken = send(pages, "/schedules/new", empty, **typed)
    assert (taken.status_code, "there is a schedule" in taken.text.lower()) == (409, True)

    removal = f"{path_of(name)}/remove"
    seen = fields(pages.get(removal).text)
    schedules.change(client, name, before, actor=ANN)
    late = send(pages, removal, seen, reason="not read")
    assert (late.status_code, "Nothing was removed, because ann has changed" in late.text) == (412, True)
    removed = send(pages, removal, fields(late.text))
    assert removed.status_code == 303
    assert observe.schedules(client).items == []
    assert (audits(client)[-1].action, audits(client)[-1].reason) == ("remove", "not read")
    told = pages.get(removed.headers["Location"]).text
    assert "<b>mail" not in told
    back = html.unescape(re.findall(r'<a href="([^"]*)">Restore', told)[0])
    assert send(pages, back, fields(pages.get(back).text), step="save").status_code == 303
    assert schedules.get(client, name) == before


def test_the_longest_name_fits_into_all_addresses(client: Client, pages: FlaskClient) -> None:
    longest = "ä" * 500
    form = {"step": "save", "task": "t.long", "kind": "every", "every": "5m"}
    refused = pages.post("/schedules/new", data=form | {"job": f"{longest}x"}, headers=OURS)
    assert (refused.status_code, "1000 bytes at most" in refused.text) == (422, True)
    refused = pages.post("/schedules/new", data=form | {"job": "x", "task": f"{longest}x"}, headers=OURS)
    assert (refused.status_code, "1000 bytes at most" in refused.text) == (422, True)
    made = pages.post("/schedules/new", data=form | {"job": longest}, headers=OURS)
    links = re.findall(r'href="([^"]+)"', pages.get(made.headers["Location"]).text)
    assert 3000 < max(map(len, links)) < 4000


def test_a_job_of_the_code_is_changed_there(client: Client, pages: FlaskClient) -> None:
    planned_by_code(client)
    for page in ("edit", "remove"):
        text = pages.get(f"{path_of('poll')}/{page}").text
        assert "poll comes from the code" in text
        assert "Change or remove it there, and deploy" in text
        assert send(pages, f"{path_of('poll')}/{page}", MultiDict({"step": "save"})).status_code in (400, 422)
    assert observe.schedule(client, "poll").source == "code"


def test_a_row_of_django_celery_beat_points_to_the_admin(client: Client, pages: FlaskClient) -> None:
    record = NIGHTLY.record("poll", by="beat-1", since=datetime.now(UTC))
    row = replace(record, source="django-celery-beat")
    client.put(Keys(client.namespace).schedule("poll"), encode(row))
    assert "edit it in the Django admin" in pages.get(path_of("poll")).text
    for page in ("edit", "remove"):
        assert "Change or remove it in the Django admin" in pages.get(f"{path_of('poll')}/{page}").text
        assert send(pages, f"{path_of('poll')}/{page}", MultiDict({"step": "save"})).status_code in (400, 422)


def test_a_change_that_the_audit_log_does_not_have_is_not_found(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    page = f"{path_of('digest')}/edit"
    assert pages.get(f"{page}?back=soon").status_code == 400
    assert pages.get(f"{page}?back={observe.schedule(client, 'digest').revision}").status_code == 404


def test_the_backfill_of_a_frequent_job_opens_with_the_last_hour(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "poll", schedules.Definition(task="t", cron="* * * * *"), actor=ANN)
    assert "60 runs of poll will start." in pages.get(f"{path_of('poll')}/backfill").text


def test_a_backfill_does_not_say_that_a_new_job_has_run(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "poll", schedules.Definition(task="t", cron="* * * * *"), actor=ANN)
    page = pages.get(f"{path_of('poll')}/backfill").text
    assert not re.search("start again|were due|original run", page)
    assert "even if the job did not exist yet" in page


def test_the_first_window_of_a_backfill_has_the_current_minute(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedules.add(client, "poll", schedules.Definition(task="t", cron="* * * * *"), actor=ANN)
    monkeypatch.setattr(Client, "store_time", lambda _: datetime(2026, 1, 5, 10, 52, 20, tzinfo=UTC))
    assert (
        "from Mon 2026-01-05 09:53 to Mon 2026-01-05 10:52" in pages.get(f"{path_of('poll')}/backfill").text
    )


def test_a_backfill_starts_as_many_runs_as_its_page_has_counted(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    path = f"{path_of('digest')}/backfill"
    assert "One run of digest will start." in pages.get(path).text
    window = {"start": "2026-11-01T00:00", "end": "2026-11-08T00:00", "zone": "Europe/Berlin"}
    counted = pages.get(path, query_string=window).text
    assert "7 runs of digest will start." in counted
    assert "from Sun 2026-11-01 02:30 to Sat 2026-11-07 02:30" in counted
    assert "They run one after the other" in counted
    ours = MultiDict({**window, "count": "7", "reason": "the list was wrong"})
    schedules.change(client, "digest", replace(NIGHTLY, cron="30 2 * * 1"), actor=ANN)
    late = pages.post(path, data=ours, headers=OURS)
    assert late.status_code == 409
    assert "The window holds 1 runs, and 7 were confirmed." in late.text
    assert "One run of digest will start." in late.text
    assert 'value="the list was wrong"' in late.text
    done = pages.post(path, data=MultiDict({**ours, "count": "1"}), headers=OURS)
    assert done.status_code == 303
    assert "One run of digest will start" in pages.get(done.headers["Location"]).text
    assert (audits(client)[-1].action, audits(client)[-1].reason) == ("backfill", "the list was wrong")
    for wrong, told in (
        ({"end": ""}, "A date and a time are needed."),
        ({"end": "2199-01-01T00:00"}, "in the past"),
    ):
        answer = pages.get(path, query_string=window | wrong)
        assert answer.status_code == 422
        assert told in answer.text.split('name="end"')[-1].split("</label>")[0]


def test_a_deploy_is_rolled_back_only_if_it_is_the_one_that_was_shown(
    client: Client, pages: FlaskClient
) -> None:
    assert "No beat has led yet" in pages.get("/deploy/").text
    key = Keys(client.namespace).deploy()
    put(client, key, Deploy(version=42, registered=NOW, by="h1"))
    assert "Version 42 is active" in pages.get("/deploy/").text
    for version, told in (("x", "A whole number"), ("42", "already active"), ("43", "because it is new")):
        assert told in pages.get(f"/deploy/?version={version}").text
    preview = pages.get("/deploy/?version=41").text
    assert "The jobs of version 41 will replace those of version 42" in preview
    ours = MultiDict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', preview))
    put(client, key, Deploy(version=43, registered=NOW, by="h2"))
    late = send(pages, "/deploy/", ours, reason="sends twice")
    assert late.status_code == 412
    assert "version 43 is active now, installed by h2" in late.text
    ours = MultiDict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', late.text))
    assert send(pages, "/deploy/", ours, reason="sends twice").status_code == 303
    now = observe.deploy(client)
    assert (now.version, now.rolled_back_from) == (41, 43)
    assert (audits(client)[-1].action, audits(client)[-1].reason) == ("roll back", "sends twice")


@pytest.mark.slow
def test_an_end_date_is_set_kept_and_removed(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    path = f"{path_of('digest')}/edit"

    def edit(**typed: str) -> str:
        preview = send(pages, path, fields(pages.get(path).text), **typed)
        assert send(pages, path, fields(preview.text), step="save").status_code == 303
        return str(preview.text)

    assert "will run at 02:30 every day until Tue 2199-01-01 00:00" in edit(until="2199-01-01T00:00")
    edit(time="04:30")
    assert schedules.get(client, "digest").until == datetime(2198, 12, 31, 23, tzinfo=UTC)
    assert "2198-12-31" in pages.get(path_of("digest")).text
    edit(until="")
    assert schedules.get(client, "digest").until is None


def test_the_pages_say_that_a_job_has_ended(client: Client, pages: FlaskClient) -> None:
    over = replace(NIGHTLY, until=NOW - timedelta(days=400))
    record = over.record("digest", by="ann", since=NOW - timedelta(days=400, minutes=1))
    put(client, Keys(client.namespace).schedule("digest"), record)
    for path in ("/schedules/", path_of("digest")):
        page = pages.get(path).text
        assert "ended</span>" in page
        assert "not known" not in page
        assert "not planned" not in page


def test_the_preview_warns_of_a_line_that_misleads(pages: FlaskClient) -> None:
    typed = {"job": "new", "task": "t", "kind": "cron", "cron": "*/90 * * * Monday"}
    assert "*/90 starts again each hour" in pages.post("/schedules/new", data=typed, headers=OURS).text
