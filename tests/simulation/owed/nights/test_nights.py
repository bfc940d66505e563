"""Followers start in order, or are reported. `make sim ARGS=--nights` plays more."""

import json
import subprocess
import sys

import pytest

from tests.harness.forked import ROOT
from tests.simulation.owed.nights.bugs import BUGS, SCENES


def simulate(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulation.owed.nights", "--cores=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.slow
def test_drawn_histories_break_no_rule() -> None:
    assert "8 histories from seed 0 on, 0 broke" in simulate("--first=0", "--count=8")


@pytest.mark.slow
def test_the_scenes_break_no_rule() -> None:
    played = map(json.loads, simulate("--scene=all").splitlines())
    assert {told["scene"]: told["failure"] for told in played} == dict.fromkeys(SCENES, "")


@pytest.mark.release
def test_planted_bugs_are_found() -> None:
    assert simulate("--bug=all").count("replay: ") == len(BUGS)


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_fits_the_code(name: str) -> None:
    assert BUGS[name].bug.code()
