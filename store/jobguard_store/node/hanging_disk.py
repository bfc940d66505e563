"""Notice that this node's disk hangs, or is too slow.

A volume that has lost its connection reports no error: an fsync simply does not return. The node still
answers reads and heartbeats from memory, so it would look healthy.

The disk hangs if a single write has lasted ten seconds. A long queue of slow writes does not count. The time
is counted in the node's ticks, so a pause of the whole process does not count either.

The disk is too slow if each of the latest fsyncs took a second. Clients give a write up after about that
time, so no beat is elected and no run starts. A pause of the process can lengthen only one of them.
"""

import logging
from collections.abc import Sequence

from jobguard_store.storage.database import LATEST_FSYNCS

log = logging.getLogger("jobguard_store.writer")

HANGS_AFTER_S = 10.0
_SLOW_S = 1.0
# An idle node forgets its slow fsyncs after this time, because the disk may have recovered.
_REMEMBERED_S = 60.0


def slow_fsync_s(latest: Sequence[tuple[float, float]], now: float) -> float:
    """Return how long the fastest of the `latest` fsyncs took if that is too slow, or else 0."""
    if len(latest) < LATEST_FSYNCS or now - latest[-1][1] > _REMEMBERED_S:
        return 0.0
    fastest_s = min(ended - began for began, ended in latest)
    return round(fastest_s, 1) if fastest_s >= _SLOW_S else 0.0


class DiskWatch:
    def __init__(self, tick_s: float) -> None:
        self.hangs = False
        self._tick_s = tick_s
        self._write: object | None = None
        self._lasted_s = 0.0

    def tick(self, write: object | None) -> None:
        """Note which write is in progress, if any."""
        if write is None or write is not self._write:
            if self.hangs:
                log.warning("the disk works again, after a write that took %.0f s", self._lasted_s)
            self.hangs = False
            self._write = write
            self._lasted_s = 0.0
            return
        self._lasted_s += self._tick_s
        if self._lasted_s >= HANGS_AFTER_S and not self.hangs:
            self.hangs = True
            log.error("the disk hangs: a write has not ended after %.0f s", self._lasted_s)
