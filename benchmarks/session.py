"""Folders and processes that end with their use, also after a failure or Ctrl-C, and what they cost."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PATIENCE_S = 120.0
ON_DISK = Path("/var/tmp")  # /tmp may be memory, where a sync costs nothing


@dataclass
class Session:
    folder: Path  # all systems keep their data below it, so they have the same disk
    start_s: dict[object, float] = field(default_factory=dict)  # how long a start needs, as learned so far

    @contextmanager
    def new_folder(self) -> Iterator[Path]:
        with _folder_in(self.folder) as folder:
            yield folder


@contextmanager
def new_session(parent: Path = ON_DISK) -> Iterator[Session]:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # or the processes would outlive this one
    with _folder_in(parent.resolve()) as folder:
        yield Session(folder)


@contextmanager
def _folder_in(parent: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="jobguard-bench-", dir=parent) as folder:
        os.chmod(folder, 0o711)  # PostgreSQL may run as another user
        yield Path(folder)


@contextmanager
def child(
    command: Sequence[str | Path], log: Path, end_with: signal.Signals = signal.SIGKILL, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in a process group of its own, and end the whole group afterwards."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0, **options
        )
    try:
        yield process
    finally:
        if process.returncode is None:  # otherwise its id may be another process's by now
            os.killpg(process.pid, end_with)
            process.wait()


def output_of(command: Sequence[str | Path], **options: Any) -> str:
    """Run a command to its end. If it fails, the benchmark ends with its output."""
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False, **options)
    if ended.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{ended.stdout}{ended.stderr}")
    return str(ended.stdout)


def own_cpu_s(pid: int) -> float:
    return sum(_ticks(pid)[:2]) / os.sysconf("SC_CLK_TCK")


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and all its descendants, including those that have ended."""
    total = sum(_ticks(pid)) / os.sysconf("SC_CLK_TCK")
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            total += sum(cpu_s(int(each)) for each in children.read_text().split())
    return total


def _ticks(pid: int) -> list[int]:
    """Return the user and system time of a process, and then of the children that it has reaped."""
    try:
        after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]
    except FileNotFoundError, ProcessLookupError:  # it has ended, and now counts for its parent
        return []
    return [int(each) for each in after_name.split()[11:15]]


def memory_mib(pid: int) -> float:
    """Return the memory that a process has of its own, without pages of files."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024
