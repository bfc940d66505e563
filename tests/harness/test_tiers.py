"""Each test is in one tier, the first tier starts no process, and only a timeout is ever repeated."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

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


def pytest_on(folder: Path, source: str, tier: str) -> subprocess.CompletedProcess[str]:
    (folder / "test_it.py").write_text(source)
    (folder / "pytest.ini").write_text(f"[pytest]\naddopts = -p tests.conftest\npythonpath = {ROOT}\n")
    command = [sys.executable, "-m", "pytest", "-rA", f"--tier={tier}"]
    return subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )


@pytest.mark.parametrize(
    ("tier", "tests"),
    [
        ("first", {"plain[jobguard]", "promise[postgres]"}),
        ("slow", {"plain[postgres]", "slow"}),
        ("release", {"plain[etcd]", "promise[etcd]", "release"}),
    ],
)
def test_markers_and_stores_choose_the_tier(tmp_path: Path, tier: str, tests: set[str]) -> None:
    ran = pytest_on(tmp_path, SORTED, tier)
    assert set(re.findall(r"^PASSED \S+::test_(\S+)", ran.stdout, re.MULTILINE)) == tests, ran.stdout


def test_an_unmarked_test_that_starts_a_process_names_its_marker(tmp_path: Path) -> None:
    ran = pytest_on(tmp_path, STARTING, "first")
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
    ran = pytest_on(tmp_path, FAILS_ONCE.format(marker=marker, error=error), tier)
    is_named = "passed only when they were repeated:\n  test_it.py::test_once" in ran.stdout
    assert (ran.returncode, is_named) == (0 if is_repeated else 1, is_repeated), ran.stdout + ran.stderr
