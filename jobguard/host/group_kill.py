"""Have the kernel kill this process's group when this process dies, even by SIGKILL. Needs Linux.

A process can ask for a signal when the other end of a pipe is closed, and choose both the signal and the
process group that gets it. This process holds both ends of such a pipe. When it dies, the kernel closes one
end first, and the other end then sends SIGKILL to the group.

So no second process is needed, which would cost memory and could be killed first. command_watchdog.py can do
more, but only because it is the parent of what it watches.

Invariant: no other process keeps the pipe open, and only a group that this process leads is killed.
"""

import fcntl
import os
import signal
import sys

_ends: list[int] = []


def arm() -> None:
    """Kill the process group that this process leads, when this process ends in any way."""
    if sys.platform == "linux" and not _ends and os.getpgrp() == os.getpid():
        _ends.extend(os.pipe())  # `exec` closes them
        for end in _ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def disarm() -> None:
    """Let the group outlive this process."""
    for end in _ends:
        fcntl.fcntl(end, fcntl.F_SETFL, 0)
    _close()


def _close() -> None:
    while _ends:
        os.close(_ends.pop())


os.register_at_fork(after_in_child=_close)  # not `disarm`, because a child shares the flags with its parent
