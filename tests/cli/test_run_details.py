"""`runs stack` shows where a job is, and `runs show` what it did."""

import pytest

from jobguard import Client
from jobguard.body import stacks
from jobguard.once import Turn
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Attempt, Verdict
from tests.cli.conftest import Run
from tests.harness.sample_records import done, ended, put


def test_the_stack_of_code_under_once(client: Client, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "_SHORT_S", 0.0)

    @client.once("function", every="1d", zone="UTC")
    def export() -> str:
        return run("runs", "stack", "function").stdout

    assert (export() or "").splitlines()[1].endswith(", in export")
    with client.once("block", every="1d", zone="UTC"):
        shown = run("runs", "stack", "block").stdout
    assert shown.splitlines()[2] == '  shown = run("runs", "stack", "block").stdout'
    assert "block is not running" in run("runs", "stack", "block").stderr


def test_a_command_has_no_stack(client: Client, run: Run) -> None:
    job = client.once("backup", every="1d", zone="UTC")
    job.command = "pg_dump"
    turn = job.take()
    assert isinstance(turn, Turn)
    said = run("runs", "stack", "backup")
    assert (said.exit_code, "is a command" in said.stderr) == (1, True)
    assert run("runs", "stack", "backup", "-o", "json").exit_code == 1
    turn.finish()


def test_show_has_the_arguments_and_the_log_lines(client: Client, run: Run) -> None:
    record = done("digest", 5, Verdict.FAILED)
    kept = {"arguments": "[17]", "log": "one\n\x1btwo"}
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=record.finished, **kept)  # type: ignore[arg-type]
    put(client, Keys(client.namespace).attempt(record.occurrence, 1), attempt)
    ended(client, record)
    assert "Arguments: [17]\n\nLast log lines:\none\n two\n" in run("runs", "show", "digest").stdout


def test_a_failed_run_without_log_lines_says_how_to_get_them(client: Client, run: Run) -> None:
    record = done("digest", 5, Verdict.FAILED)
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=record.finished)
    put(client, Keys(client.namespace).attempt(record.occurrence, 1), attempt)
    ended(client, record)
    assert "start the workers with JOBGUARD_RECORD_OUTPUT=1" in run("runs", "show", "digest").stdout
