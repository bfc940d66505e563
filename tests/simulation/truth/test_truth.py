"""`jobguard status` and the alarms tell the truth about subtasks, except where the manual says otherwise.

`make sim ARGS=--truth` plays more histories.
"""

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from tests.harness.forked import ROOT
from tests.simulation.truth.bugs import BUGS
from tests.simulation.truth.exceptions import EXCEPTIONS
from tests.simulation.truth.scenes import SCENES


def simulate(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulation.truth", "--cores=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def played() -> dict[str, Any]:
    return {told["scene"]: told for told in map(json.loads, simulate("--scene=all").splitlines())}


@pytest.mark.promise
def test_jobguard_tells_the_truth_in_the_histories_that_are_written_by_hand(played: dict[str, Any]) -> None:
    """`make sim ARGS="--truth --scene NAME"` shows the ledger, and all that the user saw."""
    assert {name: told["failure"] for name, told in played.items()} == dict.fromkeys(SCENES, "")


@pytest.mark.promise
def test_each_exception_is_needed(played: dict[str, Any]) -> None:
    assert {name for told in played.values() for name in told["named"]} == {each.name for each in EXCEPTIONS}


def test_the_exceptions_are_the_rows_of_the_manual() -> None:
    manual = (ROOT / "docs/decisions/0120-silence-is-never-a-success.md").read_text()
    section = manual.partition("# When the report differs from what happened")[2].partition("\n#")[0]
    cases = re.findall(r"^\| (.+?) \|", section, re.MULTILINE)[1:]
    assert len(cases) == len(EXCEPTIONS)
    for case, exception in zip(cases, EXCEPTIONS, strict=True):
        assert case.startswith(exception.begins)


@pytest.mark.release
def test_jobguard_tells_the_truth_in_drawn_histories() -> None:
    assert simulate("--first=0", "--count=48").startswith("48 histories from seed 0 on, 0 broke")


@pytest.mark.release
def test_planted_bugs_are_found() -> None:
    assert simulate("--bug=all").count("replay: ") == len(BUGS)


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_fits_the_code(name: str) -> None:
    """If this fails, a change has moved the lines that the bug changes: move them in `bugs.py`, too."""
    assert BUGS[name].bug.code()
