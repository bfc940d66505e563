"""A failure is one sentence on stderr and an exit code. A command loads only what it needs."""

import json
import re
import socket
import subprocess
import sys
from importlib.metadata import EntryPoint
from typing import NoReturn

import pytest
from click.testing import CliRunner

from jobguard import cli
from jobguard.system.extras import OWN_VENV, install_command
from tests.harness.ports import free_ports


def nowhere() -> dict[str, str]:
    return {"JOBGUARD_ENDPOINTS": f"http://127.0.0.1:{free_ports(1)[0]}", "JOBGUARD_TIMEOUT": "0.2"}


@pytest.mark.parametrize("command", ["locks list", "runs list", "leaders", "config get", "cluster status"])
def test_a_store_that_does_not_answer_is_exit_code_6(command: str) -> None:
    answer = CliRunner(env=nowhere()).invoke(cli.main, command.split())
    assert (answer.exit_code, answer.stdout) == (6, "")
    assert answer.stderr.startswith("Error: ")
    assert answer.stderr.count("\n") == 1


def test_a_failure_for_a_program_is_a_problem() -> None:
    answer = CliRunner(env=nowhere()).invoke(cli.main, ["leaders", "-o", "json"])
    assert json.loads(answer.stderr)["type"] == "urn:jobguard:problem:unavailable"


@pytest.mark.parametrize(
    ("arguments", "environment", "told"),
    [
        (["leaders", "--endpoints", "ftp://store"], {}, "ftp://store"),
        (["leaders"], {"JOBGUARD_TIMEOUT": "soon"}, "JOBGUARD_TIMEOUT"),
        (["nothing"], {}, "No such command"),
        (["lock", "list"], {}, "Did you mean 'locks'?"),
        (["runs", "list", "--verdict", "fine"], {}, "--verdict"),
    ],
)
def test_a_mistake_of_the_caller_is_exit_code_2(
    arguments: list[str], environment: dict[str, str], told: str
) -> None:
    answer = CliRunner(env=environment).invoke(cli.main, arguments)
    assert answer.exit_code == 2
    assert told in answer.stderr


def test_a_wrong_address_gives_a_plain_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    where = nowhere()
    answer, url = CliRunner(env=where).invoke(cli.main, ["leaders"]), where["JOBGUARD_ENDPOINTS"]
    assert answer.stderr == (
        f"Error: The store does not answer: {url}: Connection refused. Check that a majority of its nodes "
        "is running, and that the config folder or JOBGUARD_ENDPOINTS names them.\n"
    )

    def unknown(*_: object, **__: object) -> NoReturn:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    elsewhere = CliRunner(env=nowhere()).invoke(
        cli.main, ["leaders", "--endpoints", "http://nosuch.invalid:1"]
    )
    assert "http://nosuch.invalid:1: Name or service not known. " in elsewhere.stderr


def test_a_question_gets_no_full_stop() -> None:
    answer = CliRunner(env={"JOBGUARD_ENDPONTS": "x"}).invoke(cli.main, ["leaders"])
    assert answer.stderr.endswith("did you mean JOBGUARD_ENDPOINTS?\n")


@pytest.mark.parametrize("command", ["leaders", "doctor", "health", "locks release", "schedules backfill"])
def test_a_commands_own_options_come_before_those_for_the_connection(command: str) -> None:
    shown = CliRunner().invoke(cli.main, [*command.split(), "--help"]).stdout.partition("Example")[0]
    options = re.findall(r"^  (?:-\w, )?(--[\w-]+)", shown, re.MULTILINE)
    names = ("config-dir", "endpoints", "namespace", "cacert", "cert", "key", "username", "password-file")
    connection = [f"--{name}" for name in names]
    own = options[: options.index("--output")]
    assert not {*own} & {*connection}
    assert options[len(own) :] == ["--output", *connection, "--help"]


@pytest.mark.parametrize(("name", "extra"), [("store", "store"), ("demo", "demo"), ("web", "ui")])
def test_a_missing_extra_is_named(name: str, extra: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(_: EntryPoint) -> None:
        raise ModuleNotFoundError("No module named 'sqlalchemy'", name="sqlalchemy")

    monkeypatch.setattr(EntryPoint, "load", missing)
    answer = CliRunner().invoke(cli.main, [name])
    assert (answer.exit_code, answer.stderr) == (
        1,
        f"Error: jobguard {name} needs: {install_command(extra)}\n{OWN_VENV}\n",
    )


@pytest.mark.slow
def test_help_lists_commands_whose_extra_is_missing() -> None:
    heavy = {"celery", "flask", "sqlalchemy", "uvicorn", "urllib3"}
    code = (
        "import sys\nfrom click.testing import CliRunner\nfrom jobguard.cli import main\n"
        f"out = CliRunner().invoke(main, ['--help']).stdout\nprint(out, *({heavy!r} & set(sys.modules)))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=True
    )
    assert "Run a node of the store." in ran.stdout
    assert ran.stdout.splitlines()[-1].strip() == ""


@pytest.mark.slow
def test_reading_locks_loads_neither_celery_nor_a_server() -> None:
    heavy = {"celery", "flask", "sqlalchemy", "uvicorn"}
    code = f"import sys, jobguard.cli.locks, jobguard.cli.runs; print(*({heavy!r} & set(sys.modules)))"
    ran = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=True
    )
    assert ran.stdout.strip() == ""
