"""Run the command of `jobguard hold`, and pass on the signals that end processes.

Without a terminal, the command leads a process group of its own. So it gets each signal from this process
alone, whether the sender has signalled this process or its whole group. On a terminal, the command stays in
its caller's group, so that Ctrl-C, Ctrl-Z and questions work as they do without a hold.

Invariant: after a signal, the command has ended only when all its processes have gone.
"""

import errno
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from types import FrameType

from jobguard.cli.foreground_command import ENDING, EndedBySignal
from jobguard.hosts.command_watchdog import Group, adopt_orphans, descendants, hear_of_children
from jobguard.system.clock import CLOCK
from jobguard.system.terminal import foreground_group

_LOOK_S = 0.05
_TYPED = (signal.SIGINT, signal.SIGQUIT)


class HeldCommand:
    """A command that may start later. Until then, signals are only noted, so that the hold ends in order."""

    def __init__(self) -> None:
        self._received: list[int] = []
        self._to_pass_on: list[int] = []
        self._shares_group = False

    def __enter__(self) -> HeldCommand:
        # A signal that is ignored stays so. `nohup` ignores SIGHUP, for this process and the command.
        heeded = [number for number in ENDING if signal.getsignal(number) is not signal.SIG_IGN]
        self._handlers = {number: signal.signal(number, self._on_signal) for number in heeded}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._received.append(number)
        # The terminal has sent Ctrl-C to the command, too, and a second one could cut its clean-up short.
        if not (self._shares_group and number in _TYPED and foreground_group() == os.getpgrp()):
            self._to_pass_on.append(number)

    def check_signals(self) -> None:
        if self._received:
            raise EndedBySignal(self._received[0])

    def start(self, argv: Sequence[str], env: Mapping[str, str]) -> None:
        """Start the command. Raises OSError if it cannot be run, and EndedBySignal after a signal."""
        self.check_signals()
        on_terminal = foreground_group() is not None
        # A shell that has become this process by `exec` may have left children, which are not the command's.
        others = descendants().keys()
        # Ctrl-C may end a script before this process hears of it, and the script's children must stay ours.
        if on_terminal:
            adopt_orphans()
        hear_of_children()
        # The command may name a file that the shell has opened, as in `psql -f <(...)`.
        spawn = partial(subprocess.Popen, env=env, process_group=None if on_terminal else 0, close_fds=False)
        try:
            self._process = spawn(argv)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
            # The file is a script without `#!`, which a shell runs.
            self._process = spawn(["/bin/sh", "-c", 'exec "$@"', "sh", *argv])
        self._shares_group = on_terminal
        spared = 0 if on_terminal else os.getpgrp()
        self._group = Group(self._process.pid, CLOCK, inf, inf, spared=spared, others=others)

    def wait(self, timeout_s: float) -> int | None:
        """Return the exit code, which is negative for a signal. Return None if it has not ended yet."""
        deadline = time.monotonic() + timeout_s
        while not self._has_ended():
            if time.monotonic() >= deadline:
                return None
            time.sleep(_LOOK_S)
        return self._process.returncode

    def _has_ended(self) -> bool:
        while self._to_pass_on:
            self._pass_on(self._to_pass_on.pop(0))
        # This also reaps adopted orphans, because a script may wait until its daemon's process id is gone.
        self._group.reap()
        if self._group.status is not None:
            self._process.returncode = os.waitstatus_to_exitcode(self._group.status)
        if (code := self._process.returncode) is None:
            return False
        # A script that ends by itself may leave a server running, so do not wait for its children. But do
        # wait if a signal has ended it.
        return (not self._received and code >= 0) or self._group.is_gone()

    def _pass_on(self, number: int) -> None:
        adopt_orphans()
        for sent in (number, signal.SIGCONT):
            # Only Linux lists the command's processes.
            if self._shares_group and not descendants():
                self._process.send_signal(sent)
            else:
                self._group.signal_all(sent)
