"""Keep jobguard's timeouts running while freezegun stops the clock.

freezegun also stops `time.monotonic`, so a wait for a taken lock would never reach its timeout. Its list of
ignored modules is no remedy, because that also gives the real time to the functions that jobguard calls.
time-machine leaves the monotonic clock alone.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# If these were first loaded in frozen time, their records would keep freezegun's class for `datetime`.
import jobguard.once
import jobguard.schedules  # noqa: F401


def real_monotonic() -> float:
    return getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)()


class _TimeThatRuns:
    """The module `time`, with its real monotonic clock."""

    monotonic = staticmethod(real_monotonic)

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


@contextmanager
def running_timeouts() -> Iterator[None]:
    """Give all our modules that clock, because they pass deadlines to each other."""
    ours = [
        vars(module)
        for name, module in list(sys.modules.items())
        if name.startswith("jobguard.") and name != __name__
    ]
    with_clock = [names for names in ours if names.get("time") is time]
    for names in with_clock:
        names["time"] = _TimeThatRuns()
    try:
        yield
    finally:
        for names in with_clock:
            names["time"] = time
