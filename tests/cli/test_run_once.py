"""`jobguard run --once`: each host starts the same line, and one of them runs the command."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from click.testing import Result

from jobguard import Client
from jobguard.observe.facts.runs import runs
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Ground
from jobguard.runs.records.schedule import Control
from tests.cli.nightly_backup import NIGHTLY, end_of, on_our_store
from tests.harness.commands import Start, start
from tests.harness.missing import HAS_PROC
from tests.harness.ports import free_ports
from tests.harness.proxy import Proxy, proxied
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow


SHORT_TTL = ("--ttl", "5")
"""This lease survives a pause of 2 s. It is renewed after a third, and its command stopped at four fifths."""


def begun(process: subprocess.Popen[str]) -> subprocess.Popen[str]:
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    return process


def output(client: Client) -> str:
    (done,) = client.prefix(Keys(client.namespace).prefix("done", "backup")).kvs
    return decode(done.value, Done).output


def waiting(client: Client) -> int:
    return len(client.prefix(Keys(client.namespace).prefix("once-hosts", "backup", "waiting")).kvs)


def test_one_of_three_hosts_runs_it(client: Client, jobguard_run: Start) -> None:
    show = 'echo "$JOBGUARD_ONCE $JOBGUARD_PLANNED $JOBGUARD_TOKEN"; read line; exit 0'
    hosts = [jobguard_run(*NIGHTLY, "--", "sh", "-c", show) for _ in range(3)]
    told = [host.communicate(timeout=60) for host in hosts]
    (shown,) = runs(client).items
    line = f"backup {shown.nominal_time:%Y-%m-%dT%H:%M:%SZ} {shown.fencing_token}\n"
    assert sorted(told) == [("", ""), ("", ""), (line, "")]
    assert [host.returncode for host in hosts] == [0, 0, 0]
    assert (shown.verdict, output(client)) == ("ran", line)


def test_another_host_takes_over_from_one_that_was_killed(client: Client, jobguard_run: Start) -> None:
    command = (*SHORT_TTL, "--", "sh", "-c", "echo begun; sleep 600")
    first = jobguard_run(*NIGHTLY, *command)
    assert first.stdout is not None
    assert first.stdout.readline() == "begun\n"
    second = jobguard_run(*NIGHTLY, *SHORT_TTL, "--", "echo", "in its place")
    eventually(lambda: waiting(client) == 1)
    first.kill()
    assert second.communicate(timeout=60) == ("in its place\n", "")
    (shown,) = runs(client).items
    assert (shown.verdict, shown.lost) == ("ran", 1)


def test_a_host_that_loses_its_lease_and_lives_on_is_not_taken_for_dead(
    client: Client, jobguard_run: Start, tmp_path: Path
) -> None:
    """A busy host may lose it many times, and after four dead hosts the run would be given up."""
    tries, losses = tmp_path / "tries", host_runs.LOST_MAX + 2
    work = f"echo tried >>{tries}; test $(wc -l <{tries}) -gt {losses} || sleep 600"
    host = jobguard_run(*NIGHTLY, *SHORT_TTL, "--", "sh", "-c", work)
    for number in range(1, losses + 1):
        eventually(lambda number=number: tries.exists() and tries.read_text().count("\n") == number)
        holder = client.get(host_runs.holder_key(Keys(client.namespace), "backup"))
        assert holder is not None
        client.revoke(holder.lease)
    told = host.communicate(timeout=60)[1]
    assert told.count("jobguard run: the command was stopped: its lease is lost") == losses
    (shown,) = runs(client).items
    assert (host.returncode, shown.verdict) == (0, "ran")
    assert shown.lost >= losses, "on a busy machine, it may also lose a lease before its command starts"


def test_a_secret_that_begins_before_the_kept_output_is_masked(client: Client, jobguard_run: Start) -> None:
    jobguard_run(*NIGHTLY, "--", "printf", "%s=%05000d end", "token", "7").communicate(timeout=60)
    assert output(client) == "token=•••••• end"


def test_a_run_that_fails_is_tried_again(client: Client, jobguard_run: Start, tmp_path: Path) -> None:
    command = ("sh", "-c", f"echo tried >>{tmp_path}/tries; echo password=hunter2; exit 3")
    failed = jobguard_run(*NIGHTLY, "--tries", "2", "--", *command)
    assert failed.communicate(timeout=60) == ("password=hunter2\n" * 2, "")
    assert failed.returncode == 3
    assert (tmp_path / "tries").read_text() == "tried\n" * 2
    (shown,) = runs(client).items
    assert (shown.verdict, shown.attempts, shown.error) == ("failed", 2, "the command ended with exit code 3")
    assert "hunter2" not in output(client)
    (stored,) = client.prefix(client.key("done")).kvs
    assert decode(stored.value, Done).ground == Ground.EXIT_CODE


@on_our_store
@pytest.mark.parametrize("standby", [False, True])
def test_an_evicted_pod_leaves_its_run_to_the_next_one(
    client: Client, jobguard_run: Start, tmp_path: Path, standby: bool
) -> None:
    """The lease is long, so only giving it back lets the next pod start in time."""
    work = f"test -e {tmp_path}/second && exec echo done; touch {tmp_path}/second; echo begun; sleep 600"
    line = (*NIGHTLY, "--ttl", "300", "--", "sh", "-c", work)
    first = begun(jobguard_run(*line))
    if standby:
        second = jobguard_run(*line)
        eventually(lambda: waiting(client) == 1)
    first.terminate()
    code, out, told = end_of(first)
    assert (code, out) == (-signal.SIGTERM, "")
    assert "interrupted by SIGTERM" in told
    assert end_of(second if standby else jobguard_run(*line)) == (0, "done\n", "")
    (shown,) = runs(client).items
    assert (shown.verdict, shown.lost) == ("ran", 1)


@on_our_store
def test_a_command_that_exits_with_0_after_sigterm_has_failed(client: Client, jobguard_run: Start) -> None:
    process = begun(jobguard_run(*NIGHTLY, "--", "sh", "-c", "trap 'exit 0' TERM; echo begun; sleep 600"))
    process.terminate()
    code, _, told = end_of(process)
    assert (code, "check that its work is complete" in told) == (0, True)
    assert end_of(jobguard_run(*NIGHTLY, "--tries=3", "--", "echo", "again"))[:2] == (125, "")
    assert [each.verdict for each in runs(client).items] == ["failed"]


@on_our_store
def test_a_paused_line_gives_cron_nothing_to_mail(client: Client, jobguard_run: Start) -> None:
    client.put(Keys(client.namespace).control(NIGHTLY[1]), encode(Control(paused=True)))
    assert end_of(jobguard_run(*NIGHTLY, "--", "echo", "ran")) == (0, "", "")


@on_our_store
def test_a_stopped_repeat_keeps_the_success_but_is_none_itself(
    client: Client, jobguard_run: Start, run: Callable[..., Result], tmp_path: Path
) -> None:
    command = "--", "sh", "-c", f"echo begun; if test -e {tmp_path}/hangs; then sleep 600; fi"
    assert end_of(jobguard_run(*NIGHTLY, *command))[0] == 0
    (tmp_path / "hangs").touch()
    repeat = begun(jobguard_run(*NIGHTLY, "--again", "--ttl", "4", *command))
    standby = jobguard_run(*NIGHTLY, "--again", *command)
    eventually(lambda: waiting(client) == 1)
    assert run("runs", "stop", NIGHTLY[1], "--reason", "a mistake", "--yes").exit_code == 0
    (done,) = client.prefix(Keys(client.namespace).prefix("done")).kvs
    assert decode(done.value, Done).verdict == "ran"
    assert (end_of(repeat)[0], end_of(standby)[0]) == (125, 125)


@on_our_store
def test_a_start_after_a_failure_says_so_and_a_standby_does_not(
    client: Client, jobguard_run: Start, tmp_path: Path
) -> None:
    line = (
        *NIGHTLY,
        "--",
        "sh",
        "-c",
        f"echo begun; until test -e {tmp_path}/go; do sleep 0.1; done; exit 3",
    )
    first, standby = begun(jobguard_run(*line)), jobguard_run(*line)
    eventually(lambda: waiting(client) == 1)
    (tmp_path / "go").touch()
    assert (end_of(first), end_of(standby)) == ((3, "", ""), (0, "", ""))
    code, out, told = end_of(jobguard_run(*line))
    assert (code, out) == (125, "")
    assert "is not done: failed on " in told
    assert told.endswith("the command ended with exit code 3\n")


@on_our_store
@pytest.mark.parametrize(
    ("options", "work", "code", "why"),
    [
        ((), "exec sleep 600", -signal.SIGINT, "ended by SIGINT"),  # dash loses a SIGINT while it forks
        (("--timeout", "3s"), "trap 'exit 0' TERM; sleep 600", 124, "took longer than --timeout"),
        ((), "sleep 600 & exit 0", 125, "left processes behind"),
    ],
    ids=["ctrl-c", "timeout", "background"],
)
def test_some_failures_are_final(
    client: Client, jobguard_run: Start, options: tuple[str, ...], work: str, code: int, why: str
) -> None:
    line = (*NIGHTLY, "--tries", "3", *options, "--", "sh", "-c", f"echo begun; {work}")
    process = begun(jobguard_run(*line))
    if code < 0:
        process.send_signal(-code)
    ended = end_of(process)
    assert ended[:2] == (code, "")
    assert code < 0 or why in ended[2]
    (shown,) = runs(client).items
    assert (shown.verdict, shown.attempts) == ("failed", 1)
    assert why in shown.error
    assert end_of(jobguard_run(*line))[:2] == (125, "")


@on_our_store
def test_the_timeout_is_the_time_limit_of_the_run(client: Client, jobguard_run: Start) -> None:
    begun(jobguard_run(*NIGHTLY, "--timeout", "2h", "--", "sh", "-c", "echo begun; exec sleep 600"))
    assert [each.time_limit_seconds for each in runs(client).items] == [7200]


@on_our_store
def test_background_work_that_a_passed_on_sigterm_ends_is_no_success(jobguard_run: Start) -> None:
    work = "(while kill -0 $$ 2>/dev/null; do sleep 0.05; done; echo begun; sleep 600) &"
    process = begun(jobguard_run(*NIGHTLY, "--", "sh", "-c", work))
    process.terminate()
    assert end_of(process)[0] == 125


@on_our_store
def test_a_daemon_outlives_its_run_and_keeps_its_output(
    client: Client, jobguard_run: Start, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "go")
    daemon = f"timeout 60 cat {tmp_path}/go; echo problem >&2"
    process = jobguard_run(*NIGHTLY, "--", "sh", "-c", f"setsid sh -c '{daemon}' &")
    assert process.wait(60) == 0
    assert [each.verdict for each in runs(client).items] == ["ran"]
    (tmp_path / "go").write_text("later\n")
    assert process.communicate(timeout=60) == ("later\n", "problem\n")


@on_our_store
@pytest.mark.skipif(not HAS_PROC, reason="only /proc shows the processes of another session")
def test_a_timeout_also_stops_what_runs_in_a_session_of_its_own(jobguard_run: Start, tmp_path: Path) -> None:
    dump = f"echo $$ > {tmp_path}/pid; exec sleep 600"
    process = jobguard_run(*NIGHTLY, "--timeout", "5s", "--", "setsid", "--fork", "--wait", "sh", "-c", dump)
    assert process.wait(60) == 124
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)


@on_our_store
@pytest.mark.skipif(not HAS_PROC, reason="only /proc shows the processes of another session")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_what_runs_in_a_session_of_its_own_is_stopped_too(
    jobguard_run: Start, tmp_path: Path, number: int
) -> None:
    """`su -c` starts its shell like this."""
    dump = f"echo $$ > {tmp_path}/pid; echo begun; exec sleep 600"
    process = begun(jobguard_run(*NIGHTLY, "--", "setsid", "--fork", "--wait", "sh", "-c", dump))
    process.send_signal(number)
    assert process.wait(60) != 0
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)


@on_our_store
def test_starts_in_a_pause_of_the_schedule_say_so(jobguard_run: Start) -> None:
    """Cron starts the line by the host's zone, and TZ= in the crontab makes jobguard count in another one."""
    line = ("--once", "backup", "--cron", f"* {datetime.now(UTC).hour} * * *", "--", "echo", "ran")
    first, second = (end_of(jobguard_run(*line, TZ="America/New_York")) for _ in range(2))
    assert (first[:2], second[:2]) == ((0, "ran\n"), (125, ""))
    for _, _, told in (first, second):
        assert "does not fit the times of 'backup'" in told
        assert "America/New_York" in told


