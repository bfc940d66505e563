"""A drill waits while the machine is full."""

import pytest

from tests.drills.room import wait_for_room


@pytest.mark.parametrize(
    ("moments", "watched"),
    [
        pytest.param([(0, 0.0)], 0, id="the first drill on a busy machine"),
        pytest.param([(2, 0.9), (2, 0.9)], 1, id="an idle machine"),
        pytest.param([(2, 0.1), (2, 0.2), (2, 0.5), (2, 0.5)], 3, id="a busy machine"),
        pytest.param([(3, 0.9), (3, 0.9), (2, 0.9), (2, 0.9)], 2, id="too many drills"),
        pytest.param([(1, 0.0), (1, 0.0), (0, 0.0)], 2, id="the last drill ends"),
    ],
)
def test_when_a_drill_begins(moments: list[tuple[int, float]], watched: int) -> None:
    """A moment has the number of drills that play, and the idle share until the next moment."""
    now = 0

    def idle_share() -> float:
        nonlocal now
        now += 1
        return moments[now - 1][1]

    wait_for_room(lambda: moments[now][0], 3, idle_share)
    assert now == watched
