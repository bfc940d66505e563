"""A release publishes figures of its own minor version, and has passed each part of its checks."""

import re
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from tests import bounds, release
from tests.drills.__main__ import chosen_by
from tests.harness import helm
from tests.release import PARTS, refuse_old_figures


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


@dataclass
class Project:
    """A repository whose targets of `make` fail as the test says, each with the failures that it names."""

    root: Path
    failures: dict[str, list[str]] = field(default_factory=dict)
    made: list[str] = field(default_factory=list)

    def make(self, *arguments: str) -> None:
        (part,) = (part for part, its_arguments in PARTS.items() if its_arguments == arguments)
        self.play(part)

    def pack(self, out: Path) -> None:
        out.mkdir()
        self.play("packages")

    def play(self, part: str) -> None:
        self.made.append(part)
        if part in self.failures:
            program = f"from tests.harness.failures import *; note_failures({self.failures[part]}); exit(1)"
            release.run(sys.executable, "-c", program, PYTHONPATH=str(bounds.ROOT))

    def release(self, *parts: str) -> Result:
        self.made.clear()
        return CliRunner().invoke(release.main, parts, catch_exceptions=False)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "2.0.0"\n')
    commit(tmp_path, "pyproject.toml")
    project = Project(tmp_path)
    monkeypatch.setattr(release, "ROOT", tmp_path)
    monkeypatch.setattr(release, "measured_version", lambda _root: "2.0.0")
    monkeypatch.setattr(release, "make", project.make)
    monkeypatch.setattr(release, "pack", project.pack)
    monkeypatch.setattr(helm, "program", lambda: "helm")
    return project


def report_in(result: Result) -> list[str]:
    report = result.stdout.partition("These checks of 2.0.0 have failed:\n")[2]
    lines = re.sub(r" at \w+, .* UTC", "", report).splitlines()
    return list(takewhile(lambda line: line.startswith(" "), lines))


@pytest.mark.slow
def test_all_parts_run_once_in_spite_of_failures_and_the_report_names_each(project: Project) -> None:
    project.failures = {"check": [], "slow": ["test_it.py::test_once"], "drills": ["one", "another"]}
    result = project.release()
    assert project.made == [*PARTS, "packages"]
    assert report_in(result) == [
        "  check: failed or was interrupted, and has not passed since",
        "  slow: failed or was interrupted, and has not passed since",
        "    test_it.py::test_once",
        "  drills: failed or was interrupted, and has not passed since",
        "    one",
        "    another",
    ]
    assert result.exit_code == 1
    assert result.output.endswith("these parts have failed: check slow drills\n")


@pytest.mark.slow
@pytest.mark.parametrize("part", ["docs", "setups", "packages"])
def test_there_are_packages_only_if_all_has_passed(project: Project, part: str) -> None:
    project.failures = {part: []}
    assert (project.release().exit_code, (project.root / "dist").exists()) == (1, False)
    project.failures = {}
    assert (project.release().exit_code, (project.root / "dist").exists()) == (0, True)


@pytest.mark.slow
def test_a_later_call_skips_the_long_parts_that_have_passed_and_still_names_the_failure(
    project: Project,
) -> None:
    project.failures = {"drills": ["one"]}
    project.release()
    project.failures = {}
    result = project.release()
    assert project.made == ["check", "first", "docs", "drills", "packages"]
    assert report_in(result) == [
        "  drills: failed or was interrupted, and passed later at the same commit",
        "    one",
    ]


@pytest.mark.slow
def test_a_part_runs_again_after_a_change_to_the_product(project: Project) -> None:
    assert "No check of 2.0.0 has failed so far." in project.release("setups").stdout
    commit(project.root, "README.md")
    project.release("setups")
    assert project.made == []
    commit(project.root, "constraints.txt")
    project.release("setups")
    assert project.made == ["setups"]


def test_each_folder_of_slow_tests_runs_in_exactly_one_part() -> None:
    _, arguments = PARTS["slow"]
    (lowest,) = (command for command in bounds.commands("lowest", (), ()) if "--tier=slow" in command)
    folders = {
        f"tests/{file.relative_to(bounds.ROOT).parts[1]}" for file in bounds.ROOT.glob("tests/*/**/test_*.py")
    }
    assert set(re.findall(r"--ignore=(\S+)", arguments)) == folders.intersection(lowest)
    assert PARTS["lowest"] == ("bounds", "ARGS=--only=lowest")


def test_a_whole_name_chooses_only_its_drill() -> None:
    assert chosen_by(["broker-killed"]) == ["broker-killed"]
    assert {"broker-killed", "broker-killed-between-nights"} <= set(chosen_by(["broker-kill"]))
