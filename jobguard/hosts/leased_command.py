"""Run a command only while its lease lives.

Say that a host loses the store during a backup. Another host takes over when the lease ends, so this backup
must be gone by then. The command and all that it has started first get SIGTERM, and then SIGKILL.

A second process, the watchdog, sends these signals. So they also come if this process is killed, hangs or is
suspended. If the watchdog is killed or hangs, this process sends them.
"""

import errno
import os
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from jobguard.hosts import command_watchdog
from jobguard.hosts.command_output import CommandOutput
from jobguard.hosts.command_watchdog import LEASE, TIMEOUT, Group
from jobguard.hosts.terminal import WANTS_TERMINAL, LentTerminal
from jobguard.system.clock import CLOCK, boottime

NOT_EXECUTABLE = 126
NOT_FOUND = 127
"""The exit codes of shells and `env` for a command that cannot be run."""

NOT_WRITTEN = 125
"""The exit code if the command succeeded, and its output could not be passed on."""

TIMED_OUT = 124
"""The exit code of `timeout` for a command that took too long."""

_LEASE_ENDED = "its lease was not renewed in time"


@dataclass(frozen=True, slots=True)
class CommandEnded:
    """How a command ended.

    - `exit_code` is the command's. If a `signal` ended it, this is the code that a shell gives for that
      signal.
    - `stopped` says why we stopped it, if we did.
    - `error` says why it could not be started, or why its output is incomplete.
    - `output` is the end of what it has written.
    - `timed_out` says that it took longer than --timeout.
    - `cut_short` says that it left processes behind, and we had to stop them.
    """

    exit_code: int
    signal: int = 0
    stopped: str = ""
    error: str = ""
    output: bytes = b""
    timed_out: bool = False
    cut_short: bool = False


class LeasedCommand:
    """A command that runs in a process group of its own, and reads and writes what this process would.

    The lease lives until `until`, on the clock of `boottime`. The last `tail` bytes of output are kept, if
    that is no terminal. With `tail=0` the output does not pass through this process.
    """

    def __init__(
        self, argv: Sequence[str], env: Mapping[str, str], *, until: float, ttl: float, tail: int = 4096
    ) -> None:
        command_watchdog.adopt_orphans()
        command_watchdog.hear_of_children()
        self._ttl = ttl
        self._until = until
        self._leader = 0
        self._status: int | None = None
        self._stopped = ""
        self._cut_short = False
        self._watchdog_hung = False
        self._error = 0
        self._unread = b""
        self._wants_terminal = False
        self._terminal = LentTerminal()
        self._output = CommandOutput(tail)
        orders, self._orders = os.pipe()
        self._reports, reports = os.pipe()
        os.set_blocking(self._orders, False)
        for pipe in (orders, reports):
            os.set_inheritable(pipe, True)
        program = (sys.executable, "-I", "-S", command_watchdog.__file__)
        lease = map(str, (orders, reports, CLOCK, *self._stop_and_kill_at(until)))
        self._watchdog = os.posix_spawn(
            sys.executable,
            (*program, *lease, *argv),
            env,
            file_actions=self._output.file_actions,
            setpgroup=0,
            setsigmask=command_watchdog.IGNORED,
        )
        os.close(orders)
        os.close(reports)
        self._output.start()

    def _stop_and_kill_at(self, until: float) -> tuple[float, float]:
        return until - self._ttl / 5, until - self._ttl / 20

    def extend(self, until: float) -> None:
        """Tell the watchdog that the lease was renewed, and now lives until `until`."""
        if until != self._until:
            self._until = until
            self._order("lease", *self._stop_and_kill_at(until))

    def signal(self, number: int) -> None:
        """Send SIGTERM to the command and all that it has started, or another signal to its process group."""
        self._order("signal", int(number))

    def time_out_in(self, seconds: float) -> None:
        self._order("timeout", seconds)

    def wait(self, timeout: float) -> CommandEnded | None:
        """Return how the command ended, or None if something of it still runs after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        events = select.poll()
        events.register(self._reports, select.POLLIN)
        while True:
            if self._wants_terminal and self._terminal.lend_to(self._leader):
                self._wants_terminal = False
                self.signal(signal.SIGCONT)
            left = deadline - time.monotonic()
            # The watchdog should kill the command a twentieth of the TTL before the lease ends. If it is
            # silent when half of that time is gone, it hangs.
            too_late = self._until - self._ttl / 40 - boottime()
            if events.poll(max(min(left, too_late), 0.0) * 1000):
                if not (text := os.read(self._reports, 4096)):
                    return self._end()
                *lines, self._unread = (self._unread + text).split(b"\n")
                for line in lines:
                    self._note(*line.decode().split())
            elif too_late <= 0:
                self._watchdog_hung = True
                os.kill(self._watchdog, signal.SIGKILL)
            elif left <= 0:
                return None

    def _order(self, *words: object) -> None:
        # A watchdog that was killed needs no orders, and if it hangs, `wait` kills it.
        with suppress(BrokenPipeError, BlockingIOError):
            os.write(self._orders, f"{' '.join(map(str, words))}\n".encode())

    def _note(self, report: str, *values: str) -> None:
        numbers = [int(value) for value in values[:1]]
        match report:
            case "started":
                (self._leader,) = numbers
            case "failed":
                (self._error,) = numbers
            case "suspended":
                self._wants_terminal = numbers[0] in WANTS_TERMINAL
            case "ended":
                self._status, self._stopped = numbers[0], "".join(values[1:])
            case "cut-short":
                self._cut_short = True

    # --- the end ---

    def _end(self) -> CommandEnded:
        _, watchdogs_status = os.waitpid(self._watchdog, 0)
        if watchdogs_status != 0:
            self._stop_without_watchdog()
        self._terminal.take_back_from(self._leader)
        os.close(self._orders)
        os.close(self._reports)
        output = self._output.finish()
        if self._error:
            exit_code = NOT_FOUND if self._error == errno.ENOENT else NOT_EXECUTABLE
            return CommandEnded(exit_code, error=os.strerror(self._error), output=output)
        if self._status is None:
            why = _LEASE_ENDED if self._watchdog_hung else "the process that watched over it was killed"
            return CommandEnded(128 + signal.SIGKILL, signal.SIGKILL, stopped=why, output=output)
        code = os.waitstatus_to_exitcode(self._status)
        if self._stopped == TIMEOUT:
            error = "it was stopped, because it took longer than --timeout"
            return CommandEnded(TIMED_OUT, error=error, output=output, timed_out=True)
        if code == 0 and self._output.error and not self._stopped:
            error = f"its output could not be written: {self._output.error}"
            return CommandEnded(NOT_WRITTEN, error=error, output=output, cut_short=self._cut_short)
        return CommandEnded(
            128 - code if code < 0 else code,
            max(-code, 0),
            stopped=_LEASE_ENDED if self._stopped == LEASE else "",
            output=output,
            cut_short=self._cut_short and not self._stopped,
        )

    def _stop_without_watchdog(self) -> None:
        if not self._leader:
            return
        times = self._stop_and_kill_at(self._until)
        # A shell that has become this process by `exec` may have left children in our process group.
        group = Group(self._leader, CLOCK, *times, spared=os.getpgrp())
        group.stop_in()
        while True:
            group.reap()
            if group.is_gone():
                return
            self._cut_short = True
            time.sleep(group.stop_if_due())
