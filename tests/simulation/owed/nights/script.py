"""Daily jobs that follow each other, and what their team does. A script depends only on its seed.

Night 0 begins at FIRST_DUE. Each job is due at that moment or a minute later, so a time tells its night.
"""

from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from tests.simulation.owed.script import DAY, FIRST_DUE

SHAPES = {
    "chain": {"billing": [], "invoices": ["billing"], "report": ["invoices"]},
    "diamond": {
        "billing": [],
        "invoices": ["billing"],
        "statements": ["billing"],
        "report": ["invoices", "statements"],
    },
}


class Step(NamedTuple):
    """An act is a method of `Team`, which says what `n` means. It happens `at` seconds into its `night`."""

    night: int
    at: int
    act: str
    job: str = "billing"
    n: int = 0


@dataclass(frozen=True)
class Script:
    """The followers are due `later` than billing, and the job `with_subtasks` leaves its work to two."""

    steps: tuple[Step, ...] = ()
    shape: str = "chain"
    nights: int = 2
    later: int = 0
    with_subtasks: str = ""
    has_rows: bool = False

    @property
    def leaders(self) -> dict[str, list[str]]:
        return SHAPES[self.shape]

    def due(self, job: str, night: int) -> int:
        return begin_of(night) + (self.later if self.leaders[job] else 0)


def begin_of(night: int) -> int:
    return FIRST_DUE + night * DAY


def night_of(time: float) -> int:
    return int((time - FIRST_DUE) // DAY)


# Each act has its weight, and its values of `n`.
_ACTS = {
    "fail": (3, (1, 2)),
    "slow": (2, (70, 150)),
    "paste": (5, (0,)),
    "repeat": (5, (0, 0, 1)),
    "backfill": (4, (1, 2)),
    "trigger": (2, (0,)),
    "proceed": (2, (0, 1)),
    "pause": (4, (20, 140)),
    "hold": (3, (20, 140)),
    "fail_over": (4, (0,)),
    "kill": (2, (5,)),
    "no_store": (1, (8, 40)),
}


def draw(seed: int) -> Script:
    random = Random(seed)
    shape = random.choice([*SHAPES])
    jobs = [*SHAPES[shape]]
    steps = [
        Step(night, -2, "fail", random.choice(jobs[:-1]), 1) for night in range(2) if random.random() < 0.5
    ]
    for act in random.choices([*_ACTS], [weight for weight, _ in _ACTS.values()], k=random.randint(1, 5)):
        night = random.randrange(2)
        at = random.choice((1, 4, 9, 30, 63, 90, 150, *[-10] * night * 2))
        steps.append(Step(night, at, act, random.choice(jobs), random.choice(_ACTS[act][1])))
    return Script(
        steps=tuple(sorted(steps)),
        shape=shape,
        nights=random.choices((2, 3, 10), (8, 3, 1))[0],
        later=random.choice((0, 60)),
        with_subtasks=random.choice(("", "", *jobs[:2])),
        has_rows=random.random() < 0.2,
    )