@on_our_store
def test_other_work_under_the_same_name_is_noticed_on_another_host(
    client: Client, jobguard_run: Start
) -> None:
    end_of(jobguard_run(*NIGHTLY, "--", "echo", "clearsessions"))
    (done,) = client.prefix(Keys(client.namespace).prefix("done")).kvs
    client.put(done.key, encode(msgspec.structs.replace(decode(done.value, Done), host="web2")))
    code, out, told = end_of(jobguard_run(*NIGHTLY, "--", "echo", "send_invoices"))
    assert (code, out) == (0, "")
    assert "has run another one on web2, 'echo clearsessions'" in told


def test_without_a_store_it_runs_only_if_told_to() -> None:
    client = Client([f"http://127.0.0.1:{free_ports(1)[0]}"])
    show = ("--", "sh", "-c", 'echo "[\\"$JOBGUARD_PLANNED\\", $JOBGUARD_TOKEN]"')
    failed = start(client, *NIGHTLY, *show, timeout=1)
    assert failed.communicate(timeout=60)[0] == ""
    assert failed.returncode == 125
    ran = start(client, *NIGHTLY, "--if-unavailable", "run", *show, timeout=1)
    out, told = ran.communicate(timeout=60)
    planned, token = json.loads(out)
    assert planned.endswith(":00:00Z")
    assert token == 0
    assert "possibly on other hosts too" in told


