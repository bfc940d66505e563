"""Hosts whose clocks differ, and that start `jobguard run` as cron does.

Each host is a process that forks `jobguard run`, so that it need not import everything again. Debian's
libfaketime moves its clock, and those of all that it starts.
"""

import gc
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.harness import debian


@dataclass
class Host:
    process: subprocess.Popen[str]
    ahead_s: float  # of the real time

    def start(self, *arguments: str) -> None:
        """Start `jobguard run` with these arguments."""
        assert self.process.stdin is not None
        print(json.dumps(arguments), file=self.process.stdin, flush=True)

    def has(self, pid: int) -> bool:
        return os.getsid(pid) == self.process.pid

    def is_idle(self) -> bool:
        return not any(self.started())

    def kill_all(self) -> None:
        """Kill all that the host has started, as if it had lost its power."""
        for pid in self.started():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def started(self) -> Iterator[int]:
        """Return the processes that the host has started, and all of theirs."""
        for each in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError):
                if each.name != str(self.process.pid) and self.has(int(each.name)):
                    yield int(each.name)


def parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@contextmanager
def hosts(endpoints: Sequence[str], ahead_s: Sequence[float], log: Path) -> Iterator[list[Host]]:
    """Run a host for each clock. What `jobguard run` writes there goes to `log`."""
    (faketime,) = debian.program(*debian.FAKETIME).rglob("libfaketimeMT.so.1")
    started: list[Host] = []
    try:
        with log.open("ab") as output:
            for seconds in ahead_s:
                process = subprocess.Popen(
                    [sys.executable, "-m", __name__],
                    env={
                        **os.environ,
                        "JOBGUARD_ENDPOINTS": ",".join(endpoints),
                        "LD_PRELOAD": str(faketime),
                        "FAKETIME": f"{seconds:+f}",
                        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                    },
                    text=True,
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
                started.append(Host(process, seconds))
        yield started
    finally:
        for host in started:
            host.kill_all()
            host.process.kill()
            host.process.communicate()


def _serve() -> list[str]:
    """Fork for each line. Return the arguments in the new process."""
    signal.signal(signal.SIGCHLD, _collect)
    for line in sys.stdin:
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            return ["run", *json.loads(line)]
    sys.exit()


def _collect(*_: object) -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG) != (0, 0):
            pass


if __name__ == "__main__":
    from jobguard.cli import main, run, run_once  # noqa: F401 - so that the new processes have them

    # libfaketime 0.9.10 lets `time.sleep` fail if it does not move the monotonic clock, too. If it moves
    # that, locks with a timeout wait for ever.
    time.sleep = lambda seconds: select.select([], [], [], seconds)  # type: ignore[assignment,return-value]
    gc.freeze()  # or else each new process would copy all memory to collect its garbage
    main(_serve(), "jobguard")
