"""Run the stories in `scenarios/`: commands for a small cluster, `----`, and what happened then.

`pytest tests/raft --rewrite` writes down what happens now. Review the difference.
"""

from pathlib import Path

import pytest

from jobguard_store.raft.core import Raft
from tests.raft.script import Script

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


def play(text: str, core: type[Raft] = Raft) -> str:
    """Return the story with what happens now below each block of commands."""
    script = Script(core)
    played: list[str] = []
    lines = iter(text.splitlines())
    said: list[str] = []
    for line in lines:
        played.append(line)
        if line == "----":
            played += said or ["(nothing)"]
            said = []
            for old in lines:
                if not old:
                    played.append(old)
                    break
        elif line and not line.startswith("#"):
            said += script.run(line)
    assert not said, "the last commands have no ---- under them"
    return "\n".join(played) + "\n"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    told = path.read_text()
    played = play(told)
    if request.config.getoption("--rewrite"):
        path.write_text(played)
    else:
        assert played == told


def test_there_are_scenarios() -> None:
    """If no file were found, the other test would pass without testing anything."""
    assert len(SCENARIOS) >= 10
