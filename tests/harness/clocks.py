"""Test time limits without reading the wall clock, which also counts the pauses of a busy host."""

import threading
import time
from typing import Any

HOUR_S = 3600
"""For a lease, a timeout or an interval that the code must not wait for. No test has so much patience."""

_READ_S = 1e-6  # so that a loop that waits for a time ends


class VirtualTime:
    """Takes the place of the module `time`. For the thread that made it, time passes only while it sleeps."""

    def __init__(self) -> None:
        self.slept_s = 0.0
        self._now = time.monotonic()
        self._thread = threading.current_thread()

    def monotonic(self) -> float:
        if threading.current_thread() is not self._thread:
            return time.monotonic()
        self._now += _READ_S
        return self._now + self.slept_s

    def sleep(self, seconds: float) -> None:
        if threading.current_thread() is self._thread:
            self.slept_s += seconds
        else:
            time.sleep(seconds)

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)
