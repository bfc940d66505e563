"""A form acts on the state that its user saw, also after it was refused for a typing error."""

from datetime import timedelta
from pathlib import Path

import pytest
from flask.testing import FlaskClient
from werkzeug.test import TestResponse

import jobguard_webui
from jobguard import Client, observe, schedules
from jobguard.operate.acknowledge import acknowledge
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from jobguard.runs.keys import Keys
from jobguard.runs.records.subtasks import Failing
from tests.harness.sample_records import NOW, put
from tests.webui.conftest import OURS
from tests.webui.random_operator.forms import Document, Form
from tests.webui.stale_forms import asking, release_after_the_holder_has_changed
from tests.webui.stored_jobs import audits, fail, path_of, planned_by_hand

BOB = Actor(by="bob", via="test", reason="the database moves")
PAST = "2001-01-01T00:00"
NEXT_WEEK = NOW + timedelta(days=7)


def form_of(page: TestResponse, action: str) -> Form:
    return next(form for form in Document(page.request.path, page.text).forms if action in form.action)


def send(pages: FlaskClient, form: Form, **typed: str) -> TestResponse:
    return pages.post(form.action, data=form.fields.to_dict() | typed, headers=OURS)


def change_shown(page: TestResponse) -> str:
    return page.text.partition("data-changed>")[2].partition("</div>")[0]


def problem_of(client: Client, job: str) -> observe.Concern:
    return next(concern for concern in observe.status(client).attention if job in concern.jobs)


def test_a_typing_error_does_not_hide_a_new_holder(client: Client, pages: FlaskClient) -> None:
    release_after_the_holder_has_changed(client, asking(pages, {}), by="ada (shared token)")


def test_a_typing_error_does_not_hide_a_new_pause(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "nightly")
    form = form_of(pages.get(path_of("nightly")), "/pause")
    assert not change_shown(send(pages, form, reason="mine", end="until", until=PAST))
    schedules.pause(client, "nightly", actor=BOB)
    refused = send(pages, form, reason="mine", end="until", until=PAST)
    assert "paused by bob: the database moves" in change_shown(refused)
    assert form_of(refused, "/pause").fields["reason"] == "mine"
    assert form_of(refused, "/resume").fields["reason"] == ""


def test_a_change_of_a_pause_does_not_undo_its_end(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "nightly")
    schedules.pause(client, "nightly", actor=BOB)
    form = form_of(pages.get(path_of("nightly")), "/pause")
    schedules.resume(client, "nightly", actor=BOB)
    refused = send(pages, form, reason="a little longer", end="2h")
    assert "The job is not paused now" in change_shown(refused)
    assert not observe.schedule(client, "nightly").paused
    assert send(pages, form_of(refused, "/pause"), end="2h").status_code == 303


def test_a_typing_error_does_not_hide_a_new_value(client: Client, pages: FlaskClient) -> None:
    put_config(client, "mail", {"host": "mx"}, actor=BOB)
    form = form_of(pages.get("/config/value?key=mail"), "/config/")
    put_config(client, "mail", {"host": "mx", "port": 25}, actor=BOB)
    refused = send(pages, form, value='{"host": "mx2"', reason="mine")
    assert "someone else has changed the value" in change_shown(refused)
    assert form_of(refused, "/config/").fields["reason"] == "mine"


@pytest.mark.parametrize("on_the_card", [False, True])
def test_a_silence_does_not_replace_one_that_its_page_has_not_shown(
    client: Client, pages: FlaskClient, on_the_card: bool
) -> None:
    fail(client, "nightly")
    address = f"/problems/{problem_of(client, 'nightly').cause}" if on_the_card else path_of("nightly")
    form = form_of(pages.get(address), "/silence")
    mistyped = send(pages, form, until=PAST, reason="mine")
    assert mistyped.status_code == 422
    assert form_of(mistyped, "/silence").fields["reason"] == "mine"
    acknowledge(client, "nightly", actor=BOB, until=NEXT_WEEK)
    refused = send(pages, form, hours="2", reason="mine")
    assert observe.health_of(client, "nightly").silenced_until == NEXT_WEEK
    assert "nightly is silenced by bob" in change_shown(refused)
    assert send(pages, form_of(refused, "/silence")).status_code == 303
    assert observe.health_of(client, "nightly").silenced_why == "mine"


def test_only_the_acknowledgement_that_was_shown_is_replaced_or_removed(
    client: Client, pages: FlaskClient
) -> None:
    fail(client, "nightly")
    acknowledge(client, "nightly", actor=Actor(by="cy", via="test"))
    page = pages.get(f"/problems/{problem_of(client, 'nightly').cause}")
    acknowledge(client, "nightly", actor=BOB)
    for action in ("/acknowledge", "/unacknowledge"):
        assert "bob" in change_shown(send(pages, form_of(page, action)))
    assert audits(client)[-1].by == "bob"


def test_a_job_that_has_joined_a_problem_is_not_closed_unseen(client: Client, pages: FlaskClient) -> None:
    def fail_subtasks(job: str) -> None:
        planned_by_hand(client, job)
        record = Failing(nominal=NOW, sent=2, failed=1, error="no such mailbox", since=NOW, at=NOW)
        put(client, Keys(client.namespace).failed_subtasks(job), record)

    fail_subtasks("digest")
    form = form_of(pages.get(f"/problems/{problem_of(client, 'digest').cause}"), "/close")
    fail_subtasks("reminders")
    send(pages, form)
    assert problem_of(client, "reminders").can_be_closed


def test_the_history_of_a_value_is_not_crowded_out_by_those_below_it(
    client: Client, pages: FlaskClient
) -> None:
    put_config(client, "db", "main", actor=BOB)
    for number in range(21):
        put_config(client, "db/x", number, actor=Actor(by="cy", via="test"))
    assert BOB.reason in pages.get("/config/value?key=db").text


def test_no_form_lets_the_back_button_restore_old_text() -> None:
    """The browser would restore the text, but not the revision that belongs to it."""
    templates = Path(jobguard_webui.__file__).parent / "templates"
    forms = [
        line
        for path in templates.rglob("*.html")
        for line in path.read_text().splitlines()
        if 'method="post"' in line and path.stem not in ("base", "sign_in", "time_zone")
    ]
    assert forms
    assert [form for form in forms if 'autocomplete="off"' not in form] == []
