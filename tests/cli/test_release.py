"""`jobguard locks release` needs the holder that was seen, a reason and a confirmation."""

import json
import re
from collections.abc import Callable

import pytest
from click.testing import CliRunner, Result

from jobguard import Client, LockLost, observe
from jobguard.cli import COMMANDS, command, main
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from tests.harness.sample_records import queue, run_of, worker

Run = Callable[..., Result]


def only_lock(client: Client) -> observe.Lock:
    (lock,) = observe.locks(client).items
    return lock


def release(run: Run, lock: observe.Lock, *more: str, revision: int = 0, **how: str) -> Result:
    seen = str(revision or lock.revision)
    return run("locks", "release", "--lock-id", lock.id, "--revision", seen, *more, **how)


def test_a_release_by_script(client: Client, run: Run) -> None:
    with queue(client, "nightly", contenders=2):
        lock = only_lock(client)
        answer = release(run, lock, "--reason", "stuck", "--yes")
        assert (answer.exit_code, answer.stdout) == (0, "nightly was taken from host-0 pid 100.\n")
        assert only_lock(client).host == "host-1"
        (entry,) = client.prefix(Keys(client.namespace).prefix("audit")).kvs
        assert decode(entry.value, Audit).via == "cli"


def test_a_release_by_name_says_whom_it_has_released(client: Client, run: Run) -> None:
    with queue(client, "nightly", contenders=2), queue(client, "nightly-2"):
        answer = run("locks", "release", "nightly", "--reason", "stuck", "--yes")
        assert (answer.exit_code, answer.stdout) == (0, "nightly was taken from host-0 pid 100.\n")
        assert [each.host for each in observe.locks(client).items] == ["host-1", "host-0"]


@pytest.mark.parametrize(
    ("words", "exit_code"),
    [(["nightly", "--token", "1"], 4), (["night"], 3), ([], 2), (["--lock-id", "bG9ja3Mvbmln"], 2)],
)
def test_another_token_or_name_releases_nothing(
    client: Client, run: Run, words: list[str], exit_code: int
) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        assert run("locks", "release", *words, "--reason", "stuck", "--yes").exit_code == exit_code
        assert only_lock(client).fencing_token == lock.fencing_token


def test_the_token_chooses_among_the_holders_of_a_semaphore(client: Client, run: Run) -> None:
    first, second = (client.semaphore("api", 2, ttl=600) for _ in range(2))
    with first:
        second.acquire()
        kept, stuck = sorted(each.fencing_token for each in observe.locks(client).items)
        words = "locks", "release", "api", "--reason", "stuck", "--yes"
        unclear = run(*words)
        assert unclear.exit_code == 2
        assert f"choose one with --token: {kept} (" in unclear.stderr
        assert run(*words, "--token", str(stuck)).exit_code == 0
        assert only_lock(client).fencing_token == kept
        with pytest.raises(LockLost):
            second.release()


def test_help_begins_with_status_and_a_commands_own_options() -> None:
    listed = re.findall(r"^  (\w+)  +[A-Z]", CliRunner().invoke(main, ["--help"]).stdout, re.MULTILINE)
    assert listed[0] == "status"
    assert sorted(listed) == sorted(COMMANDS)
    options = CliRunner().invoke(main, ["locks", "release", "--help"]).stdout
    assert options.index("--yes") < options.index("--config-dir")


def test_without_a_terminal_a_reason_and_yes_are_needed(client: Client, run: Run) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        assert release(run, lock, "--reason", "stuck").exit_code == 2
        assert release(run, lock, "--yes").exit_code == 2
        assert only_lock(client).revision == lock.revision


@pytest.mark.parametrize(("confirmed", "exit_code", "host"), [("y", 0, "host-1"), ("n", 1, "host-0")])
def test_on_a_terminal_it_asks_for_what_is_missing(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch, confirmed: str, exit_code: int, host: str
) -> None:
    monkeypatch.setattr(command, "is_interactive", lambda: True)
    with queue(client, "nightly", contenders=2):
        answer = release(run, only_lock(client), input=f"it hangs\n{confirmed}\n")
        assert answer.exit_code == exit_code
        assert "held by host-0 pid 100" in answer.stderr
        assert "not stopped" in answer.stderr
        assert "pg_stat_activity" in answer.stderr
        assert only_lock(client).host == host


def test_it_says_that_a_prefork_worker_stops_the_task(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "is_interactive", lambda: True)
    lease = client.grant(600).id
    worker(client, "prefork", lease=lease)
    run_of(client, "digest", lease=lease)
    answer = release(run, only_lock(client), input="it hangs\nn\n")
    assert "The worker stops the task within about 200 s" in answer.stderr


def test_another_holder_is_exit_code_4_and_names_it(client: Client, run: Run) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        answer = release(run, lock, "--reason", "stuck", "--yes", revision=1)
        assert answer.exit_code == 4
        assert "nightly is held by host-0 pid 100 now" in answer.stderr
        as_json = release(run, lock, "--reason", "stuck", "--yes", "-o", "json", revision=1)
        problem = json.loads(as_json.stderr)
        assert (problem["status"], problem["current"]["host"]) == (412, "host-0")
        assert as_json.stdout == ""


def test_a_free_lock_is_exit_code_3(client: Client, run: Run) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
    assert release(run, lock, "--reason", "stuck", "--yes").exit_code == 3


def test_a_run_may_be_run_again(client: Client, run: Run) -> None:
    occurrence = run_of(client, "digest", lease=client.grant(600).id)
    assert release(run, only_lock(client), "--reason", "hangs", "--then", "rerun", "--yes").exit_code == 0
    assert client.get(Keys(client.namespace).done(occurrence)) is None
    (waiting,) = observe.runs(client).items
    assert (waiting.verdict, waiting.attempts) == ("waiting", 2)