@pytest.fixture
def waits_for_the_store(client: Client, tmp_path: Path) -> Iterator[tuple[subprocess.Popen[str], Proxy]]:
    """`jobguard run`, whose command has ended while the store is away, and what keeps the store away."""
    with proxied(client.urls[0]) as proxy, Client([proxy.url], namespace=client.namespace) as far:
        work = f"echo begun; until test -e {tmp_path}/go; do sleep 0.1; done"
        process = start(far, *NIGHTLY, "--ttl", "60", "--", "sh", "-c", work, timeout=3)
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == "begun\n"
        proxy.freeze()
        (tmp_path / "go").touch()
        told = process.stderr.readline()
        assert told == "jobguard run: the command has ended; waiting for the store to record that\n"
        yield process, proxy


def test_a_run_that_ends_while_the_store_is_away_is_written_down_later(
    client: Client, waits_for_the_store: tuple[subprocess.Popen[str], Proxy]
) -> None:
    process, proxy = waits_for_the_store
    proxy.thaw()
    assert process.communicate(timeout=60) == ("", "")
    assert process.returncode == 0
    assert [each.verdict for each in runs(client).items] == ["ran"]


def test_a_signal_that_ends_this_wait_may_start_the_run_again(
    waits_for_the_store: tuple[subprocess.Popen[str], Proxy],
) -> None:
    process, _ = waits_for_the_store
    process.terminate()
    assert "could not be recorded in time, so it may be started again" in process.communicate(timeout=60)[1]
    assert process.returncode == -signal.SIGTERM


