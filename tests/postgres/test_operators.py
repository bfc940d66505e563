"""Commands and pages describe a database, and never show its password."""

import json
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from jobguard import Client
from jobguard.cli import main
from jobguard.errors import NO_NODES
from jobguard.history.budget import Budget
from jobguard.observe import problems
from jobguard.system.beat_pulse import Beat
from jobguard.system.clock import boottime
from jobguard_webui import create_app
from tests.harness.certificates import Tls
from tests.harness.patience import in_time
from tests.harness.ports import free_ports
from tests.harness.postgres import PASSWORD, Postgres
from tests.harness.stores import Kind, eventually, running
from tests.history.past_runs import ended, left, planned
from tests.postgres.commands import OF_NODES, run
from tests.webui.conftest import OURS, TOKEN

PAGES = ("/", "/cluster/", "/cluster/doctor", "/api/v1/status", "/api/v1/doctor", "/metrics", "/readyz")


@pytest.fixture(scope="module")
def url(server: Postgres) -> str:
    return server.url_of(server.new_database(owner="guarded"), f"guarded:{PASSWORD}")


@pytest.fixture
def closed_url() -> str:
    return f"postgres://guarded:{PASSWORD}@127.0.0.1:{free_ports(1)[0]}/shop"


@pytest.fixture(autouse=True)
def no_log_has_the_password(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    caplog.set_level(logging.DEBUG)
    yield
    assert all(PASSWORD not in caplog.handler.format(each) for each in caplog.get_records("call"))


def pages(client: Client) -> dict[str, tuple[int, str]]:
    browser = create_app(client, token=TOKEN).test_client()
    browser.post("/sign-in", data={"token": TOKEN, "name": "ada"}, headers=OURS)
    answers = {path: browser.get(path, headers={"Authorization": f"Bearer {TOKEN}"}) for path in PAGES}
    assert all(PASSWORD not in each.text for each in answers.values())
    return {path: (each.status_code, each.text) for path, each in answers.items()}


@pytest.mark.slow
def test_the_commands_describe_a_database(url: str) -> None:
    said = {line: run(url, line).output for line in ("status", "cluster status", "doctor")}
    assert re.fullmatch(
        r"well: The store is a database of PostgreSQL [\d.]+ If it fails, .*\n", said["cluster status"]
    )
    assert re.search(r"pass +database +The store is a database", said["doctor"])
    assert not OF_NODES.search(" ".join(said.values()))


@pytest.mark.parametrize(
    "line",
    [
        *("member list", "member add s2 --peer-urls http://s2:2380", "member remove s1", "make-room"),
        *("transfer-leadership s1", "user list", "user add app --new-password-file new", "auth enable"),
    ],
)
def test_a_command_for_nodes_says_so(
    url: str, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run(url, f"cluster {line}")
    assert (result.exit_code, result.output) == (2, f"Error: {NO_NODES}.\n")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_commands_say_that_the_database_is_down(closed_url: str) -> None:
    for line, code in (("status", 6), ("cluster status", 6), ("doctor", 1)):
        result = run(closed_url, line, timeout="0.3")
        assert result.exit_code == code
        assert "the database" in result.output
        assert not OF_NODES.search(result.output)


def test_the_probe_of_a_beat_says_that_the_database_is_down(
    closed_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    beat = Beat(pid=1, namespace="default", at=boottime(), role="leader", state="leader")
    monkeypatch.setattr("jobguard.system.beat_pulse.beats", lambda namespace: [beat])
    monkeypatch.setattr("jobguard.system.beat_pulse.STALLED_S", 3600)
    monkeypatch.setattr("jobguard.cli.health.STORE_TIMEOUT_S", 0.1)
    result = run(closed_url, "health")
    assert (result.exit_code, result.output.partition(",")[0]) == (6, "no store")
    assert not OF_NODES.search(result.output)


@pytest.mark.slow
def test_a_watch_that_loses_the_database_logs_nothing_of_nodes(
    own_server: Postgres, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(own_server.url, timeout=60) as client, client.watch("k") as watch:
        client.put("k", "v")
        in_time(watch.poll(60))
        own_server.kill()
        eventually(lambda: not watch.poll(0.1) and "watch: " in caplog.text, 60, "a line about the watch")
    assert not OF_NODES.search(caplog.text)


def test_the_advice_for_a_database_that_was_emptied_names_no_nodes() -> None:
    assert not OF_NODES.search(f"{problems.Kind.EMPTIED.row.text} {problems.Kind.EMPTIED.row.fix}")


def test_the_json_of_the_cluster_names_the_release_and_no_members(url: str) -> None:
    seen = json.loads(run(url, "cluster status -o json").stdout)
    assert (seen["health"], seen["members"], seen["leader"]) == ("well", [], None)
    assert seen["postgresql"] in seen["summary"]


@pytest.mark.slow
def test_the_pages_describe_a_database(client: Client) -> None:
    for path, (status, text) in pages(client).items():
        assert status == 200, path
        assert not OF_NODES.search(text), path
        assert not re.search(r">[^<]*\b[Cc]luster\b", text), path


def test_the_pages_say_that_the_database_is_down(closed_url: str) -> None:
    answers = pages(Client(closed_url, timeout=0.1))
    assert (answers["/"][0], answers["/readyz"][0]) == (503, 503)
    assert "Check that the database is running" in answers["/"][1]
    for path, (_, text) in answers.items():
        assert (OF_NODES.findall(text), "leader" in text) == ([], False), path


@pytest.mark.parametrize("kind", [pytest.param("jobguard", marks=pytest.mark.release), "etcd-now"])
def test_keys_move_to_a_store_that_needs_certificates_and_back(
    server: Postgres, url: str, kind: Kind, tmp_path: Path
) -> None:
    def copy(direction: str, database: str) -> None:
        line = f"store import {direction} {database} --prefix /{kind}/ --yes"
        result = CliRunner(env=environment).invoke(main, line, catch_exceptions=False)
        assert (result.exit_code, PASSWORD in result.output) == (0, False), result.output

    tls, empty = Tls.make(tmp_path / "certificates"), server.url_of(server.new_database())
    with running(kind, tmp_path, tls=tls) as nodes, Client(url, timeout=60) as before:
        settings = {**tls.settings, "endpoints": nodes.endpoints[0], "timeout": 60}
        settings |= {"username": "root", "password": "of the nodes"}  # the database must not get these
        environment = {f"JOBGUARD_{name.upper()}": str(value) for name, value in settings.items()}
        before.put(f"/{kind}/k", b"\xff")
        copy("--from", url)
        copy("--to", empty)
    with Client(empty, timeout=60) as after:
        assert [kv.value for kv in after.prefix(f"/{kind}/").kvs] == [b"\xff"]


def test_the_history_keeps_its_budget_and_the_warning_names_no_flag_of_a_node(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("jobguard.history.budget.DEFAULT_QUOTA", 100_000)
    planned(client, "digest")
    ended(client, "digest", range(100))
    Budget().keep(client)
    assert 0 < len(left(client, "digest")) < 100
    assert "in a database each has this budget" in caplog.text
    assert "--quota" not in caplog.text
