"""A command ends as if it had been started directly, and never outlives its lease, whoever is killed."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from jobguard.cli.foreground_command import _look_s
from jobguard.hosts import command_watchdog
from jobguard.hosts.leased_command import LeasedCommand
from jobguard.system.clock import boottime
from tests.harness.stores import eventually

PROGRAM = """
import sys
from jobguard.cli.foreground_command import Foreground, environment, exit_like
from jobguard.system.clock import boottime

ttl, began = float(sys.argv[1]), boottime()
until = (lambda: boottime() + ttl) if sys.argv[2] == "True" else (lambda: began + ttl)
ended = Foreground().run(sys.argv[3:], environment(), until=until, ttl=ttl, tail=8)
print(bool(ended.stopped), ended.error, ended.output, file=sys.stderr)
exit_like(ended)
"""
"""What `jobguard run` does, with a lease that needs no store."""

IGNORES_SIGTERM = "trap 'echo asked' TERM; echo $PPID; while :; do sleep 0.1; done"


@dataclass
class Started:
    process: subprocess.Popen[str]
    open_while_any_lives: int

    def first_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def all_gone(self, within: float) -> bool:
        """Wait until this process, the watchdog, the command and its children have ended."""
        ready, _, _ = select.select([self.open_while_any_lives], [], [], within)
        return bool(ready) and not os.read(self.open_while_any_lives, 1)


Start = Callable[..., Started]


@pytest.fixture
def start() -> Iterator[Start]:
    started = []

    def run(
        *command: str, ttl: float = 60, renewed: bool = True, stdout: int | IO[str] = subprocess.PIPE
    ) -> Started:
        left, held = os.pipe()  # each process inherits `held`
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(ttl), str(renewed), *command],
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=subprocess.PIPE,
            pass_fds=[held],
            env={**os.environ},  # without what readline has added behind Python's back
        )
        os.close(held)
        started.append(Started(process, left))
        return started[-1]

    yield run
    for each in started:
        each.process.kill()
        each.process.communicate(timeout=60)
        assert each.all_gone(60)
        os.close(each.open_while_any_lives)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "told"),
    [
        (("sh", "-c", "exit 7"), 7, "False  b''"),
        (("sh", "-c", "kill -TERM $$"), -signal.SIGTERM, "False  b''"),
        (("sh", "-c", "kill -KILL $$"), -signal.SIGKILL, "False  b''"),
        # A search would end with "Permission denied" if PATH has a folder that the user may not read.
        (("./no-such-command",), 127, "False No such file or directory b''"),
        (("/etc/passwd",), 126, "False Permission denied b''"),
    ],
)
def test_it_ends_as_the_command_does(start: Start, command: tuple[str, ...], code: int, told: str) -> None:
    process = start(*command).process
    assert process.communicate(timeout=60) == ("", f"{told}\n")
    assert process.returncode == code


@pytest.mark.slow
def test_a_script_without_an_interpreter_is_given_to_the_shell(start: Start, tmp_path: Path) -> None:
    script = tmp_path / "rollup"
    script.write_text('echo "$1"')
    script.chmod(0o755)
    assert start(str(script), "two words").process.communicate(timeout=60)[0] == "two words\n"


@pytest.mark.slow
def test_python_adds_nothing_to_the_environment(monkeypatch: pytest.MonkeyPatch, start: Start) -> None:
    """In cron's environment Python sets a locale for itself."""
    for name in ("LANG", "LC_ALL", "LC_CTYPE"):
        monkeypatch.delenv(name, raising=False)
    told, _ = start("env").process.communicate(timeout=60)
    added = {line.partition("=")[0] for line in told.splitlines()} - {*os.environ}
    assert added == {"JOBGUARD_TOKEN", "JOBGUARD_CLUSTER_ID"}


@pytest.mark.slow
def test_output_is_passed_on_at_once_and_its_end_is_kept(start: Start) -> None:
    started = start("sh", "-c", "echo the first line; sleep 600 & wait")
    assert started.first_line() == "the first line"
    started.process.send_signal(signal.SIGTERM)  # it is passed on
    assert started.process.communicate(timeout=60) == ("", "False  b'st line\\n'\n")


@pytest.mark.slow
def test_stderr_stays_apart(start: Start) -> None:
    written = start("sh", "-c", "echo problem >&2").process.communicate(timeout=60)
    assert written == ("", "problem\nFalse  b'problem\\n'\n")


@pytest.mark.slow
def test_a_daemon_may_have_closed_the_standard_files(tmp_path: Path) -> None:
    command = ("sh", "-c", f"echo out; echo done >{tmp_path}/done; exit 3")
    closed = ("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh")
    ended = subprocess.run([*closed, sys.executable, "-c", PROGRAM, "60", "True", *command], timeout=60)
    assert (ended.returncode, (tmp_path / "done").read_text()) == (3, "done\n")


