"""Read the commands of a page of the manual, and run them in a shell as a reader would."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path


def blocks(section: str, kind: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


def steps(block: str) -> list[list[str]]:
    """Return each command with the lines that it prints."""
    return [step.splitlines() for step in block.removeprefix("$ ").split("\n$ ")]


def shows(printed: str, lines: list[str]) -> bool:
    """Whether all `lines` of the manual were printed. In them, `…` stands for any text."""
    return all(re.search(".*".join(map(re.escape, line.split("…"))), printed) for line in lines)


class Shell:
    """One shell for all commands, because later ones use the variables and jobs of earlier ones."""

    def __init__(self, folder: Path) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.process = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env={**os.environ, "PATH": path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, command: str) -> tuple[int, str]:
        """Run `command`, and return its exit code and what it has printed."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{command}\nprintf '\\n%s\\n=done=\\n' $?\n")
        self.process.stdin.flush()
        printed, _, code = "".join(iter(self.process.stdout.readline, "=done=\n"))[:-1].rpartition("\n")
        print(f"$ {command}\n{printed}")  # pytest shows it if the test fails
        return int(code), printed

    def says(self, command: str, lines: list[str]) -> bool:
        """Run `command`, and return whether it prints each of `lines`."""
        _, printed = self.run(command)
        return shows(printed, lines)

    def running(self) -> list[int]:
        """Return the processes that the shell has started, at any depth, and that have not ended.

        They are in its session, or in that of a child which it has started with `setsid`.
        """
        session_of, ours = {}, {self.process.pid}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with suppress(FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
                state, parent, _, session, *_ = stat.read_bytes().rpartition(b")")[2].split()
                if int(parent) == self.process.pid:
                    ours.add(int(session))
                if state != b"Z":
                    session_of[int(stat.parent.name)] = int(session)
        return [pid for pid, session in session_of.items() if session in ours and pid != self.process.pid]

    def close(self) -> None:
        """Kill the shell, and all that it has started."""
        started = self.running()
        os.killpg(self.process.pid, signal.SIGKILL)
        for pid in {*started, *self.running()}:  # with job control, each job has a process group of its own
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.communicate()
