"""Nothing is worse with jobguard than with plain Celery, except what the manual's table names.

`make sim ARGS=--days` plays more days, and tests/celery/test_days.py some with real processes.
"""

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from tests.harness.forked import ROOT
from tests.simulation.days.bugs import BUGS
from tests.simulation.days.scenes import SCENES
from tests.simulation.days.table import TABLE

COMMAND = [sys.executable, "-m", "tests.simulation.days", "--cores=1"]


@pytest.fixture(scope="module")
def played() -> dict[str, Any]:
    out = subprocess.run([*COMMAND, "--scene=all"], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    return {told["scene"]: told for told in map(json.loads, out.splitlines())}


@pytest.mark.promise
def test_nothing_is_worse_on_the_days_that_are_written_by_hand(played: dict[str, Any]) -> None:
    """`make sim ARGS="--days --scene NAME"` shows all that was seen."""
    assert {name: told["failure"] for name, told in played.items()} == dict.fromkeys(SCENES, "")


@pytest.mark.promise
def test_each_exception_is_needed(played: dict[str, Any]) -> None:
    assert {name for told in played.values() for name in told["named"]} == {row.name for row in TABLE}


def test_the_exceptions_are_the_rows_of_the_manual_with_their_policies() -> None:
    section = (ROOT / "docs" / "what-changes.md").read_text()
    rows = re.findall(r"^\| (.+) \| (.+) \|$", section, re.MULTILINE)[1:]
    # The later rows are about what these days do not have, such as killed processes and signals.
    for (change, remedy), row in zip(rows[: len(TABLE)], TABLE, strict=True):
        assert change.startswith(row.begins)
        assert remedy.startswith("You cannot.") == (not row.avoided_by)
        for name, value in row.avoided_by.items():
            assert json.dumps(name) in remedy
            assert json.dumps(value) in remedy


@pytest.mark.release
def test_planted_bugs_are_found() -> None:
    out = subprocess.run(
        [*COMMAND, "--bug=all"], cwd=ROOT, stdout=subprocess.PIPE, check=True, text=True
    ).stdout
    assert out.count("replay: ") == len(BUGS)


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_fits_the_code(name: str) -> None:
    """If this fails, a change has moved the lines that the bug changes: move them in `bugs.py`, too."""
    assert BUGS[name].bug.code()
