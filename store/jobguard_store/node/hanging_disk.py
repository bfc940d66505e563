"""Notice that this node's disk hangs.

A volume that has lost its connection reports no error: an fsync simply does not return. The node still
answers reads and heartbeats from memory, so it would look healthy.

The disk hangs if a single write has lasted ten seconds. A long queue of slow writes does not count. The time
is counted in the node's ticks, so a pause of the whole process does not count either.
"""

import logging

log = logging.getLogger("jobguard_store.writer")

HANGS_AFTER_S = 10.0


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
