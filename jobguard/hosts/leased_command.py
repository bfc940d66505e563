"""Run a command only while its lease lives.

The command and all that it starts are stopped before the lease can pass to another host: first with SIGTERM,
then with SIGKILL. A second process, the watchdog, does this, so it also happens if this process is killed,
hangs or is suspended. If the watchdog is killed or hangs, this process does it.
"""

import errno
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from threading import Thread

from jobguard.hosts import command_watchdog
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

_RELAY = """
import os
with open(1, "wb") as target:
    while data := os.read(0, 65536):
        target.write(data)
        target.flush()
"""
"""This does the work of `cat`, which an image with nothing but Python lacks."""

_LEASE_ENDED = "its lease was not renewed in time"


@dataclass(frozen=True, slots=True)
class CommandEnded:
    """How a command ended, and the end of what it had written.

    If a `signal` ended it, the exit code is the one that a shell gives for that signal. `stopped` says why we
    stopped it, if we did. `error` says why it could not be started, or why its output is incomplete.
    `cut_short` means that it left processes behind, and we had to stop them.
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
        self._output = _Output(tail)
        orders, self._orders = os.pipe()
        self._reports, reports = os.pipe()
        os.set_blocking(self._orders, False)
        for each in (orders, reports):
            os.set_inheritable(each, True)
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


class _Output:
    """Passes on what a command writes to stdout and stderr, and keeps its end."""

    def __init__(self, tail: int) -> None:
        self._size = tail
        self._tail = b""
        # This says why stdout is incomplete. It is set only if stdout goes elsewhere than stderr.
        self.error = ""
        # For each pipe from the command, this has the descriptor to which its output goes.
        self._targets: dict[int, int] = {}
        self._pipes: dict[tuple[int, int], tuple[int, int]] = {}
        self.file_actions: list[tuple[int, int, int]] = []
        for target in (1, 2):
            if tail and not os.isatty(target):
                self._capture(target)

    def _capture(self, target: int) -> None:
        # If both go to the same place, they share a pipe, which keeps their order.
        place = os.fstat(target)
        same = (place.st_dev, place.st_ino)
        if same not in self._pipes:
            self._pipes[same] = os.pipe()
            self._targets[self._pipes[same][0]] = target
        self.file_actions.append((os.POSIX_SPAWN_DUP2, self._pipes[same][1], target))

    def start(self) -> None:
        """Begin to pass on the output, once the command has the other ends of the pipes."""
        for _, theirs in self._pipes.values():
            os.close(theirs)
        self._ended, self._end = os.pipe()
        self._thread = Thread(target=self._pass_on, name="jobguard-output", daemon=True)
        self._thread.start()

    def finish(self) -> bytes:
        """Return the end of the output, after all of it was passed on."""
        os.close(self._end)
        self._thread.join()
        os.close(self._ended)
        return self._tail

    def _pass_on(self) -> None:
        events = select.poll()
        events.register(self._ended, 0)
        for pipe in self._targets:
            os.set_blocking(pipe, False)
            events.register(pipe, select.POLLIN)
        open_pipes = set(self._targets)
        while open_pipes:
            ready = {pipe for pipe, _ in events.poll()}
            for pipe in ready & open_pipes:
                if not self._pass_on_some(pipe):
                    events.unregister(pipe)
                    os.close(pipe)
                    open_pipes.remove(pipe)
            if self._ended in ready:
                break
        for pipe in open_pipes:
            self._pass_on_rest(pipe)
            os.close(pipe)

    def _pass_on_rest(self, pipe: int) -> None:
        """Empty a pipe after the command's end, or leave it to a relay if a daemon still has its other end.

        Without a reader, the daemon would die of SIGPIPE.
        """
        events = select.poll()
        events.register(pipe, select.POLLIN)
        if any(event & select.POLLIN for _, event in events.poll(0)) and not self._pass_on_some(pipe):
            return
        if any(event & select.POLLHUP for _, event in events.poll(0)):
            while self._pass_on_some(pipe):
                pass
            return
        os.set_blocking(pipe, True)
        # `os.posix_spawn` would not do: it cannot begin a session in a Python built for an old C library.
        relay = subprocess.Popen(
            (sys.executable, "-I", "-S", "-c", _RELAY),
            stdin=pipe,
            stdout=self._targets[pipe],
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        # The relay is meant to outlive this process, so Python must not warn that it still runs.
        relay.returncode = 0

    def _pass_on_some(self, pipe: int) -> bool:
        """Pass on what is in the pipe. Returns False if no more will come, or if it is not wanted."""
        chunk = os.read(pipe, 65536)
        self._tail = (self._tail + chunk)[-self._size :]
        target = self._targets[pipe]
        try:
            return bool(chunk) and _write(target, chunk)
        # A full disk need not end the command.
        except OSError as error:
            # If stdout shares its place with stderr, it is only a log, and its loss is no failure.
            if target == 1 and len(self._pipes) == len(self.file_actions):
                self.error = os.strerror(error.errno or 0)
            return True


def _write(target: int, data: bytes) -> bool:
    """Write all of `data`. Returns False if its reader has gone."""
    while data:
        try:
            data = data[os.write(target, data) :]
        except BrokenPipeError:
            return False
        # Another program has made the pipe or terminal non-blocking.
        except BlockingIOError:
            select.select([], [target], [])
    return True
