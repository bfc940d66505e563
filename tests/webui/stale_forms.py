"""A stale form and a release, as stories that any way to serve the pages must pass."""

from collections.abc import Callable

from flask.testing import FlaskClient
from werkzeug.datastructures import MultiDict

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from tests.harness.sample_records import ANN
from tests.webui.conftest import OURS
from tests.webui.random_operator.forms import Document, Form
from tests.webui.stored_jobs import path_of, planned_by_hand

Ask = Callable[[str, MultiDict[str, str] | None], Document]
"""Opens an address, or posts a form to it. It does not follow a redirect."""


def asking(browser: FlaskClient, headers: dict[str, str]) -> Ask:
    def ask(address: str, form: MultiDict[str, str] | None) -> Document:
        answer = browser.open(address, method="POST" if form else "GET", data=form, headers=OURS | headers)
        return Document(address, answer.text, answer.status_code)

    return ask


def send(ask: Ask, form: Form, **typed: str) -> Document:
    return ask(form.action, MultiDict(form.fields.to_dict() | typed))


def form_of(page: Document, action: str) -> Form:
    return next(form for form in page.forms if action in form.action)


def release_after_the_holder_has_changed(client: Client, ask: Ask, *, by: str, root: str = "") -> None:
    lease = client.grant(3600).id
    hosts = ("first", "second")
    places = [Keys(client.namespace).turn("stale-reports", lease, host) for host in hosts]
    for place, host in zip(places, hosts, strict=True):
        client.put(place, f'{{"host":"{host}","pid":1,"since":"2026-11-24T02:00:00Z"}}', lease)
    (lock,) = observe.locks(client, name="stale-reports").items
    form = form_of(ask(f"{root}/locks/{lock.id}", None), "/locks/")
    client.delete(places[0])
    refused = send(ask, form, reason="it is stuck", confirmation="stale-reprots")
    assert (refused.status, "now held by second" in refused.html) == (412, True)
    assert send(ask, form, reason="it is stuck", confirmation="stale-reports").status == 412
    assert client.get(places[1])
    assert send(ask, form_of(refused, "/locks/"), confirmation="stale-reports").status == 303
    assert not client.get(places[1])
    entry = observe.audit(client).items[0]
    assert (entry.action, entry.by, entry.reason) == ("release", by, "it is stuck")


def pause_after_another_operator(client: Client, ask: Ask, *, by: str, root: str = "") -> None:
    planned_by_hand(client, "stale-nightly")
    form = form_of(ask(root + path_of("stale-nightly"), None), "/pause")
    schedules.pause(client, "stale-nightly", actor=ANN)
    refused = send(ask, form, reason="mine", end="until", until="2001-01-01T00:00")
    assert "The job is now paused by ann" in refused.html
    assert send(ask, form, reason="mine", end="2h").status == 412
    assert observe.schedule(client, "stale-nightly").paused_by == "ann"
    assert send(ask, form_of(refused, "/pause"), end="2h").status == 303
    paused = observe.schedule(client, "stale-nightly")
    assert (paused.paused_by, paused.paused_why) == (by, "mine")


STORIES = (release_after_the_holder_has_changed, pause_after_another_operator)
