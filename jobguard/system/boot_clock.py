"""The clock by which leases are counted."""

import time

CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Its number, for `time.clock_gettime`."""


def boottime() -> float:
    """Read a clock that never jumps. On systems with CLOCK_BOOTTIME it also runs while the machine sleeps."""
    return time.clock_gettime(CLOCK)
