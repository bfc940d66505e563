"""`config set` refuses a value, or warns, if it is unlikely to be what the operator wants."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from unittest.mock import Mock

import pytest
from click.testing import Result

from jobguard import Client, Unavailable, observe
from tests.harness.stores import eventually

Run = Callable[..., Result]


@dataclass(frozen=True)
class App:
    version: str = "1"


@pytest.fixture
def refusal_wait(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replaces the second for which `config set` waits for the reports of programs."""
    monkeypatch.setattr(import_module("jobguard.cli.config"), "sleep", wait := Mock())
    return wait


@pytest.fixture
def terminal(refusal_wait: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_module("jobguard.cli.config"), "_stderr_is_terminal", lambda: True)


def test_a_script_does_not_wait(run: Run, refusal_wait: Mock) -> None:
    assert run("config", "set", "a", "1").exit_code == 0
    refusal_wait.assert_not_called()


@pytest.mark.usefixtures("terminal")
def test_it_warns_while_a_running_program_refuses_the_value(
    client: Client, run: Run, refusal_wait: Mock
) -> None:
    def is_refused() -> bool:
        return bool(observe.config_value(client, "app/version").refused_by)

    assert client.config("app", App).value == App()
    refusal_wait.side_effect = lambda _: eventually(is_refused)
    wrong = run("config", "set", "app/version", "2.10")
    assert (wrong.exit_code, wrong.stdout) == (0, "app/version = 2.1\n")
    assert "do not fit its type App: Expected `str`, got `float`" in wrong.stderr
    refusal_wait.side_effect = lambda _: eventually(lambda: not is_refused())
    assert run("config", "set", "app/version", '"2.10"').stderr == ""


@pytest.mark.usefixtures("terminal")
def test_an_outage_after_the_change_is_no_failure(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Mock(side_effect=Unavailable("no node answers"))
    monkeypatch.setattr(import_module("jobguard.cli.config"), "keys_status", outage)
    answer = run("config", "set", "a", "1")
    assert answer.exit_code == 0
    assert "a was set, but it is unknown" in answer.stderr


def test_it_refuses_broken_json_but_not_ordinary_text(client: Client, run: Run) -> None:
    broken = ['{"a": 1,}', "[1, 2,]", "{'a': 1}", "{a: 1}", "5 // five", "true,", "```json\n1\n```", '"open']
    texts = ["[shop] Your order", "[::1]:80", "{name} has paid", '"Ann" <ann@example.org>', "10.0.0.1"]
    for value in (*broken, "False", "True", " None"):
        refused = run("config", "set", "a", value)
        assert (refused.exit_code, "double quotes" in refused.stderr) == (2, True), value
        assert not observe.config(client).items
        assert run("config", "set", "a", json.dumps(value)).exit_code == 0
        assert observe.config_value(client, "a").value == value
        run("config", "delete", "a")
    for value in (*texts, "db2"):
        assert run("config", "set", "a", value).stderr == ""
        assert observe.config_value(client, "a").value == value


def test_a_negative_number_is_a_value_but_a_misspelt_option_is_not(run: Run) -> None:
    assert run("config", "set", "a", "-1").stdout == "a = -1\n"
    assert run("config", "set", "a", "-12.5", "--reason", "-1").stdout == "a = -12.5\n"
    assert run("config", "set", "a", "--", "-x").stdout == 'a = "-x"\n'
    for wrong in (["a", "--resaon"], ["a", "-1", "--resaon", "x"], ["--resaon", "-1"]):
        assert run("config", "set", *wrong).exit_code == 2


def test_a_repeated_rollback_does_not_bring_the_bad_value_back(client: Client, run: Run) -> None:
    run("config", "set", "db/host", "good")
    run("config", "set", "db/host", "bad")
    bad = observe.config_value(client, "db/host").revision
    run("config", "rollback", "db")
    undone = observe.config_value(client, "db/host")
    again = run("config", "rollback", "db")
    assert (again.exit_code, again.stdout) == (0, "")
    assert f"at revision {undone.revision}, to the values of revision {bad - 1}" in again.stderr
    assert observe.config_value(client, "db/host") == undone
    run("config", "rollback", "db", again.stderr.partition("name the revision ")[2].partition(".")[0])
    assert observe.config_value(client, "db/host").value == "bad"


def test_get_shows_a_group_of_keys(run: Run) -> None:
    for key in ("db/host", "db/replica/host", "dbx"):
        run("config", "set", key, "1")
    for group in ("db", "db/"):
        rows = run("config", "get", group).stdout.splitlines()
        assert [row.split()[0] for row in rows] == ["KEY", "db/host", "db/replica/host"]
    assert run("config", "get", "d").exit_code == run("config", "get", "").exit_code == 3
