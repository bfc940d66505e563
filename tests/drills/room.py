"""Begin a drill only when the machine has room for another site.

Starved sites have real outages: a node may take 40 s to restart. Their alarms are true, but fail the drill.
How many sites fit depends on the machine, and on a shared host it changes by the minute.
"""

import time
from collections.abc import Callable
from pathlib import Path

from tests.drills.record import PERIOD_S

_IDLE_SHARE_MIN = 1 / 3


def measure_idle_share() -> float:
    """Return the processors' idle share during one period of the jobs, whose runs make the load vary."""
    idle_before, all_before = _ticks()
    time.sleep(PERIOD_S)
    idle_after, all_after = _ticks()
    return (idle_after - idle_before) / (all_after - all_before)


def _ticks() -> tuple[int, int]:
    # The later columns count the time of virtual machines a second time.
    ticks = [int(column) for column in Path("/proc/stat").read_text().split()[1:9]]
    _user, _nice, _system, idle, waiting_for_disk, *_ = ticks
    return idle + waiting_for_disk, sum(ticks)


def wait_for_room(
    playing: Callable[[], int], most: int, idle_share: Callable[[], float] = measure_idle_share
) -> None:
    """Return when another drill may begin. One may always play, even if other work fills the machine."""
    while playing():
        if idle_share() >= _IDLE_SHARE_MIN and playing() < most:
            return
