"""Each test is in one tier, the first tier starts no process, and only a timeout is ever repeated."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness import failures
from tests.harness.forked import ROOT
from tests.harness.patience import PATIENCE_S

pytestmark = pytest.mark.slow

SORTED = """
import pytest

@pytest.mark.parametrize("kind", ["jobguard", "postgres", "etcd"])
def test_plain(kind): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.slow
@pytest.mark.promise
@pytest.mark.parametrize("kind", ["postgres", "etcd"])
def test_promise(kind): pass

@pytest.mark.release
def test_release(): pass
"""

STARTING = """
import contextlib, os, subprocess, pytest

def test_unmarked():
    subprocess.run(["true"])

def test_hidden():
    with contextlib.suppress(BaseException):
        os.fork() or os._exit(0)

@pytest.mark.promise
def test_marked():
    subprocess.run(["true"])
"""

TERMINATED = """
import os, pathlib, signal, subprocess, pytest

@pytest.mark.promise
def test_stopped(worker_id):
    server = subprocess.Popen(["sleep", "300"], start_new_session=True)
    pathlib.Path("pid").write_text(str(server.pid))
    os.kill(os.getpid() if worker_id == "master" else os.getppid(), signal.SIGTERM)
    server.wait()
"""

FAILS_ONCE = """
import pathlib, pytest
from tests.harness.patience import OutOfTime

@pytest.mark.{marker}
def test_once():
    tried = pathlib.Path(__file__).with_name("tried")
    if not tried.exists():
        tried.touch()
        raise {error}()
"""


def pytest_on(folder: Path, source: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "test_it.py").write_text(source)
    (folder / "pytest.ini").write_text(f"[pytest]\naddopts = -p tests.conftest\npythonpath = {ROOT}\n")
    command = [sys.executable, "-m", "pytest", "-rA", *arguments]
    return subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )


@pytest.mark.parametrize(
    ("arguments", "tests"),
    [
        ("--tier=first", {"plain[jobguard]", "promise[postgres]"}),
        ("--tier=slow", {"plain[postgres]", "slow"}),
        ("--tier=release", {"plain[etcd]", "promise[etcd]", "release"}),
        ("--tier=all -k plain", {"plain[jobguard]", "plain[postgres]", "plain[etcd]"}),
        ("", {"plain[jobguard]", "promise[postgres]"}),
        ("test_it.py", {"plain[jobguard]", "promise[postgres]"}),
        ("test_it.py::test_release test_it.py::test_plain[etcd]", {"release", "plain[etcd]"}),
        ("test_it.py::test_promise", {"promise[postgres]", "promise[etcd]"}),
    ],
)
def test_markers_and_stores_choose_the_tier(tmp_path: Path, arguments: str, tests: set[str]) -> None:
    ran = pytest_on(tmp_path, SORTED, *arguments.split())
    assert set(re.findall(r"^PASSED \S+::test_(\S+)", ran.stdout, re.MULTILINE)) == tests, ran.stdout


def test_a_named_file_runs_its_earliest_tier(tmp_path: Path) -> None:
    source = SORTED.replace("@pytest.mark.promise\n", "") + "pytestmark = pytest.mark.slow\n"
    assert "4 passed, 3 deselected" in pytest_on(tmp_path, source, "test_it.py").stdout


def test_a_virtual_environment_is_not_searched_for_markers(tmp_path: Path) -> None:
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv" / "test_of_a_package.py").write_bytes(b"# coding: latin-1\n# \xe9\n")
    assert "2 passed" in pytest_on(tmp_path, SORTED).stdout


@pytest.mark.parametrize("workers", [0, 1])
def test_sigterm_leaves_no_process_behind(tmp_path: Path, workers: int) -> None:
    ran = pytest_on(tmp_path, TERMINATED, f"--numprocesses={workers}")
    assert ran.returncode == -signal.SIGTERM
    assert (tmp_path / "pid").read_text() not in os.listdir("/proc")


def test_an_unmarked_test_that_starts_a_process_names_its_marker(tmp_path: Path) -> None:
    ran = pytest_on(tmp_path, STARTING)
    assert re.findall(r"^FAILED \S+::test_(\w+)", ran.stdout, re.MULTILINE) == ["unmarked", "hidden"]
    assert "Mark it with @pytest.mark.slow" in ran.stdout


@pytest.mark.parametrize(
    ("tier", "marker", "error", "is_repeated"),
    [
        ("slow", "slow", "OutOfTime", True),
        ("slow", "slow", "AssertionError", False),
        ("first", "promise", "OutOfTime", False),
    ],
)
def test_only_a_timeout_outside_the_first_tier_is_repeated(
    tmp_path: Path, tier: str, marker: str, error: str, is_repeated: bool
) -> None:
    ran = pytest_on(tmp_path, FAILS_ONCE.format(marker=marker, error=error), f"--tier={tier}")
    is_named = "passed only when they were repeated:\n  test_it.py::test_once" in ran.stdout
    assert (ran.returncode, is_named) == (0 if is_repeated else 1, is_repeated), ran.stdout + ran.stderr


@pytest.mark.parametrize("workers", [0, 1])
def test_a_release_learns_of_a_timeout_and_does_not_repeat_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: int
) -> None:
    named = tmp_path / "failures"
    monkeypatch.setenv(failures.VARIABLE, str(named))
    source = FAILS_ONCE.format(marker="slow", error="OutOfTime")
    ran = pytest_on(tmp_path, source, "--tier=slow", f"--numprocesses={workers}")
    assert (ran.returncode, named.read_text()) == (1, "test_it.py::test_once\n"), ran.stdout + ran.stderr
