"""Control characters in what users and their tasks wrote reach no terminal and no log."""

import json
import logging

import pytest
from msgspec.structs import replace

from jobguard import Client
from jobguard.runs.records.run import Verdict
from tests.cli.conftest import Run
from tests.harness.sample_records import done, ended

WILD = "a\x1b]0;title\x07\r\x9b2K\u202eb"


def has_none(text: str) -> bool:
    return text.replace("\n", "").isprintable()


def test_no_command_prints_them(client: Client, run: Run) -> None:
    said = [run("schedules", "add", WILD, "--task", WILD, "--cron", "0 0 1 1 *")]
    ended(client, replace(done(WILD, 5, Verdict.FAILED), error=WILD))
    said += [run(*each) for each in (("runs", "show", WILD), ("doctor",), ("pause", WILD, "--reason", WILD))]
    said += [run("runs", "list", "--since", WILD), listed := run("runs", "list", "-o", "json")]
    for each in said:
        assert "title" in each.output
        assert has_none(each.output)
    assert json.loads(listed.stdout)["items"][0]["job"] == WILD


def test_a_script_gets_a_config_value_as_it_is(run: Run) -> None:
    run("config", "set", "banner", json.dumps(WILD))
    assert run("config", "get", "banner").stdout_bytes == f"{WILD}\n".encode()


def test_only_our_own_log_records_are_escaped(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("jobguard.any.new_module").error(
        "%s failed", f"{WILD}\nERROR x", exc_info=OSError(WILD)
    )
    assert "OSError: a\\u001b]0;title" in caplog.text
    assert has_none(caplog.text)
    assert "\nERROR x" not in caplog.text
    logging.getLogger("jobguardian").error(WILD)
    assert caplog.messages[-1] == WILD


def test_a_newline_forges_no_finding(client: Client, run: Run) -> None:
    job = "digest\npass  jobs  all is well"
    run("schedules", "add", job, "--task", "t", "--cron", "0 0 1 1 *")
    ended(client, done(job, 5, Verdict.FAILED))
    said = run("doctor").output + run("runs", "show", job).output
    assert "digest pass" in said
    assert "\npass  jobs  all is well" not in said