def test_the_last_lines_of_a_run_are_shown(run: Callable[..., Result], jobguard_run: Start) -> None:
    jobguard_run(*NIGHTLY, "--", "printf", "one\\n\\033two\\n").communicate(timeout=60)
    assert run("runs", "show", "backup").stdout.endswith("Its last lines of output:\none\n two\n")


@pytest.mark.parametrize(("program", "code"), [("true", 0), ("./caf\udce9", 127)])
def test_a_command_may_have_bytes_that_are_no_text(
    run: Callable[..., Result], jobguard_run: Start, program: str, code: int
) -> None:
    """As in a crontab that was written in Latin-1."""
    process = jobguard_run(*NIGHTLY, "--", program, "caf\udce9")
    process.communicate(timeout=60)
    assert process.returncode == code
    assert "caf\N{REPLACEMENT CHARACTER}" in run("jobs").stdout


def test_a_second_line_with_the_same_name_says_why_it_does_nothing(jobguard_run: Start) -> None:
    assert jobguard_run(*NIGHTLY, "--", "echo", "first").communicate(timeout=60) == ("first\n", "")
    assert jobguard_run(*NIGHTLY, "--", "echo", "first").communicate(timeout=60) == ("", "")
    _, told = jobguard_run(*NIGHTLY, "--", "echo", "second").communicate(timeout=60)
    why = "this command did not run: 'backup' has run another one on this host, 'echo first'"
    assert told.startswith(f"jobguard run: {why}")


