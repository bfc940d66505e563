"""One run of the benchmark: its stores, its processes, what it measured so far.

Place in the house   __main__ -> families (requests, watching, locks, growth, …) -> session -> harness.stores
Gives                stores on an empty folder and a quiet disk; child processes that end with their use
Never                leaves a process behind, also after a failure or Ctrl-C
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import IO

from benchmarks.other_builds import OtherBuild
from benchmarks.plan import Plan
from benchmarks.results import Results, Row, Sample
from tests.harness.stores import KINDS, Cluster, Kind, Node, eventually, leader_of, running

ROOT = Path(__file__).resolve().parent.parent
PATIENCE_S = 120.0


@dataclass
class Session:
    plan: Plan
    folder: Path  # on the disk that is measured
    results: Results = field(default_factory=Results)
    round: int = 0
    _begin: float = field(default_factory=time.monotonic)
    _number: Iterator[int] = field(default_factory=count)
    _kept: dict[tuple[str, int], Cluster] = field(default_factory=dict)
    _stack: ExitStack = field(default_factory=ExitStack)

    def close(self) -> None:
        self._stack.close()

    def turns(self, nodes: int = 3, others: Sequence[OtherBuild] = ()) -> Iterator[tuple[str, Cluster]]:
        """Start each store in turn, alone on the machine, and yield it with its name in the report.

        Each round begins with another one, because the first may find the disk busy with what was before.
        """
        builds: list[tuple[Kind, OtherBuild | None]] = [(kind, None) for kind in KINDS]
        builds += [("jobguard", other) for other in others]
        first = (self.round - 1) % len(builds)
        for kind, other in (*builds[first:], *builds[:first]):
            with self.store(kind, nodes, other) as cluster:
                yield other.name if other else kind, cluster

    @contextmanager
    def store(self, kind: Kind, nodes: int = 3, other: OtherBuild | None = None) -> Iterator[Cluster]:
        name, program = (other.name, other.program) if other else (kind, ())
        if self.plan.fresh_stores:
            os.sync()  # what others left unwritten is not this one's burden
            folder = self.new_folder()
            with running(kind, folder, nodes, self.plan.flags, program=program) as cluster:
                yield cluster
            shutil.rmtree(folder)  # a million keys of three nodes, in each round
            return
        if (name, nodes) not in self._kept:
            started = running(kind, self.new_folder(), nodes, self.plan.flags, program=program)
            self._kept[name, nodes] = self._stack.enter_context(started)
        yield self._kept[name, nodes]

    def new_folder(self) -> Path:
        folder = self.folder / str(next(self._number))
        folder.mkdir()
        return folder

    def record(self, row: Row, subject: str, sample: Sample) -> None:
        self.results.record(row, subject, sample)
        numbers = ", ".join(f"{quantity} {value:,.2f}" for quantity, value in sample.items())
        self.say(f"{row}: {subject} {numbers}")

    def say(self, what: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._begin), 60)
        print(
            f"{minutes:2}:{seconds:02} round {self.round}/{self.plan.rounds}  {what}",
            file=sys.stderr,
            flush=True,
        )


def leader(cluster: Cluster) -> Node:
    return leader_of(cluster.nodes)


def node_memory_mib(node: Node) -> float:
    assert node.process is not None
    return memory_mib(node.process.pid)


def memory_mib(pid: int) -> float:
    """What the process has of its own: pages of files, which etcd maps and SQLite reads, are left out."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def nodes_processor_s(cluster: Cluster) -> float:
    """How much processor time the nodes have taken since they began."""
    return sum(processor_s(node.process.pid) for node in cluster.nodes if node.process)


def processor_s(pid: int) -> float:
    after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    ticks = int(after_name[11]) + int(after_name[12])  # in user mode and in the kernel
    return ticks / os.sysconf("SC_CLK_TCK")


# --- child processes ------------------------------------------------------------------------------


@contextmanager
def child(
    command: Sequence[str],
    *,
    output: IO[bytes] | None = None,
    environment: Mapping[str, str] | None = None,
) -> Iterator[subprocess.Popen[str]]:
    """A process of ours, gone by the end with all it started. A terminal's Ctrl-C is for us, not for it.

    Without a file for all it says, what it prints is a pipe.
    """
    process = subprocess.Popen(
        command,
        cwd=ROOT,
        env=environment,
        stdout=output or subprocess.PIPE,
        stderr=output,
        text=True,
        process_group=0,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def output_of(command: Sequence[str], seconds: float | None = None) -> str:
    """What it printed; with `seconds` it is told to stop (SIGINT) after that time."""
    with child(command) as process:
        if seconds is not None:
            eventually(lambda: catches(process, signal.SIGINT), PATIENCE_S, f"the begin of {command[0]}")
            with suppress(subprocess.TimeoutExpired):
                process.wait(seconds)
            process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=PATIENCE_S)
        if process.returncode:
            raise SystemExit(f"{' '.join(command)} ended with {process.returncode}:\n{output}")
    return output


def catches(process: subprocess.Popen[str], number: signal.Signals) -> bool:
    """Whether that signal is no longer the end of it; or the process is over."""
    if process.poll() is not None:
        return True
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    caught = next(int(line.split()[1], 16) for line in lines if line.startswith("SigCgt:"))
    return bool(caught >> number - 1 & 1)


def module(name: str, *arguments: object) -> list[str]:
    """The command that runs a module of ours."""
    return [sys.executable, "-m", f"benchmarks.{name}", *map(str, arguments)]
