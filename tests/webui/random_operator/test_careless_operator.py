"""Operators find forms and links by crawling, and make mistakes. Each test checks one rule.

No test names a form or a field, so a new one is covered as soon as a link leads to it.
"""

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from html import unescape
from random import Random
from typing import Any

import pytest
from flask import Flask
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.inputs.masking import MASK
from jobguard.observe.facts.schedules import defined
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import Cursor
from tests.harness.seeds import SEED
from tests.webui.random_operator.bad_night import Snapshot, furnish, nightly_job, zone_at_noon
from tests.webui.random_operator.crawler import OWN_BROWSER, Person
from tests.webui.random_operator.forms import Control, Document, Form
from tests.webui.random_operator.mistakes import MISTAKES, Mistake, OpenForm, complete, race
from tests.webui.random_operator.world import ANN, World

pytestmark = [pytest.mark.slow, pytest.mark.seeded]

# One of these fits each field of a job.
GUESSES = (
    *("03:00", "3", "10m", "https://example.org/", "2199-01-01T00:00", '["a"]', '{"queue": "mail"}'),
    '{"otherwise": "next"}',
)


@pytest.fixture
def world(client: Client) -> World:
    world = World(client, Random(SEED))
    furnish(world)
    return world


@pytest.fixture
def ada(app: Flask, world: World) -> Person:
    return Person(app, "ada", world.random)


# --- a stale form never writes --------------------------------------------------------------------


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_stale_form_never_writes(app: Flask, world: World, ada: Person, mistake: Mistake) -> None:
    bob = Person(app, "bob", world.random)
    changing = {rule.endpoint for rule in app.url_map.iter_rules() if "GET" not in (rule.methods or ())}
    pages = ada.crawl()
    places = [(address, form) for address, page in pages.items() for form in ada.forms(page)]
    world.random.shuffle(places)
    raced: set[str] = set()
    # One form may end the problem that another is about, so each of the few pages that have it comes first.
    endpoints = [ada.endpoint(form) for _, form in places]
    for address, seen in sorted(places, key=lambda place: endpoints.count(ada.endpoint(place[1]))):
        if ada.endpoint(seen) not in raced and (tabs := open_twice(ada, bob, address, seen, seen)):
            raced |= {ada.endpoint(seen)} if race(world, *tabs, mistake) else set()
    assert raced == set(endpoints), "teach crawler.py how to fill in these forms"
    # This one is the second step of a form that has several buttons: see the next test.
    unseen = {name for name in changing - raced - OWN_BROWSER if not name.startswith("api.")}
    assert unseen <= {"maintenance.start"}, "let bad_night.py furnish what these forms need"


@pytest.mark.parametrize("act", ["pause", "resume", "start"])
def test_the_second_step_of_a_bulk_form_writes_once(world: World, ada: Person, act: str) -> None:
    job = world.paused_job() if act == "resume" else world.add_job()
    (ticks,) = ada.forms(ada.open("/schedules/"))
    preview = ada.send(ticks, {"job": [observe.job_id(job)], "act": [act]})
    tab = OpenForm.on(ada, preview, ada.forms(preview)[0])
    before = Snapshot.of(world)
    tab.send()
    assert before.written()
    after = Snapshot.of(world)
    tab.send()
    assert not after.written()


def test_a_form_never_overwrites_what_another_form_of_its_page_has_written(
    app: Flask, world: World, ada: Person
) -> None:
    bob = Person(app, "bob", world.random)
    pairs = {
        (ada.endpoint(mine), ada.endpoint(theirs)): (address, mine, theirs)
        for address, page in ada.crawl().items()
        for mine in ada.forms(page)
        for theirs in ada.forms(page)
        if mine.action != theirs.action
    }
    raced = [
        race(world, *tabs, world.random.choice(MISTAKES))
        for pair in world.random.sample(sorted(pairs), len(pairs))
        if (tabs := open_twice(ada, bob, *pairs[pair]))
    ]
    assert any(raced)


def open_twice(
    ada: Person, bob: Person, address: str, mine: Form, theirs: Form
) -> tuple[OpenForm, OpenForm] | None:
    """Let two people open a page, and fill in a form each. None if the page has lost one of the forms."""
    tabs = []
    for person, seen in ((ada, mine), (bob, theirs)):
        page = person.open(address)
        if not (form := person.same_form(page, seen)):
            return None
        tabs.append(OpenForm.on(person, page, form))
    return tabs[0], tabs[1]


# --- the preview equals the outcome, and a revert restores the job --------------------------------


def other_values(form: Form, control: Control) -> Iterator[list[str]]:
    present = form.fields.getlist(control.name)
    if control.kind == "checkbox":
        yield sorted({*present} ^ {control.value})
    elif control.kind not in ("hidden", "button", "radio"):
        guesses = control.options or (zone_at_noon(-1), *GUESSES)
        yield from ([guess] for guess in guesses if [guess] != present)


def previews(world: World, ada: Person, **job: Any) -> Iterator[tuple[str, Document]]:
    """Edit each field of the form in a new job. Yield that job, and the preview of the first valid edit."""

    def form_of(name: str) -> Form:
        page = ada.open(f"/schedules/{observe.job_id(name)}")
        return ada.forms(ada.open(next(href for href, text in page.anchors if text.startswith("Edit"))))[0]

    fields = {control.name: control for control in form_of(nightly_job(world, **job)).controls}
    for control in fields.values():
        form = form_of(name := nightly_job(world, **job))
        answers = [ada.send(form, {control.name: values}) for values in other_values(form, control)]
        valid = [answer for answer in answers if answer.status == 200]
        assert valid or not answers, f"none of GUESSES fits the field {control.name}"
        if valid:
            yield name, valid[0]


