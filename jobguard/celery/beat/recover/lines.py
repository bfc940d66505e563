"""Notice when a run's turn may have come, so that the runs of a backfill follow each other without a pause.

A round of the recovery reads all open runs, so rounds are seconds apart if there are many. In between, this
module only counts the open runs of the jobs whose runs wait in line. It decides nothing.
"""

import math
import time
from collections.abc import Mapping
from itertools import islice

from jobguard.observe.reader import Reader

_LOOK_S = 0.02
# The next run may start late by this share of the time since a line has last moved.
_PATIENCE = 0.1
# Further lines move only in the rounds.
_LINES_MAX = 32


class RunLines:
    def __init__(self) -> None:
        self._lengths: dict[str, int] = {}
        self._moved_at = self._looked_at = 0.0

    def replace(self, lengths: Mapping[str, int]) -> None:
        """Follow these jobs from now on, each of which has so many open runs."""
        followed = dict(islice(lengths.items(), _LINES_MAX))
        if followed != self._lengths:
            self._moved_at = time.monotonic()
        self._lengths = followed

    def drop(self, job: str) -> None:
        del self._lengths[job]

    def seconds_to_look(self) -> float:
        if not self._lengths:
            return math.inf
        pause = max(_PATIENCE * (self._looked_at - self._moved_at), _LOOK_S)
        return self._looked_at + pause - time.monotonic()

    def moved(self, reader: Reader) -> list[str]:
        """Return the jobs whose number of open runs has changed since the last look."""
        counts = reader.read(*(reader.part("open", job, count_only=True) for job in self._lengths)).counts
        before = self._lengths
        self._lengths = dict(zip(self._lengths, counts, strict=True))
        moved = [job for job, length in self._lengths.items() if length != before[job]]
        self._looked_at = time.monotonic()
        if moved:
            self._moved_at = self._looked_at
        return moved
