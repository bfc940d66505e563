"""An action has the same effect and the same warnings in the command, on the page and over REST."""

import html
import json
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from click.testing import CliRunner
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.operate.holds import KeptHold
from jobguard.runs.after import awaiting
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.run import Open
from tests.harness.sample_records import ANN, NOW, put
from tests.webui.conftest import OURS
from tests.webui.random_operator.forms import Document

START, END = "2025-12-01T00:00", "2025-12-04T00:00"


@dataclass(frozen=True, slots=True)
class Case:
    """`path` is that of the form and of the REST call, unless `route` is given."""

    command: str
    path: str
    warning: str
    options: tuple[str, ...] = ()
    page: str = ""
    typed: dict[str, str] = field(default_factory=dict)
    route: str = ""
    body: dict[str, Any] = field(default_factory=dict)


CASES = (
    Case("pause", "/pause", "3 runs are still waiting or running.", typed={"end": "resumed"}),
    Case("trigger", "/trigger", ""),
    Case("cancel-backfill", "/backfill/cancel", "", route="/backfills/cancel"),
    Case(
        "backfill",
        "/backfill",
        "3 of 3 periods have been backfilled before.",
        options=("--from", f"{START}Z", "--to", f"{END}Z", "--confirm", "3"),
        page=f"/backfill?start={START}&end={END}&zone=UTC",
        route="/backfills",
        body={"start": f"{START}:00Z", "end": f"{END}:00Z", "count": 3},
    ),
)


def effect(client: Client, job: str) -> tuple[object, ...]:
    entry = observe.audit(client).items[0]
    keys = Keys(client.namespace)
    counts = (len(client.prefix(keys.prefix(part, job)).kvs) for part in ("open", "done"))
    return entry.action, entry.reason, job in entry.target, observe.schedule(client, job).paused, *counts


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.command)
def test_all_three_agree(client: Client, pages: FlaskClient, api: FlaskClient, case: Case) -> None:
    def by_command(job: str) -> str:
        store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
        arguments = ["schedules", case.command, job, *case.options, "--reason", "repair"]
        result = CliRunner(env=store | {"JOBGUARD_TIMEOUT": "30"}).invoke(main, arguments)
        assert result.exit_code == 0, result.output
        return result.stderr

    def by_page(job: str) -> str:
        base = f"/schedules/{observe.job_id(job)}"
        shown = Document(base, pages.get(base + case.page).text)
        (form,) = (form for form in shown.forms if form.action == base + case.path)
        typed = form.fields.to_dict() | case.typed | {"reason": "repair"}
        return html.unescape(pages.post(form.action, data=typed, headers=OURS, follow_redirects=True).text)

    def by_rest(job: str) -> str:
        path = f"/api/v1/schedules/{observe.job_id(job)}{case.route or case.path}"
        answer = api.post(path, json=case.body | {"reason": "repair"})
        assert answer.status_code < 300, answer.text
        return json.dumps(answer.json)

    effects = set()
    for send in (by_command, by_page, by_rest):
        job = send.__name__
        schedules.add(client, job, schedules.Definition(task="t", cron="0 2 * * *"), actor=ANN)
        window = (datetime.fromisoformat(time).replace(tzinfo=UTC) for time in (START, END))
        schedules.backfill(client, job, *window, count=3, actor=ANN)
        before = effect(client, job)
        said = send(job)
        assert case.warning in said
        assert effect(client, job) != before
        effects.add(effect(client, job))
    assert len(effects) == 1


def test_all_three_warn_that_a_hold_delays_a_run_that_may_proceed(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    def follower(job: str) -> str:
        run = awaiting(Open(n=1, r=0, job=job, nominal=NOW, task="t"), {"billing": NOW}, NOW)
        put(client, Keys(client.namespace).open(run.occurrence), run)
        return observe.run_id(run.occurrence)

    KeptHold(client, ANN, lasts=timedelta(hours=1), ttl_s=3600)
    store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    reason = {"reason": "repair"}
    follower("by_command")
    arguments = ["runs", "proceed", "by_command", stamp(NOW), "--reason", "repair"]
    answers = (
        CliRunner(env=store | {"JOBGUARD_TIMEOUT": "30"}).invoke(main, arguments).output,
        pages.post(
            f"/runs/{follower('by_page')}/proceed", data=reason, headers=OURS, follow_redirects=True
        ).text,
        api.post(f"/api/v1/runs/{follower('by_rest')}/proceed", json=reason).text,
    )
    for answer in answers:
        assert "holds all jobs, so the run waits until that has ended." in answer
