"""If the store does not take a form, its page says whether anything was done, and keeps what was typed."""

import html
import re
from collections.abc import Iterator
from pathlib import Path
from threading import get_ident
from typing import Any

import pytest
from click.testing import CliRunner
from flask.testing import FlaskClient

from jobguard import Client, cli, observe, schedules
from jobguard.etcd.endpoints import Node
from jobguard.operate import controls
from jobguard_webui import create_app
from tests.harness.proxy import proxied
from tests.harness.sample_records import ANN, NOT_SOON
from tests.harness.stores import Cluster, Kind, eventually, running
from tests.webui.conftest import OURS, TOKEN
from tests.webui.stored_jobs import path_of

pytestmark = pytest.mark.slow

PATIENT_S, HASTY_S = 30.0, 0.5


@pytest.fixture(scope="module")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Cluster]:
    with running("jobguard", tmp_path) as cluster:
        yield cluster


@pytest.fixture
def client(store: Cluster) -> Iterator[Client]:
    with Client(store.endpoints, timeout=PATIENT_S) as client:
        for job in ("digest", "report"):
            schedules.add(client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
        yield client


def stop(store: Cluster, client: Client) -> None:
    """Kill the store. The client gives up early only now, because a working store may be slow, too."""
    store.nodes[0].kill()
    client.timeout = HASTY_S


def restart(store: Cluster, client: Client, pages: FlaskClient) -> None:
    store.nodes[0].start()
    store.wait_healthy()
    client.timeout = PATIENT_S
    eventually(lambda: pages.get("/readyz").status_code == 200)


def fields(page: str) -> dict[str, list[str]]:
    """Return what the form of a page would send."""
    found: dict[str, list[str]] = {}
    for name, value in re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page):
        found.setdefault(name, []).append(html.unescape(value))
    return found


def test_a_form_is_kept_until_the_store_works_again(
    store: Cluster, client: Client, pages: FlaskClient
) -> None:
    start = f"{path_of('digest')}/trigger"
    (key,) = re.findall(r'name="form" value="(\w+)"', pages.get(path_of("digest")).text)
    stop(store, client)
    answer = pages.post(start, data={"form": key, "reason": 'the "mail" moves'}, headers=OURS)
    assert answer.status_code == 503
    assert "<h1>Nothing was changed</h1>" in answer.text
    kept = fields(answer.text)
    assert kept["reason"] == ['the "mail" moves']
    restart(store, client, pages)
    assert pages.post(start, data=kept, headers=OURS).status_code == 303
    assert [run.trigger for run in observe.runs(client).items] == ["manual"]


def stops_after(store: Cluster, client: Client, change: Any) -> Any:
    """Return `change`, after which the store dies."""

    def changed(*args: Any, **how: Any) -> Any:
        answer = change(*args, **how)
        stop(store, client)
        return answer

    return changed


def test_no_error_denies_a_change_that_was_made(
    store: Cluster, client: Client, pages: FlaskClient, api: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store takes the first pause, and then it dies."""
    monkeypatch.setattr(controls, "pause", stops_after(store, client, controls.pause))
    answer = api.post(f"/api/v1{path_of('digest')}/pause", json={"reason": "mail moves"})
    assert (answer.status_code, answer.json["type"]) == (504, "urn:jobguard:problem:unknown-outcome")
    assert answer.json["detail"].startswith("one change was made, and then the store did not answer")
    restart(store, client, pages)
    jobs = [observe.job_id(job) for job in ("digest", "report")]
    form = {"job": jobs, "reason": "mail moves", "end": "resumed"}
    page = pages.post("/maintenance/pause", data=form, headers=OURS)
    assert page.status_code == 504
    assert "Nothing was changed" not in page.text
    assert "One change was made, and then the store did not answer" in page.text
    assert fields(page.text)["job"] == jobs


@pytest.mark.parametrize("how", ["refusing", "silent"])
def test_after_one_failure_no_request_waits_for_the_store_until_it_is_back(
    store: Cluster, client: Client, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A site's only web worker would otherwise keep the site's own visitors waiting."""
    askers, exchange = set[int](), Node._send
    monkeypatch.setattr(Node, "_send", lambda *given: askers.add(get_ident()) or exchange(*given))
    monkeypatch.setattr("jobguard_webui.auth.NEW_S", 0.0)
    monkeypatch.setattr("jobguard_webui.outages._GRACE_S", 3600.0)
    with proxied(store.endpoints[0]) as proxy:
        url = proxy.url if how == "silent" else store.endpoints[0]
        tab = create_app(client.at([url], timeout=HASTY_S), token=TOKEN).test_client()
        eventually(lambda: tab.post("/sign-in", data={"token": TOKEN}, headers=OURS).status_code == 303)
        proxy.freeze() if how == "silent" else store.nodes[0].kill()
        assert tab.get("/runs/").status_code == 503
        assert get_ident() in askers
        askers.clear()
        for path in ("/", "/runs/", "/cluster/", "/cluster/doctor", "/readyz"):
            assert tab.get(path).status_code == 503
        assert "Nothing was changed" in tab.post(f"{path_of('digest')}/trigger", headers=OURS).text
        for token in (TOKEN, "made-up"):
            assert tab.get("/metrics", headers={"Authorization": f"Bearer {token}"}).status_code in (401, 503)
        assert tab.get("/livez").status_code == 200
        assert (
            tab.get("/api/v1/openapi.json", headers={"Authorization": f"Bearer {TOKEN}"}).status_code == 200
        )
        assert get_ident() not in askers
        proxy.thaw() if how == "silent" else store.nodes[0].start()
        eventually(lambda: tab.get("/runs/").status_code == 200)
    assert observe.runs(client).items == []


def test_a_command_says_that_nothing_was_changed(store: Cluster, client: Client) -> None:
    store.nodes[0].kill()
    asked = ["schedules", "pause", "digest", "--reason", "x", "--endpoints", store.endpoints[0]]
    answer = CliRunner(env={"JOBGUARD_TIMEOUT": "0.5"}).invoke(cli.main, asked)
    assert answer.exit_code == 6
    assert "Nothing was changed." in answer.stderr