@pytest.mark.slow
def test_a_command_whose_output_does_not_fit_on_the_disk_has_failed(start: Start) -> None:
    """Otherwise `pg_dump shop >backup.sql` would be cut short, and count as done."""
    with open("/dev/full", "w") as full:
        process = start("echo", "a dump", stdout=full).process
    told = process.communicate(timeout=60)[1]
    assert "its output could not be written: No space left on device" in told
    assert process.returncode == 125


@pytest.mark.slow
def test_what_the_command_leaves_behind_may_end_by_itself_and_is_then_stopped(start: Start) -> None:
    started = start("sh", "-c", "(sleep 0.5; echo late) & sleep 600 & exit 3")
    out, _ = started.process.communicate(timeout=60)
    assert (out, started.process.returncode) == ("late\n", 3)
    assert started.all_gone(10)


IN_ANOTHER_GROUP = f"""{sys.executable} -S -c '
import os, time
os.setpgid(0, 0)
if os.fork() == 0:
    time.sleep(600)
else:
    print(os.environ["WATCHDOG"], flush=True)'"""
"""Leaves a child behind in a new process group. It ends only once that child exists."""


@pytest.mark.slow
@pytest.mark.parametrize("event", ["sigterm", "killed", "watchdog killed", "lease ends", "left behind"])
def test_a_descendant_in_another_process_group_is_stopped_too(start: Start, event: str) -> None:
    """`timeout`, `make` and shells with job control all start such groups."""
    then = "exit" if event == "left behind" else "sleep 600"
    work = f"export WATCHDOG=$PPID; {IN_ANOTHER_GROUP}; {then}"
    started = start("sh", "-c", work, ttl=4 if event == "lease ends" else 60, renewed=event != "lease ends")
    watchdog = int(started.first_line())
    if event == "sigterm":
        started.process.terminate()
    elif event == "killed":
        started.process.kill()
    elif event == "watchdog killed":
        os.kill(watchdog, signal.SIGKILL)
    assert started.all_gone(30)


COUNTS_SIGTERM = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
print(os.getpid(), os.environ.get("WATCHDOG", os.getppid()), flush=True)
signal.sigwait({signal.SIGTERM})
print("twice" if signal.sigtimedwait({signal.SIGTERM}, 3) else "once")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["to all, as systemd does", "to jobguard", "to jobguard, and the shell ends first"]
)
def test_the_command_gets_sigterm_once(start: Start, how: str) -> None:
    shell = ("sh", "-c", 'WATCHDOG=$PPID "$@"; exit', "sh") if "shell" in how else ()
    started = start(*shell, sys.executable, "-S", "-c", COUNTS_SIGTERM)
    others = [int(pid) for pid in started.first_line().split()]
    eventually(lambda: catches_sigterm(others[1]), what="the watchdog's handler")
    for pid in (started.process.pid, *(others if "systemd" in how else ())):
        os.kill(pid, signal.SIGTERM)
    assert started.process.communicate(timeout=60)[0] == "once\n"


SIGNALS_AT_THE_START = """
import os, signal, sys
from jobguard.hosts.leased_command import LeasedCommand
from jobguard.system.clock import boottime

blocked = "import signal, sys; sys.exit(7 + len(signal.pthread_sigmask(signal.SIG_BLOCK, ())))"
command = LeasedCommand([sys.executable, "-S", "-c", blocked], os.environ, until=boottime() + 600, ttl=600)
os.kill(command._watchdog, signal.SIGTERM)
sys.exit(command.wait(300).exit_code)
"""


@pytest.mark.slow
def test_a_sigterm_to_all_does_not_kill_the_watchdog_while_it_starts_the_command() -> None:
    assert subprocess.run([sys.executable, "-c", SIGNALS_AT_THE_START], check=False).returncode == 7


@pytest.mark.slow
def test_a_killed_process_leaves_nothing_behind(start: Start, tmp_path: Path) -> None:
    """The command may clean up after SIGTERM."""
    done = tmp_path / "done"
    started = start("sh", "-c", f"trap 'echo cleaned >{done}; exit' TERM; echo .; sleep 600 & wait")
    started.first_line()
    started.process.kill()
    assert started.all_gone(30)
    assert done.read_text() == "cleaned\n"


@pytest.mark.slow
def test_a_killed_watchdog_leaves_nothing_behind(start: Start) -> None:
    started = start("sh", "-c", f"sh -c 'sleep 600 & wait' & {IGNORES_SIGTERM}")
    os.kill(int(started.first_line()), signal.SIGKILL)
    _, told = started.process.communicate(timeout=60)
    assert told.splitlines()[-1].startswith("True")
    assert started.all_gone(10)


@pytest.mark.slow
def test_the_command_ends_if_both_are_killed(start: Start) -> None:
    started = start("sh", "-c", IGNORES_SIGTERM)
    watchdog = int(started.first_line())
    started.process.send_signal(signal.SIGSTOP)  # so that it cannot do anything in between
    os.kill(watchdog, signal.SIGKILL)
    started.process.kill()
    assert started.all_gone(30)


