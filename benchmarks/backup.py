"""What a backup costs a leader that takes puts, compared with an earlier build: `make bench ARGS=backup`.

Each build gets three nodes with the same keys, and their leaders are backed up in turns.
"""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import other_builds, scale
from jobguard_store.backup.commands import download
from tests.harness.stores import Cluster, Node, leader_of

RATIO_MAX = 2.0
MORE_MB_MAX = 50


class BackupCost(NamedTuple):
    seconds: float
    peak_mb: float
    elections: int


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--value-bytes", type=int, default=400, help="400 is about the size of a verdict")
    parser.add_argument("--rate", type=int, default=100, help="puts per second during a backup")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--against", default="c0f79744", help="a commit, or another checkout's folder")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    scale.VALUE = options.value_bytes * b"v"
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-backup-")))
        programs = {
            "ours": (sys.executable, "-m", "jobguard_store"),
            "theirs": other_builds.built(options.against, folder).program,
        }
        clusters = [
            started(folder / name, program, options.keys, stack) for name, program in programs.items()
        ]
        rounds = [
            [measure(nodes, folder / "backup", options.rate, options.keys) for nodes in clusters]
            for _ in range(options.rounds)
        ]
    return 0 if report(rounds) else 1


def started(folder: Path, program: tuple[str, ...], keys: int, stack: ExitStack) -> list[Node]:
    data = scale.built(folder, keys, 0)
    first, *others = nodes = scale.three_nodes(folder, (data / scale.URL).read_text())
    stack.callback(Cluster("jobguard", nodes).stop)
    for node in nodes:
        node.command[:3] = program
    shutil.move(data, scale.data_dir(first))
    first.start()
    first.wait_until_ready(scale.PATIENCE_S)
    for node in others:
        scale.join(node, first)
    return nodes


def measure(nodes: list[Node], file: Path, rate: int, keys: int) -> BackupCost:
    leader = leader_of(nodes)
    term = int(leader.status()["raftTerm"])
    assert leader.process
    # This makes Linux forget the process's peak of memory.
    Path(f"/proc/{leader.process.pid}/clear_refs").write_text("5")
    with scale.Writers([leader.url], rate, keys):
        began = time.monotonic()
        download([leader.url], file, lambda *_: None)
        seconds = time.monotonic() - began
    file.unlink()
    return BackupCost(seconds, scale.memory(leader, "VmHWM") / 1e6, int(leader.status()["raftTerm"]) - term)


def report(rounds: list[list[BackupCost]]) -> bool:
    """Print the table, and return whether all goals are met."""
    ratios = [ours.seconds / theirs.seconds for ours, theirs in rounds]
    more_mb = max(ours.peak_mb - theirs.peak_mb for ours, theirs in rounds)
    elections = sum(ours.elections for ours, _ in rounds)
    spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print("| | measured | to reach |\n|---|---|---|")
    goals = [
        scale.row("a backup, s", f"{median(ours.seconds for ours, _ in rounds):.1f}"),
        scale.row("its ratio to the other build", spread, str(RATIO_MAX), median(ratios) <= RATIO_MAX),
        scale.row("more memory at the peak, MB", f"{more_mb:.0f}", str(MORE_MB_MAX), more_mb < MORE_MB_MAX),
        scale.row("elections", str(elections), "0", not elections),
    ]
    return all(goals)


if __name__ == "__main__":
    sys.exit(main())
