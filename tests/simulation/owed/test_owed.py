"""Whatever a team does to a job, its work is done once or reported. `make sim ARGS=--owed` plays more."""

import json
import subprocess
import sys

import pytest

from tests.harness.forked import ROOT
from tests.simulation.owed.bugs import BUGS
from tests.simulation.owed.excuses import Excuse
from tests.simulation.owed.scenes import SCENES


def simulate(*arguments: str, exit_code: int = 0) -> str:
    command = [sys.executable, "-m", "tests.simulation.owed", "--cores=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, text=True)
    assert done.returncode == exit_code, done.stdout
    return done.stdout


@pytest.mark.parametrize(
    ("first", "count"),
    [pytest.param(0, 4, marks=pytest.mark.promise), pytest.param(4, 32, marks=pytest.mark.slow)],
)
def test_drawn_histories_break_no_rule(first: int, count: int) -> None:
    assert f"{count} histories from seed {first} on, 0 broke" in simulate(
        f"--first={first}", f"--count={count}"
    )


@pytest.mark.slow
def test_the_scenes_of_past_faults_break_no_rule() -> None:
    played = map(json.loads, simulate("--scene=all").splitlines())
    assert {told["scene"]: told["failure"] for told in played} == dict.fromkeys(SCENES, "")


def test_each_excuse_quotes_the_manual() -> None:
    manual = " ".join(word for page in (ROOT / "docs").glob("*.md") for word in page.read_text().split())
    assert [each.name for each in Excuse if each.value not in manual] == []


@pytest.mark.release
def test_planted_bugs_are_found() -> None:
    assert simulate("--bug=all").count("replay: ") == len(BUGS)


@pytest.mark.release
def test_a_broken_script_is_shortened_to_what_its_break_needs() -> None:
    needed = [(238, "fail", 1), (260, "repeat", 1)]
    script = {"workers": 2, "steps": [(130, "trigger", 0), *needed]}
    replay = simulate("--bug=repeat_of_an_earlier_day", "--shorten", f"--script={script}", exit_code=1)
    assert replay.splitlines()[-1] == repr({"steps": needed})


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_fits_the_code(name: str) -> None:
    assert BUGS[name].bug.code()
