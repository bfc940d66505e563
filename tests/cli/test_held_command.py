"""On a terminal, the command of a hold gets keys and signals as it would without the hold."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

pytestmark = pytest.mark.slow

HOLD = """
import os, sys
from jobguard.cli.held_command import HeldCommand

os.login_tty(0)
with HeldCommand() as command:
    script = ["sh", "-c", '"$@" && echo next step', "sh", sys.executable, "-S", "-c", sys.argv[1]]
    command.start(script, os.environ)
    print("ended with", command.wait(300), flush=True)
"""

MIGRATION = """
import os, signal
ending = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, ending)
print("in its caller's group:", os.getpgrp() == os.getsid(0) == os.tcgetpgrp(0), flush=True)
signal.sigwait(ending)
print("twice" if signal.sigtimedwait(ending, 0.5) else "once", flush=True)
"""

RESTART = """
import os
os.system("daemon=$(sleep 600 >&2 & echo $!); kill $daemon; "
          "for n in $(seq 600); do kill -0 $daemon 2>&- || exec echo gone; sleep 0.1; done")
"""


@dataclass
class Terminal:
    hold: subprocess.Popen[bytes]
    keyboard: int

    def line(self) -> str:
        text = b""
        while not text.endswith(b"\n"):
            assert select.select([self.keyboard], [], [], 300)[0], text
            text += os.read(self.keyboard, 1)
        return text.decode().strip().removeprefix("^C")


@pytest.fixture
def terminal(request: pytest.FixtureRequest) -> Iterator[Terminal]:
    ours, theirs = os.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, getattr(request, "param", MIGRATION)], stdin=theirs
    ) as hold:
        yield Terminal(hold, ours)
        hold.kill()
    os.close(ours)
    os.close(theirs)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "kill"])
def test_a_script_stays_in_its_callers_group_and_gets_a_signal_once(terminal: Terminal, number: int) -> None:
    assert terminal.line() == "in its caller's group: True"
    if number == signal.SIGINT:
        os.write(terminal.keyboard, b"\x03")
    else:
        terminal.hold.send_signal(number)
    assert [terminal.line(), terminal.line()] == ["once", f"ended with {-number}"]


@pytest.mark.parametrize("terminal", [RESTART], indirect=True, ids=["restart"])
def test_a_script_sees_that_its_daemon_has_gone(terminal: Terminal) -> None:
    assert [terminal.line() for _ in range(3)] == ["gone", "next step", "ended with 0"]