@pytest.mark.parametrize("when", [(), ("--cron", ""), ("--cron", "@daily", "--every", "1h")])
def test_a_job_needs_one_kind_of_times(jobguard_run: Start, when: tuple[str, ...]) -> None:
    """An empty one comes from a shell variable that is not set."""
    process = jobguard_run("--once", "backup", *when, "--", "true")
    assert "give either --cron or --every" in process.communicate(timeout=60)[1]
    assert process.returncode == 125


def test_a_name_that_is_no_text_is_refused(jobguard_run: Start) -> None:
    process = jobguard_run("--once", "caf\udce9", *NIGHTLY[2:], "--", "true")
    assert process.communicate(timeout=60)[1].endswith("its name must be valid UTF-8\n")
    assert process.returncode == 125


def test_an_empty_name_as_from_a_variable_that_is_not_set_is_refused(jobguard_run: Start) -> None:
    for option, what in (("--once", "once"), ("--lock", "lock")):
        times = NIGHTLY[2:] if option == "--once" else ()
        _, told = jobguard_run(option, "", *times, "--", "true").communicate(timeout=60)
        assert told == f"jobguard run: {what} '': a name is needed\n"


@on_our_store
@pytest.mark.skipif(not hasattr(signal, "SIGRTMIN"), reason="this system has no real-time signals")
def test_a_command_that_dies_of_a_signal_without_a_name_has_failed(
    client: Client, jobguard_run: Start
) -> None:
    number = signal.SIGRTMIN + 1
    assert end_of(jobguard_run(*NIGHTLY, "--", "sh", "-c", f"kill -{number} $$")) == (-number, "", "")
    (shown,) = runs(client).items
    assert (shown.verdict, shown.error) == ("failed", f"the command was ended by signal {number}")


@on_our_store
def test_a_command_under_a_lock_whose_background_work_was_stopped_is_no_success(jobguard_run: Start) -> None:
    code, _, said = end_of(jobguard_run("--lock", "reports", "--", "sh", "-c", "sleep 600 & exit 0"))
    assert (code, said.count("left processes behind")) == (125, 1)


@on_our_store
def test_a_password_on_the_command_line_is_not_stored(client: Client, jobguard_run: Start) -> None:
    assert end_of(jobguard_run(*NIGHTLY, "--", "true", "--password", "hunter2"))[0] == 0
    stored = [kv.value for kv in client.prefix(Keys(client.namespace).prefix()).kvs]
    assert any(b"true --password" in each for each in stored)
    assert not any(b"hunter2" in each for each in stored)
