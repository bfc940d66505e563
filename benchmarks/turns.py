"""Let subjects take short turns, and compare them round by round.

A shared machine's speed changes from minute to minute. So a ratio is taken only between the turns of one
round, and every other round goes backwards. The ratios of all rounds give a median and its spread.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import comb
from statistics import median

Sample = Mapping[str, float]  # what one turn measured, by quantity
CONFIDENCE = 0.9
# How many times its lower end a spread's upper end may be. If the spread includes 1, it does not even say
# which subject is ahead. Then it must be narrow enough to say that they are about equal.
WIDEST, WIDEST_AROUND_ONE = 2.0, 1.25


@dataclass(frozen=True)
class Ratio:
    """The median of the rounds' ratios, and the interval that holds the true median with CONFIDENCE.

    Up to seven rounds, that is their whole range. With fewer than five, the confidence is lower.
    """

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, ratios: Sequence[float]) -> Ratio | None:
        """Return None for a single round, whose spread is unknown."""
        ordered, rounds = sorted(ratios), len(ratios)
        if rounds < 2:
            return None
        dropped = 0  # at each end
        while 2 * sum(comb(rounds, below) for below in range(dropped + 2)) / 2**rounds <= 1 - CONFIDENCE:
            dropped += 1
        return cls(median(ordered), ordered[dropped], ordered[-1 - dropped])

    @property
    def is_meaningful(self) -> bool:
        return self.high <= self.low * (WIDEST_AROUND_ONE if self.low <= 1 <= self.high else WIDEST)

    def __str__(self) -> str:
        shown = f"{self.median:.2f}" if self.is_meaningful else "too noisy"
        return f"{shown} ({self.low:.2f} to {self.high:.2f})"


@dataclass(frozen=True)
class Turns:
    samples: Mapping[str, Sequence[Sample]]  # by subject, one for each round

    @property
    def rounds(self) -> int:
        return max(map(len, self.samples.values()))

    def values(self, subject: str, quantity: str) -> list[float]:
        return [sample[quantity] for sample in self.samples.get(subject, ()) if quantity in sample]

    def median(self, subject: str, quantity: str) -> float | None:
        values = self.values(subject, quantity)
        return median(values) if values else None

    def ratio(self, subject: str, to: str, quantity: str) -> Ratio | None:
        """Return None unless two different subjects both have the quantity, and it is never zero."""
        above, below = self.values(subject, quantity), self.values(to, quantity)
        if subject == to or len(above) != len(below) or not all(below):
            return None
        return Ratio.of([one / other for one, other in zip(above, below, strict=True)])


def take_turns(subjects: Mapping[str, Callable[[], Sample]], rounds: int, warm_up: bool = False) -> Turns:
    """Measure each subject once in each round. List subjects side by side if their ratio matters most."""
    if warm_up:
        for turn in subjects.values():
            turn()
    samples: dict[str, list[Sample]] = {name: [] for name in subjects}
    for number in range(1, rounds + 1):
        for name in subjects if number % 2 else reversed(list(subjects)):
            samples[name].append(sample := subjects[name]())
            measured = ", ".join(f"{quantity} {value:,.2f}" for quantity, value in sample.items())
            print(f"round {number} of {rounds}, {name}: {measured}", file=sys.stderr, flush=True)
    return Turns(samples)
