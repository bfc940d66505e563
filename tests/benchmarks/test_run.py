"""The benchmark itself: it still runs, and it leaves nothing behind.

The crash has to keep to a timetable, so it cannot be tested on a busy machine.
"""

import os
import re
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from benchmarks import burst
from tests.harness import debian

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 900.0

# Dozens of processes start, one after the other.
pytestmark = [pytest.mark.release, pytest.mark.timeout(PATIENCE_S + 60)]


@contextmanager
def benchmark(folder: Path, *arguments: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """The process, and a word that it and all it starts have in their environment."""
    debian.program(*debian.WRK)  # so that the test is skipped if the benchmark could not fetch it
    mark = f"JOBGUARD_TEST_MARK={uuid.uuid4()}"
    name, _, value = mark.partition("=")
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks", "--quick", "--no-peers", f"--folder={folder}", *arguments],
        cwd=ROOT,
        env={**os.environ, name: value},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        yield process, mark
    finally:
        process.kill()
        for pid in marked(mark):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.communicate()


def marked(mark: str) -> list[int]:
    """The processes that carry it and are not over, nor killed and about to be."""
    found = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            carried = mark.encode() in environment.read_bytes().split(b"\0")
            if carried and not is_killed(environment.parent):
                found.append(int(environment.parent.name))
        except OSError:  # of somebody else, or just gone
            continue
    return found


def is_killed(process: Path) -> bool:
    """Whether its SIGKILL is still to be delivered: the host may not have run it since."""
    pending = re.findall(r"^(?:SigPnd|ShdPnd):\s+(\w+)", (process / "status").read_text(), re.MULTILINE)
    return any(int(signals, 16) >> signal.SIGKILL - 1 & 1 for signals in pending)


def test_a_quick_run_measures_each_system() -> None:
    shared = Path("/tmp")  # PostgreSQL may run as a user who cannot enter pytest's folders
    with benchmark(shared, "--only=burst", "--only=tasks", "--only=requests") as (process, mark):
        output, progress = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, progress
        assert not marked(mark)
    for name in (each.name for each in burst.SYSTEMS if not each.kind.peer):
        assert re.search(rf"^\| 50 \| {re.escape(name)} \| [\d.]+ s \|", output, re.MULTILINE)
    assert re.search(r"^\| jobguard, guarded \| \d", output, re.MULTILINE)
    assert re.search(r"^\| range \| 64 \| \d", output, re.MULTILINE)


def test_a_comparison_of_two_builds_charges_a_planted_cost_to_ours(tmp_path: Path) -> None:
    with benchmark(tmp_path, "--against=.", "--nodes=1", "--plant=100") as (process, mark):
        output, progress = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, progress
        assert not marked(mark)
    ((ours, theirs),) = re.findall(r"^\| pool \| ([\d.]+) \| ([\d.]+) \|", output, re.MULTILINE)
    assert float(ours) - float(theirs) > 50


def test_a_run_that_is_interrupted_leaves_nothing_behind(tmp_path: Path) -> None:
    with benchmark(tmp_path, "--only=tasks", "--rounds=1000") as (process, mark):
        assert process.stderr is not None
        assert process.stderr.readline().startswith("round 1 ")  # and the next turn is running
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 130
        assert not marked(mark)
    assert not list(tmp_path.iterdir())
