"""An operator who sends forms and requests, opens every page and route, and compares what they say."""

import json
import re
from collections.abc import Iterator
from datetime import timedelta
from html import unescape
from typing import Any
from urllib.parse import urlsplit

from click.testing import CliRunner
from flask import Flask, request
from flask.testing import FlaskClient
from werkzeug.routing import Rule
from werkzeug.test import TestResponse
from werkzeug.wrappers import Response

from jobguard import observe
from jobguard.cli import main
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.problems import Trait, has_trait
from jobguard_webui.formats import state_name
from jobguard_webui.reading import expire_all
from tests.harness.sample_records import NOW
from tests.webui.conftest import OURS, TOKEN, Bearer
from tests.webui.random_operator.forms import Document
from tests.webui.random_operator.world import World

API = "/api/v1"
LINKS_FOLLOWED = 4
_LINK = re.compile(r'href="(/[^"#]*)')
_SAMPLE = re.compile(r'^(jobguard_schedule_\w+)\{schedule=(".*?")(?:,state="(.*)")?\} (.*)$', re.MULTILINE)


class Operator:
    def __init__(self, app: Flask, world: World) -> None:
        self.app, self.world = app, world
        self.succeeded: set[str] = set()  # endpoints
        app.after_request(self._note)
        self.api = Bearer(app, app.response_class)
        self.pages = FlaskClient(app, app.response_class)
        self.pages.post("/sign-in", data={"token": TOKEN}, headers=OURS)
        self._routes = app.url_map.bind("localhost")

    def _note(self, answer: Response) -> Response:
        if answer.status_code < 400 and request.endpoint:
            self.succeeded.add(request.endpoint)
        return answer

    def rules(self, *, changing: bool) -> list[Rule]:
        return [each for each in self.app.url_map.iter_rules() if ("GET" not in each.methods) == changing]

    # --- acting ---------------------------------------------------------------------------------

    def submit(self, page: str | Document, endpoint: str, **typed: str | list[str]) -> Document:
        """Fill in the page's form for `endpoint`, send it, and return the page that follows."""
        expire_all(self.app)
        if isinstance(page, str):
            page = self._document(self.pages.get(page))
        forms = [each for each in page.forms if self._endpoint(each.action) == endpoint]
        assert forms, f"{page.address} has no form for {endpoint}"
        form = self.world.random.choice(forms)
        assert typed.keys() <= form.named, f"the form for {endpoint} has only {form.named}"
        if "reason" in form.named:
            form.fields["reason"] = self.world.text()
        for name, value in typed.items():
            form.fields.setlist(name, [value] if isinstance(value, str) else value)
        self.last_form = form.fields
        return self._document(
            self.pages.post(form.action, data=form.fields, headers=OURS, follow_redirects=True)
        )

    def call(self, method: str, path: str, headers: dict[str, str] | None = None, **body: Any) -> None:
        body["reason"] = self.world.text()
        answer = self.api.open(f"{API}{path}", method=method, headers=headers, json=body)
        assert answer.status_code < 300, f"{method} {path} answers {answer.status_code}: {answer.text}"

    def expect_audit(self, action: str, about: str, *, saying: str = "") -> None:
        """Check that the audit log's latest entry about a job or lock is this action."""
        entry = self._json(f"{API}/audit", about=about, limit=1)["items"][0]
        assert entry["action"] == action
        assert saying in entry["what"], f"the audit log does not say what {action} did: {entry}"

    def _endpoint(self, action: str) -> str:
        return str(self._routes.match(urlsplit(action).path, "POST")[0])

    def _document(self, answer: TestResponse) -> Document:
        address, told = answer.request.full_path, re.findall(r'role="alert".*|class="wrong".*', answer.text)
        assert answer.status_code == 200, f"{address} answers {answer.status_code}: {told}"
        return Document(address, answer.text)

    # --- looking --------------------------------------------------------------------------------

    def addresses(self) -> dict[str, str]:
        """Return an address for each route that can be opened, with ids that exist."""
        world, choice = self.world, self.world.random.choice
        job, lock = world.any_job(), choice(observe.locks(world.client).items).id
        run = choice(observe.runs(world.client).items).id
        return dict(self.addresses_of(job, run, lock))

    def addresses_of(self, job: str, run: str, lock: str) -> Iterator[tuple[str, str]]:
        ids = {"schedules": observe.job_id(job), "runs": run, "locks": lock}
        window = {"start": (NOW - timedelta(days=9)).isoformat(), "end": NOW.isoformat()}
        queries: dict[str, dict[str, str]] = {
            "again.preview": self.world.random.choice(({"job": ids["schedules"]}, {"run": run})),
            "api.schedules.preview_backfill": window,
            "config.show": {"key": "batch"},
            "config_group.show": {"prefix": "db"},
            "search.show": {"q": self.world.random.choice(("o", job, "w1"))},
        }
        cause = next((each.cause for each in observe.overview(self.world.client).attention), "gone")
        for rule in self.rules(changing=False):
            known = {"id": ids.get(rule.rule.removeprefix(API).split("/")[1]), "key": "batch", "cause": cause}
            values = {name: (known | {"filename": "live.js"}).get(name) for name in rule.arguments}
            assert all(values.values()), f"teach the random operator how to open {rule}"
            yield rule.endpoint, self._routes.build(rule.endpoint, values | queries.get(rule.endpoint, {}))

    def open_all(self, addresses: dict[str, str]) -> dict[str, int]:
        """Open the addresses and some of their links. Return the status of each address."""
        expire_all(self.app)
        statuses, links = {}, set()
        for endpoint, address in addresses.items():
            with self._get(address) as answer:
                statuses[endpoint] = answer.status_code
                links.update(_LINK.findall(answer.text) if answer.mimetype == "text/html" else ())
        for link in self.world.random.sample(sorted(links), min(LINKS_FOLLOWED, len(links))):
            self._get(unescape(link)).close()
        return statuses

    def _get(self, address: str, **query: object) -> TestResponse:
        headers = {"Authorization": f"Bearer {TOKEN}"}
        answer = self.pages.get(address, headers=headers, query_string=query or None)
        assert answer.status_code < 500, f"GET {address} answers {answer.status_code}"
        return answer

    def _json(self, address: str, **query: object) -> Any:
        answer = self._get(address, **query)
        assert answer.status_code == 200, f"GET {address} answers {answer.status_code}: {answer.text}"
        return answer.json

    def _command(self, *arguments: str) -> tuple[int, Any]:
        client = self.world.client
        store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
        runner = CliRunner(env=store | {"JOBGUARD_TIMEOUT": "30"})
        result = runner.invoke(main, [*arguments, "-o", "json"], catch_exceptions=False)
        return result.exit_code, json.loads(result.stdout)

    def _states(self) -> list[tuple[str, str]]:
        return [(each.job, each.state) for each in job_health(self.world.client).items]

    def compare(self) -> None:
        """Check that pages, REST, commands and metrics agree with each other, and with what was done."""
        before = self._states()
        expire_all(self.app)
        try:
            self._compare()
        except AssertionError:
            if self._states() == before:
                raise
            self.compare()  # a run has become late or begun to hang meanwhile, which happens to it only once

    def _compare(self) -> None:
        world, status = self.world, self._json(f"{API}/status")
        exit_code, told = self._command("status")
        assert (told["summary"], exit_code) == (status["summary"], int(status["state"] != "well"))
        causes = [(each["state"], each["jobs"]) for each in status["attention"]]
        assert [(each["state"], each["jobs"]) for each in told["attention"]] == causes
        first = unescape(self._get("/").text)
        assert f">{status['summary']}</h1>" in first
        said = [each["acknowledged"] for each in status["attention"]]
        assert [each["acknowledged"] for each in told["attention"]] == said
        assert first.count(" on it since ") == sum(map(bool, said[:20]))
        assert first.count("<article") == min(len(causes), 20)
        assert f"<strong>{status['running']}</strong> running" in first
        assert status["running"] == len(self._json(f"{API}/runs", verdict="running")["items"])

        samples = [
            (name, json.loads(job), *rest) for name, job, *rest in _SAMPLE.findall(self._get("/metrics").text)
        ]
        problems = {job: state for name, job, state, _ in samples if name.endswith("trouble")}
        assert problems.keys() == {
            job for state, jobs in causes if not has_trait(state, Trait.ABSENT) for job in jobs
        }
        rows = re.findall(r'">([^<]+)</a></th>\s*<td class="lead">(.*)', self._get("/schedules/").text)
        badges = {unescape(job): re.findall(r"</svg>([^<]+)", cell) for job, cell in rows}
        assert badges.keys() == world.jobs or len(badges) == 50 < len(world.jobs)
        with_setbacks = {health.job for health in job_health(world.client).items if health.setbacks}
        for job, words in badges.items():
            assert "undone work" not in words or job in with_setbacks, job
            assert ("paused" in words) == (job in world.paused), job
            said = set(words) - {"paused", "silenced", "healthy", "new", "undone work"}
            assert said == ({state_name(problems[job])} if job in problems else set()), job

        wanted = {job: job in world.paused for job in world.jobs}
        assert {job: value == "1.0" for name, job, _, value in samples if name.endswith("paused")} == wanted
        for listed in (self._json(f"{API}/schedules", limit=500), self._command("schedules", "list")[1]):
            assert {each["job"]: each["paused"] for each in listed["items"]} == wanted
        assert {each["key"]: each["value"] for each in self._json(f"{API}/config")["items"]} == world.values
