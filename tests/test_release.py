"""A release publishes figures of its own minor version, and has passed each part of its checks."""

import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests import release
from tests.release import refuse_old_figures, run_once
from tests.release_report import report


@pytest.mark.parametrize(
    ("measured", "version", "is_refused"),
    [
        ("1.1.0", "1.1.0", False),
        ("1.1.0", "1.1.3", False),
        ("1.0.9", "1.1.0", True),
        ("1.1.0", "1.10.0", True),
        ("1.1.0", "2.1.0", True),
    ],
)
def test_results_of_an_earlier_minor_version_are_refused(
    tmp_path: Path, measured: str, version: str, is_refused: bool
) -> None:
    (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n')
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "RESULTS.md").write_text(f"| packages | jobguard {measured}, celery 5.7.0 |\n")
    with pytest.raises(SystemExit, match=f"{measured}.*make bench") if is_refused else nullcontext():
        refuse_old_figures(tmp_path)


def commit(root: Path, file: str) -> None:
    (root / file).touch()
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=0"]
    for command in (["init"], ["add", file], ["commit", "-m", file]):
        subprocess.run([*git, *command], cwd=root, check=True)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "2.0.0"\n')
    commit(tmp_path, "pyproject.toml")
    return tmp_path


@pytest.mark.slow
def test_a_part_is_repeated_after_a_failure_and_after_a_change_to_the_product(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release, "make", sys.exit)
    with pytest.raises(SystemExit):
        run_once("setups", project)

    made: list[str] = []
    monkeypatch.setattr(release, "make", made.append)
    run_once("setups", project)
    commit(project, "README.md")
    run_once("setups", project)
    assert made == ["setups"]
    commit(project, "constraints.txt")
    run_once("setups", project)
    assert made == ["setups", "setups"]


@pytest.mark.slow
def test_the_report_keeps_a_failure_that_has_passed_since(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attempt(part: str, *failed: str, exit_code: int = 0) -> None:
        program = f"from tests.harness.failures import *; note_failures({failed}); exit({exit_code})"
        monkeypatch.setattr(release, "make", lambda *_: release.run(sys.executable, "-c", program))
        with pytest.raises(SystemExit) if exit_code else nullcontext():
            run_once(part, project)

    attempt("setups")
    assert report(project) == "No check of 2.0.0 has failed so far."
    attempt("drills-1", "broker-killed", "pool-hangs", exit_code=1)
    attempt("newest", exit_code=1)
    attempt("drills-1")
    attempt("slow", "test_it.py::test_once")
    assert re.sub(r" at \w+, .* UTC", "", report(project)).splitlines() == [
        "These checks of 2.0.0 have failed:",
        "  drills-1: failed or was interrupted, and passed later at the same commit",
        "    broker-killed",
        "    pool-hangs",
        "  newest: failed or was interrupted, and has not passed since",
        "  slow: passed only because these tests were repeated",
        "    test_it.py::test_once",
    ]
