"""A release publishes figures of its own minor version, and has passed each part of its checks."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests import release
from tests.release import refuse_old_figures, run_once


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


@pytest.mark.slow
def test_a_part_is_repeated_after_a_failure_and_after_a_change_to_the_product(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(file: str) -> None:
        (tmp_path / file).touch()
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=0"]
        for command in (["init"], ["add", file], ["commit", "-m", file]):
            subprocess.run([*git, *command], cwd=tmp_path, check=True)

    commit("pyproject.toml")
    monkeypatch.setattr(release, "make", sys.exit)
    with pytest.raises(SystemExit):
        run_once("setups", tmp_path)

    made: list[str] = []
    monkeypatch.setattr(release, "make", made.append)
    run_once("setups", tmp_path)
    commit("README.md")
    run_once("setups", tmp_path)
    assert made == ["setups"]
    commit("constraints.txt")
    run_once("setups", tmp_path)
    assert made == ["setups", "setups"]
