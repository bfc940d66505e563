"""docs/compatibility.md promises what the latest release has recorded, and the versions that we require."""

import re
import tomllib
from pathlib import Path

from tests.harness.releases import LATEST
from tests.manual import reference

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "compatibility.md").read_text()
PROMISES, _, VERSIONS = PAGE.partition("## Supported versions")
ROWS = dict(re.findall(r"^\| \[?([\w ]+?)(?:\]\(\S+\))? \| (.+) \|$", PROMISES, re.MULTILINE)[1:])
MODULES = re.findall(r"`(jobguard[\w.]*)`", ROWS["Python"])

# How the recorded lines begin that each row covers. The types of results are recorded without a module.
RECORDED = {
    "Python": r"jobguard[._]|_?[A-Z]\w*[.(]|[A-Z]\w*[a-z]\w* is ",
    "Commands": r"jobguard( |$)|exit code ",
    "Settings": r"setting ",
    "Policies": r"policy ",
    "REST": r"(GET|POST|PUT|DELETE) |problem ",
    "JSON": r"JSON |verdict ",
    "Metrics": r"metric ",
    "Packaging": r"entry point ",
}


def recorded() -> list[str]:
    return [*filter(None, (ROOT / "tests" / "released" / LATEST / "surface.txt").read_text().splitlines())]


def row_for(line: str) -> str | None:
    return next((row for row, beginning in RECORDED.items() if re.match(beginning, line)), None)


def test_a_row_covers_each_recorded_line() -> None:
    assert [line for line in recorded() if row_for(line) not in ROWS] == []


def test_each_promise_is_recorded() -> None:
    """The other tests in tests/released open each release's stored data."""
    assert {*map(row_for, recorded()), "Stored data"} == set(ROWS)


def test_the_promised_modules_are_those_of_the_reference_and_of_the_record() -> None:
    assert tuple(MODULES) == reference.PUBLIC
    lines = [line for line in recorded() if re.match(r"jobguard[._]", line)]
    longest_first = sorted(MODULES, key=len, reverse=True)
    found = {next((each for each in longest_first if line.startswith(f"{each}.")), line) for line in lines}
    assert found == set(MODULES)


def test_the_versions_are_those_that_the_package_requires() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"jobguard {project['version']} " in PROMISES
    assert f"| Python | {project['requires-python'].removeprefix('>=')} or newer |" in VERSIONS
    ((oldest, newest),) = re.findall(r"\| Celery \| (\S+) to 5\.(\d+) \|", VERSIONS)
    assert f"celery>={oldest},<5.{int(newest) + 1}" in project["dependencies"]


def test_every_requirement_has_a_lower_bound() -> None:
    """In a conflict, pip tries ever older releases, and gives up at the first that it cannot build."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    outside = [requirement for group in groups for requirement in group if "jobguard" not in requirement]
    assert [requirement for requirement in outside if ">=" not in requirement] == []