def save(ada: Person, preview: Document) -> Document:
    answer = ada.send(ada.forms(preview)[0], {"step": ["save"]})
    assert answer.status == 200
    return answer


@pytest.mark.parametrize("job", [{"hour": 23}, {"hour": 12, "dst": "skip"}], ids=str)
def test_the_preview_equals_the_outcome(world: World, ada: Person, job: dict[str, Any]) -> None:
    client = world.client
    for name, preview in previews(world, ada, **job):
        before = schedules.get(client, name)
        due_before = observe.schedule(client, name).starts_next
        save(ada, preview)
        promised = re.search(r'next run is (?:<span[^>]*>)?<time datetime="([^"]+)"', preview.html)
        record = defined(client, name).record
        assert record.times
        (cursor,) = readable(client.prefix(world.keys.cursor(name)).kvs[:1], Cursor)
        # This is the first run that a beat would plan.
        first = next(record.times.after(max(record.since, cursor.nominal)))
        said = {
            "changes": "Nothing changes:" not in preview.html,
            "starts at once": "starts at once" in preview.html,
            "next run": datetime.fromisoformat(promised[1]) if promised else due_before,
        }
        starts_next = observe.schedule(client, name).starts_next
        done = {
            "changes": schedules.get(client, name) != before,
            "starts at once": first <= datetime.now(UTC),
            "next run": starts_next and starts_next.replace(microsecond=0),
        }
        assert said == done, f"the preview differs from the outcome: {observe.audit(client).items[0].what}"


@pytest.mark.parametrize("is_edited_later", [False, True])
def test_editing_any_field_and_reverting_restores_the_job(
    world: World, ada: Person, is_edited_later: bool
) -> None:
    client = world.client
    for name, preview in previews(world, ada, hour=12, dst="skip"):
        expected = schedules.get(client, name)
        (link,) = (link for link in save(ada, preview).links if "back=" in link)
        edited = schedules.get(client, name)
        if is_edited_later:
            later = {"owner": "cy"} if edited.owner == expected.owner else {"description": "by cy"}
            schedules.change(client, name, replace(edited, **later), actor=ANN)
            expected = replace(expected, **later)
        save(ada, ada.open(link))
        assert schedules.get(client, name) == expected, "a revert has not restored the job"


# --- a secret stays with its item -----------------------------------------------------------------


def rearranged(value: Any, random: Random) -> Any:
    """Reorder each list, and perhaps delete or edit some of its items."""
    if isinstance(value, dict):
        return {name: rearranged(item, random) for name, item in value.items()}
    if not isinstance(value, list):
        return value
    kept = random.sample(value, random.randint(len(value) - 1, len(value)))
    return [item | {"port": random.randrange(99)} if random.random() < 0.2 else item for item in kept]


def test_a_secret_stays_with_its_item(world: World, ada: Person) -> None:
    places = [
        (address, form, name)
        for address, page in ada.crawl().items()
        for form in ada.forms(page)
        for name in {control.name for control in form.controls if control.kind == "textarea"}
        if MASK in form.fields.get(name, "")
    ]
    assert len(places) >= 2
    for address, seen, name in places:
        original = Snapshot.of(world)
        saved = 0
        for _ in range(12):
            page = ada.open(address)
            form = ada.same_form(page, seen)
            assert form
            text = json.dumps(rearranged(json.loads(form.fields[name]), world.random))
            complete(OpenForm(ada, page, form, {name: [text]}))
            stored = Snapshot.of(world).values
            for key in original.overwritten():
                saved += 1
                accounts = re.findall(rb'\{[^{}]*"user"[^{}]*\}', stored[key])
                for account in map(json.loads, accounts):
                    assert account["password"] == f"secret of {account['user']}", "a secret has moved"
                world.client.put(key, original.values[key])
        assert saved, f"{address} refuses every edit"


# --- every link leads to a page that shows what the link promised ---------------------------------


def broken_promise(href: str, text: str, target: Document, jobs: set[str]) -> str:
    heading = unescape(re.sub(r"<[^>]*>", "", "".join(re.findall(r"<h1.*?</h1>", target.html, re.DOTALL))))
    if target.status != 200:
        return f"answers {target.status}"
    if href.partition("#")[2] not in target.ids:
        return "has no such part"
    if text in jobs and text not in heading:
        return "is about another job"
    # The first form of each page signs out.
    if text.endswith("…") and not target.forms[1:] and 'method="get"' not in target.html:
        return "has no form"
    if re.match(r"See the|Older|(and )?[1-9]", text) and "No run matches" in target.html:
        return "lists no run"
    return ""


def test_every_link_leads_to_a_page_that_shows_what_it_promised(world: World, ada: Person) -> None:
    world.move_on()
    pages = ada.crawl()
    jobs = {schedule.job for schedule in observe.schedules(world.client).items}
    broken = {
        f"{address}: {text!r} leads to {href}, which {why}"
        for address, page in pages.items()
        for href, text in page.anchors
        if (target := pages.get(href.partition("#")[0])) and (why := broken_promise(href, text, target, jobs))
    }
    assert len(pages) > 50
    assert not broken
