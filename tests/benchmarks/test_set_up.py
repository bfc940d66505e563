"""When the jobs are due, and which peers can run."""

import sys
from datetime import datetime
from pathlib import Path

import pytest

from benchmarks.apps.scenario import Scenario
from benchmarks.other_builds import Peer, python_since
from benchmarks.systems import Floor, Oban, System, available


@pytest.mark.parametrize("due", [1_800_000_000, 1_800_000_001, 1_800_000_059])
def test_any_second_is_a_whole_minute_on_the_shifted_clock(due: int) -> None:
    schedule = Scenario(folder="", server="", due=due, jobs=1, crash=True).schedule()
    assert {job: datetime.timestamp(at) for job, at in schedule.items()} == {0: due, 1: due + 60}
    assert {at.second for at in schedule.values()} == {0}


@pytest.fixture
def pyenv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine whose only other Pythons are in this folder, and on which no peer is installed."""
    monkeypatch.setenv("PYENV_ROOT", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "shims"))
    monkeypatch.setattr(Peer, "venv", tmp_path / "venv")
    monkeypatch.setattr(sys, "version_info", (3, 11))
    return tmp_path


def program(path: Path, like: str) -> Path:
    path.parent.mkdir(parents=True)
    path.symlink_to(like)
    return path


@pytest.mark.slow
def test_a_python_is_found_in_pyenv_although_its_shim_fails(pyenv: Path) -> None:
    program(pyenv / "shims/python3.13", like="/bin/false")
    program(pyenv / "versions/3.12.1/bin/python3.12", like="/bin/true")
    newest = program(pyenv / "versions/3.13.0/bin/python3.13", like="/bin/true")
    assert python_since(12) == newest


def test_a_peer_without_a_python_is_left_out_in_one_sentence(pyenv: Path) -> None:
    floor = System("floor", Floor)
    assert available([floor, System("three", Oban), System("one", Oban, nodes=1)]) == (
        [floor],
        ["Oban is left out, because it needs Python 3.12 or newer, and neither the PATH nor pyenv has one."],
    )
