"""Read the clocks of the store's nodes from their answers, and choose the one that the majority agrees with.

A clock is kept as its distance from this host's `boottime`, which is never set and also counts while the host
sleeps. So a reading stays valid when this host's wall clock jumps, and the jump shows at once.
"""

from collections.abc import Iterable
from email.utils import parsedate_to_datetime
from functools import lru_cache
from typing import NamedTuple, Self

AGREE_S = 2.0
"""Two clocks agree if they differ by no more than this. The store's answers have whole seconds."""

_DATE_LAG_S = 1.1
"""How far an answer's Date may be behind the store's clock: it has whole seconds, and released nodes renew
it every tenth of a second."""


class Clock(NamedTuple):
    """The least and the most by which a wall clock can be ahead of this host's `boottime`, in seconds."""

    least: float
    most: float

    @classmethod
    def of_answer(cls, date: bytes, asked: float, answered: float) -> Self:
        """Read an answer's Date. `asked` and `answered` are by `boottime`."""
        # The node took the date at an unknown moment between question and answer. So a pause of this process
        # widens the range, and does not look like an offset.
        read = _seconds(date)
        return cls(read - answered, read + _DATE_LAG_S - asked)

    def ahead_of(self, other: "Clock") -> float:
        """Return how many seconds this clock is ahead of `other`, to half a second; 0 if they may agree."""
        if self.least > other.most:
            return self.least - other.most + _DATE_LAG_S / 2
        if self.most < other.least:
            return self.most - other.least - _DATE_LAG_S / 2
        return 0.0

    def agrees_with(self, other: "Clock") -> bool:
        return abs(self.ahead_of(other)) <= AGREE_S


@lru_cache(maxsize=16)  # beats look at their clocks several times a second
def _seconds(date: bytes) -> float:
    return parsedate_to_datetime(date.decode()).timestamp()


def majority_offset(offsets: Iterable[float]) -> float:
    """Return the median of the nodes' offsets from this host's clock, which a minority cannot move.

    With an even number of nodes, this host's clock breaks the tie. There must be at least one offset.
    """
    ordered = sorted(offsets)
    return min(ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2], key=abs)


def offset_text(offset: float) -> str:
    """Return words such as `60 s ahead of`."""
    return f"{abs(offset):.0f} s {'ahead of' if offset > 0 else 'behind'}"
