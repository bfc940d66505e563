"""A command loads few modules, and answers as it does with all of them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jobguard import Client, schedules
from jobguard.cli.quick_start import BRIEF
from jobguard.operate.config import put_config
from jobguard.runs.records.run import Verdict
from tests.cli.conftest import Run
from tests.harness import sample_records
from tests.harness.stores import Kind

pytestmark = pytest.mark.slow

# The last line of stderr has the modules at the exit, and when the first other program was started.
PROGRAM = """
import atexit, json, sys
loaded = {}
sys.addaudithook(lambda event, _: event == "os.posix_spawn" and loaded.setdefault("spawn", [*sys.modules]))
atexit.register(lambda: print(json.dumps(loaded | {"exit": [*sys.modules]}), file=sys.stderr))
from jobguard.cli import main
main()
"""
ARGUMENTS = {
    "config get": ["mail"],
    "config history": ["mail"],
    "jobs": ["digest"],
    "locks": ["list"],
    "pause": ["digets", "--reason", "a typo"],
    "resume": ["digets"],
    "runs show": ["digest"],
}


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture
def client(client: Client) -> Client:
    actor = schedules.Actor(by="ann", via="", reason="")
    schedules.add(client, "digest", schedules.Definition(task="tasks.digest", cron="0 0 1 1 *"), actor=actor)
    put_config(client, "mail", {"host": "mx", "password": "secret"}, actor=actor)
    sample_records.ended(client, sample_records.done("digest", 60, Verdict.FAILED))
    lease = client.grant(3600).id
    sample_records.worker(client, "prefork", lease=lease)
    sample_records.run_of(client, "digest", lease=lease)
    return client


def program(client: Client, *arguments: str) -> tuple[int, str, dict[str, set[str]]]:
    """Run the command in a new interpreter. Return its exit code, its output and its modules."""
    store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM, *arguments],
        env={**os.environ, **store, "JOBGUARD_TIMEOUT": "30"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    *errors, loaded = ended.stderr.splitlines(keepends=True)
    modules = {when: set(names) for when, names in json.loads(loaded).items()}
    return ended.returncode, ended.stdout + "".join(errors), modules


def ours(modules: set[str]) -> set[str]:
    return {name for name in modules if name.startswith("jobguard")}


def words(output: str) -> list[str]:
    """Leave out the numbers, some of which are ages."""
    return re.findall(r"[A-Za-z]{2,}", output)


@pytest.mark.parametrize("command", BRIEF)
def test_a_brief_command_answers_the_same_with_lazy_imports(client: Client, run: Run, command: str) -> None:
    arguments = (*command.split(), *ARGUMENTS.get(command, ()))
    eager = run(*arguments)
    assert "Usage:" not in eager.stderr
    exit_code, output, _ = program(client, *arguments)
    assert (exit_code, words(output)) == (eager.exit_code, words(eager.stdout + eager.stderr))


@pytest.mark.parametrize(
    ("command", "most"),
    [("health", 55), ("config get mail", 75), ("locks list", 85), ("run --lock a true", 80), ("status", 150)],
)
def test_an_everyday_command_loads_few_modules(client: Client, command: str, most: int) -> None:
    """1.4.0 loaded up to 190 of ours. Before you raise a limit, see whether the command needs the module."""
    _, _, modules = program(client, *command.split())
    assert len(ours(modules["exit"])) <= most, sorted(ours(modules["exit"]))
    assert not {"asyncio", "celery", "http.client", "psycopg", "urllib3"} & modules["exit"]


@pytest.mark.parametrize("how", [("--lock", "deploy"), ("--once", "deploy", "--every", "1m")])
def test_run_imports_nothing_once_its_command_may_have_replaced_the_files(
    client: Client, tmp_path: Path, how: tuple[str, ...]
) -> None:
    exit_code, _, modules = program(client, "run", *how, "--", "touch", str(tmp_path / "ran"))
    assert (exit_code, (tmp_path / "ran").exists()) == (0, True)
    assert ours(modules["exit"]) == ours(modules["spawn"])
