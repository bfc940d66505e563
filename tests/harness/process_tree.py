"""Find the processes below this one, and run a command so that none of them outlives it.

    python -m tests.harness.process_tree COMMAND…

Tests start nodes, brokers and workers, some in sessions of their own. Their fixtures end them, but a test run
that is interrupted may not get that far. Without /proc, they cannot be found.
"""

import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from jobguard.hosts.command_watchdog import adopt_orphans
from tests.harness.missing import HAS_PROC


def family() -> dict[int, list[str]]:
    """Return this process and all below it, each with the fields of /proc/PID/stat after its name."""
    children: dict[int, dict[int, list[str]]] = defaultdict(dict)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{pid}/stat") as stat:  # it may have ended meanwhile
            fields = stat.read().rpartition(")")[2].split()
            children[int(fields[1])][int(pid)] = fields
    found = {os.getpid(): children[os.getppid()][os.getpid()]}
    parents = list(found)
    for pid in parents:
        found |= children[pid]
        parents += children[pid]
    return found


def run_and_clean_up(command: Sequence[str]) -> int:
    """Run a command, kill whatever it has left behind, and return its exit code."""
    adopt_orphans()
    signal.signal(signal.SIGINT, lambda *_: None)  # the terminal sends it to the command, too
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        return _wait_for(subprocess.Popen(command))
    finally:
        _kill_descendants()


def end_family_on_sigterm() -> None:
    """Let SIGTERM also end all processes below this one, as when an editor stops pytest."""

    def end(number: int, _: object) -> None:
        adopt_orphans()
        _kill_descendants()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is end:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    signal.signal(signal.SIGTERM, end)
    os.register_at_fork(after_in_child=restore)


def _kill_descendants() -> None:
    while HAS_PROC and (left := family().keys() - {os.getpid()}):
        for pid in left:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        # Another thread may have collected the last child.
        with suppress(ChildProcessError):
            os.wait()


def _wait_for(process: subprocess.Popen[bytes]) -> int:
    while (ended := os.wait())[0] != process.pid:
        pass  # an orphan, which would otherwise look alive to the test that has killed it
    code = process.returncode = os.waitstatus_to_exitcode(ended[1])
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(run_and_clean_up(sys.argv[1:]))