@pytest.mark.slow
def test_a_suspended_process_leaves_nothing_running_when_its_lease_ends(start: Start) -> None:
    started = start("sh", "-c", f"sh -c 'sleep 600 & wait' & {IGNORES_SIGTERM}", ttl=4)
    watchdog = int(started.first_line())
    started.process.send_signal(signal.SIGSTOP)
    eventually(lambda: has_ended(watchdog), what="the watchdog's end, which is the last")
    started.process.send_signal(signal.SIGCONT)
    _, told = started.process.communicate(timeout=60)
    assert told.splitlines()[-1].startswith("True")


@pytest.mark.parametrize("ttl", [2, 4, 15, 600])
def test_the_watchdog_asks_and_then_kills_before_the_lease_ends(
    ttl: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In virtual time, with a command that ignores SIGTERM. The lease has been renewed once."""
    now, until, sent = 0.0, 1.3 * ttl, {}
    stop_and_kill_at = partial(LeasedCommand._stop_and_kill_at, SimpleNamespace(_ttl=ttl))
    group = command_watchdog.Group(0, 0, *stop_and_kill_at(ttl))
    monkeypatch.setattr(group, "now", lambda: now)
    monkeypatch.setattr(group, "signal_all", lambda number: sent.setdefault(number, now))
    command_watchdog._obey(group, "lease", *map(str, stop_and_kill_at(until)))
    while now < until:
        now += max(group.stop_if_due(), 0.001)
    assert ttl < sent[signal.SIGTERM] < sent[signal.SIGKILL] < until


@pytest.mark.parametrize(
    ("wakes_at", "renewed_at", "expected"),
    [
        (13.5, 13.9, {}),
        (12.0, 20.0, {signal.SIGTERM: 13.125, signal.SIGKILL: 14.25}),
        (13.5, 20.0, {signal.SIGTERM: 14.25, signal.SIGKILL: 14.25}),
        (14.5, 14.6, {signal.SIGTERM: 14.5, signal.SIGKILL: 14.5}),
    ],
)
def test_after_a_pause_the_watchdog_waits_for_a_renewal_but_kills_no_later(
    wakes_at: float, renewed_at: float, expected: dict[int, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In virtual time, with a lease of 15 seconds that was last renewed at 0."""
    now = 4.0
    sent: dict[int, float] = {}
    group = command_watchdog.Group(0, 0, 12.0, 14.25)
    monkeypatch.setattr(group, "now", lambda: now)
    monkeypatch.setattr(group, "signal_all", lambda number: sent.setdefault(number, now))
    group.stop_if_due()
    now = wakes_at
    while now < 15:
        if now >= renewed_at:
            group.extend(renewed_at + 12, renewed_at + 14.25)
        now += min(group.stop_if_due(), 0.1)
    sent.pop(signal.SIGCONT, None)
    assert sent == pytest.approx(expected, abs=0.06)


def test_an_overdue_renewal_reaches_the_watchdog_before_its_patience_ends() -> None:
    assert _look_s(boottime() + 1.5, 15) <= 0.1
    assert _look_s(boottime() + 3600, 15) == 1


@pytest.mark.slow
def test_a_suspended_watchdog_does_not_keep_the_command_running(start: Start) -> None:
    started = start("sh", "-c", IGNORES_SIGTERM, ttl=4, renewed=False)
    os.kill(int(started.first_line()), signal.SIGSTOP)
    _, told = started.process.communicate(timeout=60)
    assert told.splitlines()[-1].startswith("True")
    assert started.all_gone(10)


@pytest.mark.slow
def test_the_command_can_read_from_the_terminal_and_be_interrupted() -> None:
    keyboard, terminal = os.openpty()
    take_terminal = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""
    program = (sys.executable, "-c", PROGRAM, "60", "True")
    command = ("sh", "-c", 'read word; echo "got $word"; read word; echo "then $word"; read word')
    process = subprocess.Popen(
        [sys.executable, "-c", take_terminal, *program, *command],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
    )
    os.close(terminal)
    shown = b""

    def shows(text: bytes) -> bool:
        nonlocal shown
        if select.select([keyboard], [], [], 0)[0]:
            shown += os.read(keyboard, 4096)
        return text in shown

    os.write(keyboard, b"one\n")
    eventually(lambda: shows(b"got one"))
    os.write(keyboard, b"\x1atwo\n")  # Ctrl-Z has no effect
    eventually(lambda: shows(b"then two"))
    os.write(keyboard, b"\x03")
    assert process.wait(60) == -signal.SIGINT
    os.close(keyboard)


def catches_sigterm(pid: int) -> bool:
    caught = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
    return bool(int(caught, 16) & 1 << (signal.SIGTERM - 1))


def has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True
