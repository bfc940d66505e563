"""When the jobs are due."""

from datetime import datetime

import pytest

from benchmarks.apps.scenario import Scenario


@pytest.mark.parametrize("due", [1_800_000_000, 1_800_000_001, 1_800_000_059])
def test_any_second_is_a_whole_minute_on_the_shifted_clock(due: int) -> None:
    schedule = Scenario(folder="", server="", due=due, jobs=1, crash=True).schedule()
    assert {job: datetime.timestamp(at) for job, at in schedule.items()} == {0: due, 1: due + 60}
    assert {at.second for at in schedule.values()} == {0}
