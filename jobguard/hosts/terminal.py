"""Lend this process's terminal to a command that runs in a process group of its own.

Say that the command asks for a password. Only the foreground process group may read from a terminal, so the
kernel suspends the command. Its parent then makes it the foreground group, and resumes it.
"""

import os
import signal

WANTS_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU, signal.SIGTSTP)
"""SIGTSTP is included, so that Ctrl-Z has no effect. A suspended command would keep its lease forever."""


class LentTerminal:
    def __init__(self) -> None:
        self._descriptor: int | None = None

    def lend_to(self, group: int) -> bool:
        """Return whether the process group has the terminal now. A background process has none to lend."""
        if self._descriptor is None:
            self._descriptor = os.open("/dev/tty", os.O_RDWR)
        foreground = os.tcgetpgrp(self._descriptor)
        if foreground == os.getpgrp():
            os.tcsetpgrp(self._descriptor, group)
        return foreground in (os.getpgrp(), group)

    def take_back_from(self, group: int) -> None:
        if self._descriptor is None:
            return
        # Block SIGTTOU, or the terminal would suspend this process, which is still in the background.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        if os.tcgetpgrp(self._descriptor) == group:
            os.tcsetpgrp(self._descriptor, os.getpgrp())
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        os.close(self._descriptor)
