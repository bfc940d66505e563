"""Run the command of `jobguard hold`, and pass on the signals that end processes.

The command leads a process group of its own. So it gets each signal from this process alone, whether the
sender has signalled this process or its whole group.

Invariant: after a signal, the command has ended only when all its processes have gone.
"""

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from types import FrameType

from jobguard.cli.foreground_command import ENDING, EndedBySignal
from jobguard.hosts.command_watchdog import Group, adopt_orphans
from jobguard.hosts.terminal import WANTS_TERMINAL, LentTerminal
from jobguard.system.clock import CLOCK

_LOOK_S = 0.05


class HeldCommand:
    """A command that may start later. Until then, signals are only noted, so that the hold ends in order."""

    def __init__(self) -> None:
        self._received: list[int] = []
        self._passed_on = 0
        self._terminal, self._wants_terminal = LentTerminal(), False

    def __enter__(self) -> "HeldCommand":
        # A signal that is ignored stays so. `nohup` ignores SIGHUP, for this process and the command.
        heeded = [each for each in ENDING if signal.getsignal(each) is not signal.SIG_IGN]
        self._handlers = {each: signal.signal(each, self._on_signal) for each in heeded}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._received.append(number)

    def check_signals(self) -> None:
        if self._received:
            raise EndedBySignal(self._received[0])

    def start(self, argv: Sequence[str], env: Mapping[str, str]) -> None:
        """Start the command. Raises OSError if it cannot be run, and EndedBySignal after a signal."""
        self.check_signals()
        self._process = subprocess.Popen(argv, env=env, process_group=0)
        self._group = Group(self._process.pid, CLOCK, inf, inf, spared=os.getpgrp())

    def wait(self, timeout_s: float) -> int | None:
        """Return the exit code, which is negative for a signal. Return None if it has not ended yet."""
        deadline = time.monotonic() + timeout_s
        while not self._has_ended():
            if time.monotonic() >= deadline:
                return None
            time.sleep(_LOOK_S)
        self._terminal.take_back_from(self._process.pid)
        return self._process.returncode

    def _has_ended(self) -> bool:
        for number in self._received[self._passed_on :]:
            adopt_orphans()
            self._group.signal_all(number)
            self._group.signal_all(signal.SIGCONT)
            self._passed_on += 1
        if self._process.returncode is None:
            self._look_at_leader()
        if (code := self._process.returncode) is None:
            return False
        # A script that ends by itself may leave a server running, so do not wait for its children. But do
        # wait if a signal has ended it, because Ctrl-C may have come directly from the terminal.
        if not self._received and code >= 0:
            return True
        self._group.reap()
        return self._group.is_gone()

    def _look_at_leader(self) -> None:
        leader = self._process.pid
        found, status = os.waitpid(leader, os.WNOHANG | os.WUNTRACED)
        if found and os.WIFSTOPPED(status):
            self._wants_terminal = os.WSTOPSIG(status) in WANTS_TERMINAL
        elif found:
            self._process.returncode = os.waitstatus_to_exitcode(status)
        if self._wants_terminal:
            # Without a terminal, a person has suspended the command, and will resume it.
            with suppress(OSError):
                if self._terminal.lend_to(leader):
                    self._wants_terminal = False
                    os.killpg(leader, signal.SIGCONT)
