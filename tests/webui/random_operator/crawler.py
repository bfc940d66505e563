"""A person at a browser, who finds pages by their links, and fills in forms without knowing them."""

import re
from collections.abc import Iterator, Mapping
from random import Random
from urllib.parse import urlsplit

from flask import Flask
from flask.testing import FlaskClient
from werkzeug.datastructures import MultiDict
from werkzeug.test import TestResponse

from jobguard_webui.reading import expire_all
from tests.harness.sample_records import NOT_SOON
from tests.webui.conftest import OURS, TOKEN
from tests.webui.random_operator.forms import Control, Document, Form

Typed = Mapping[str, list[str]]

OWN_BROWSER = frozenset({"session.close", "session.open_session", "time_zone.choose"})
"""These forms change nothing that a second operator could have changed."""

# No rule could guess what the form of a new job needs.
_NEEDED = {"task": "t", "time": "02:30", "cron": NOT_SOON}
_TYPOS = {"datetime-local": "2001-01-01T00:00", "time": "25:00"}


class Person:
    def __init__(self, app: Flask, name: str, random: Random, token: str = TOKEN) -> None:
        self.expects_outage = False
        self.app = app
        self.name = name
        self.random = random
        self._browser = FlaskClient(app, app.response_class)
        self._browser.post("/sign-in", data={"token": token, "name": name}, headers=OURS)
        self._routes = app.url_map.bind("localhost")

    def open(self, address: str) -> Document:
        expire_all(self.app)
        return self._read(self._browser.get(address.partition("#")[0], follow_redirects=True))

    def send(self, form: Form, typed: Typed) -> Document:
        fields = MultiDict(form.fields)
        for name, values in typed.items():
            fields.setlist(name, values)
        return self._read(self._browser.post(form.action, data=fields, headers=OURS, follow_redirects=True))

    def endpoint(self, form: Form) -> str:
        return str(self._routes.match(urlsplit(form.action).path, "POST")[0])

    def forms(self, page: Document) -> list[Form]:
        return [form for form in page.forms if self.endpoint(form) not in OWN_BROWSER]

    def same_form(self, page: Document, form: Form) -> Form | None:
        path = urlsplit(form.action).path
        return next((other for other in page.forms if urlsplit(other.action).path == path), None)

    def crawl(self) -> dict[str, Document]:
        """Return each page that links lead to, by the address in its link."""
        pages: dict[str, Document] = {}
        waiting = ["/"]
        while waiting:
            if (address := waiting.pop()) not in pages:
                page = pages[address] = self._read(self._browser.get(address, follow_redirects=True))
                # The page Time zone links to itself with an ever longer way back.
                waiting += [link for link in page.links if "next=" not in link]
        return pages

    def fill(self, form: Form) -> Typed:
        """Return something valid to type into a form, and the button to press."""
        typed = {control.name: list(self._valid(form, control)) for control in form.controls}
        return {name: values for name, values in typed.items() if values}

    def _valid(self, form: Form, control: Control) -> Iterator[str]:
        name = control.name
        text = form.fields.get(name, "")
        alike = [other.value for other in form.controls if other.name == name]
        own = f"{self.name} {self.random.randrange(10**9)}"
        if control.kind == "button":
            # The first button is the one that Enter presses.
            yield alike[0]
        elif control.kind == "checkbox" and not text:
            # Two people must tick the same box, or their forms would be about different things.
            yield alike[0]
        elif control.kind == "radio" and not text:
            yield self.random.choice(alike)
        elif asked := re.fullmatch(r"Type the name to confirm: (.*)", control.label, re.DOTALL):
            yield asked[1]
        elif name in ("reason", "description") or (name == "job" and control.kind == "text"):
            yield own
        elif "required" in control.attributes and control.kind in ("text", "textarea"):
            yield f'{{"set by": "{own}"}}'
        elif name in _NEEDED and not text:
            yield _NEEDED[name]

    def mistype(self, form: Form, typed: Typed) -> Typed | None:
        """Return the same input with a mistake in one field; None if no field can be wrong."""
        typos = {}
        for control in form.controls:
            text = typed.get(control.name, [form.fields.get(control.name, "")])[0]
            if control.kind in _TYPOS:
                typos[control.name] = _TYPOS[control.kind]
            elif control.kind == "textarea" or "confirm" in control.label:
                typos[control.name] = text[:-1] or "{"
        if not typos:
            return None
        name = self.random.choice(sorted(typos))
        return {**typed, name: [typos[name]]}

    def _read(self, answer: TestResponse) -> Document:
        is_fine = answer.status_code < 500 or (self.expects_outage and answer.status_code == 503)
        assert is_fine, f"{answer.request.full_path} answers {answer.status_code}"
        return Document(answer.request.full_path, answer.text, answer.status_code)
