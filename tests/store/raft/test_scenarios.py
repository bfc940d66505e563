"""Run the stories in `scenarios/`: commands for a small cluster, `----`, and what happened then.

`pytest tests/store/raft --rewrite` writes down what happens now. Review the difference.
"""

from pathlib import Path

import pytest

from tests.store.raft.scenario_files import SCENARIOS, play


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
