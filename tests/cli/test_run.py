"""`jobguard run --lock`: one command at a time, which has its lock in its environment."""

import json
import os
import signal
import sys

import pytest
from click.testing import CliRunner

from jobguard import Client, observe
from jobguard.cli.run import run
from jobguard.lock import holders
from jobguard.operate import release_holders
from jobguard.operate.audited import Actor
from tests.harness.commands import Start, start
from tests.harness.ports import free_ports
from tests.harness.stores import eventually, nodes


@pytest.mark.slow
def test_the_command_knows_its_lock_and_can_use_the_store(client: Client, jobguard_run: Start) -> None:
    """The variables for the command are no misspelt settings."""
    program = """
import json, os, jobguard
(queue,) = jobguard.holders(jobguard.client())
print(json.dumps([queue.name, queue.holder.token, jobguard.client().cluster_id()]))
print(json.dumps([os.environ[f"JOBGUARD_{name}"] for name in ("LOCK", "TOKEN", "CLUSTER_ID")]))
"""
    told, errors = jobguard_run("--lock", "reports", sys.executable, "-c", program).communicate(timeout=60)
    in_store, in_environment = map(json.loads, told.splitlines())
    assert [*map(str, in_store)] == in_environment
    assert errors == ""
    assert holders(client) == []


@pytest.mark.slow
def test_a_second_command_waits_or_fails_and_names_the_holder(client: Client, jobguard_run: Start) -> None:
    first = jobguard_run("--lock", "reports", "--", "sh", "-c", "echo begun; read line; sleep 600 & wait")
    assert first.stdout is not None
    assert first.stdout.readline() == "begun\n"
    refused = jobguard_run("--lock", "reports", "--", "echo", "never")
    assert refused.communicate(timeout=60)[1].startswith(
        f"jobguard run: lock 'reports' is not free: {os.uname().nodename} pid {first.pid} has it since "
    )
    assert refused.returncode == 125
    third = jobguard_run("--lock", "reports", "--wait", "10m", "--", "echo", "my turn")
    eventually(lambda: len(holders(client)[0].waiters) == 1)
    first.send_signal(signal.SIGTERM)
    assert third.communicate(timeout=60) == ("my turn\n", "")
    assert (first.wait(60), third.returncode) == (-signal.SIGTERM, 0)


@pytest.mark.slow
def test_an_interrupted_wait_leaves_the_queue_at_once(client: Client, jobguard_run: Start) -> None:
    with client.lock("reports"):
        waiter = jobguard_run("--lock", "reports", "--wait", "10m", "--ttl", "600", "--", "echo", "never")
        eventually(lambda: len(holders(client)[0].waiters) == 1)
        waiter.send_signal(signal.SIGINT)
        assert waiter.communicate(timeout=60) == ("", "")
        assert waiter.returncode == -signal.SIGINT
        assert holders(client)[0].waiters == ()


@pytest.mark.slow
def test_without_a_store_the_policy_decides() -> None:
    client = Client([f"http://127.0.0.1:{free_ports(1)[0]}"])
    failed = start(client, "--lock", "reports", "--", "echo", "never", timeout=1)
    out, told = failed.communicate(timeout=60)
    assert (out, failed.returncode) == ("", 125)
    assert told == (
        f"jobguard run: the store does not answer: {client.urls[0]}: Connection refused. Check that a "
        "majority of its nodes is running, and that the config folder or JOBGUARD_ENDPOINTS names them.\n"
    )
    without = ("--lock", "reports", "--if-unavailable", "run", "--")
    went_on = start(client, *without, "sh", "-c", "echo $JOBGUARD_TOKEN", timeout=1)
    out, told = went_on.communicate(timeout=60)
    assert (out, went_on.returncode) == ("0\n", 0)
    assert "runs without lock 'reports', as --if-unavailable says" in told


@pytest.mark.slow
def test_a_command_is_stopped_if_the_store_does_not_renew_its_lock() -> None:
    """Nobody then waits long for the store to free the lock."""
    with nodes() as (node,):
        sleeps = ("--lock", "reports", "--ttl", "4", "--", "sh", "-c", "echo begun; sleep 600")
        process = start(Client([node.url]), *sleeps, timeout=1000)
        assert process.stdout is not None
        assert process.stdout.readline() == "begun\n"
        node.kill()
        out, told = process.communicate(timeout=60)
    assert (out, process.returncode) == ("", 125)
    assert "jobguard run: the command was stopped: its lease was not renewed in time\n" in told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "why"),
    [
        (("--lock", "reports"), "an operator has taken its lock 'reports'"),
        (("--once", "reports", "--every", "1d"), "'reports' was released by ann: it hangs"),
    ],
)
def test_a_command_is_stopped_if_an_operator_takes_its_lock(
    client: Client, jobguard_run: Start, what: tuple[str, ...], why: str
) -> None:
    process = jobguard_run(*what, "--ttl", "5", "--", "sh", "-c", "echo begun; sleep 600 & wait")
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    (lock,) = observe.locks(client).items
    release_holders.release(
        client, lock.id, revision=lock.revision, actor=Actor(by="ann", via="cli", reason="it hangs")
    )
    out, told = process.communicate(timeout=60)
    assert (out, process.returncode) == ("", 125)
    assert told.startswith("jobguard run: the command was stopped: ")
    assert told.endswith(f": {why}\n")
    assert "in time" not in told


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake",
    [["--lock", "reports"], ["--wait", "soon", "--lock", "reports", "true"], ["true"], ["--nonsense"]],
)
def test_a_mistake_in_the_options_is_our_failure(jobguard_run: Start, mistake: list[str]) -> None:
    process = jobguard_run(*mistake)
    _, told = process.communicate(timeout=60)
    assert "Error: " in told
    assert process.returncode == 125


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["jobguard"], indirect=True)
def test_a_command_that_hangs_is_stopped_and_frees_its_lock(client: Client, jobguard_run: Start) -> None:
    """With a short TTL, SIGKILL follows soon."""
    hangs = ("sh", "-c", "trap '' TERM; sleep 600")
    process = jobguard_run("--lock", "reports", "--ttl", "4", "--timeout", "0.5", "--", *hangs)
    assert process.communicate(timeout=60)[1].endswith("it took longer than --timeout\n")
    assert (process.returncode, holders(client)) == (124, [])


@pytest.mark.parametrize("text", ["0", "0s", "-1", "soon", ""])
def test_a_timeout_is_a_time_above_zero(text: str) -> None:
    told = CliRunner().invoke(run, ["--lock", "reports", "--timeout", text, "--", "true"])
    assert (told.exit_code, "is not a time above zero" in told.stderr) == (125, True)
