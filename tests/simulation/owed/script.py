"""One job, and what its team does to it. A script depends only on its seed, so every build gets the same.

Times are seconds since 18:00 on the first day. The job is due every two minutes, or daily at 18:02.
"""

from ast import literal_eval
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, replace
from random import Random
from typing import Any, NamedTuple

DAY, OFTEN = 86400, 120
FIRST_DUE = 120
SHAPES = ("plain", "retries", "subtasks", "locked subtasks")


class Step(NamedTuple):
    """An act is a method of `Team`, which says what `n` means."""

    at: int
    act: str
    n: int = 0


@dataclass(frozen=True, repr=False)
class Script:
    """The job's `source` is "code", "run time", "rows", or a schedule "class" that reads a database.

    If it `is_interval`, it is due at the same times as its crontab would be.
    """

    every: int = OFTEN
    work_s: int = 2
    shape: str = "plain"
    policy: dict[str, Any] = field(default_factory=dict)
    expires: int = 0
    source: str = "code"
    is_interval: bool = False
    workers: int = 1
    steps: tuple[Step, ...] = ()

    def __repr__(self) -> str:
        return repr(self._options() | {"steps": [*map(tuple, self.steps)]})

    @classmethod
    def parse(cls, text: str) -> Script:
        found = literal_eval(text)
        return script(*found.pop("steps"), **found)

    def simpler(self) -> Iterator[Script]:
        """Yield the scripts that lack one step or one option."""
        for step in reversed(self.steps):
            yield replace(self, steps=tuple(each for each in self.steps if each is not step))
        for name in sorted(self._options().keys() - {"every"}):
            yield replace(self, **{name: getattr(Script(), name)})

    def _options(self) -> dict[str, Any]:
        own = {each.name: getattr(self, each.name) for each in fields(self) if each.name != "steps"}
        return {name: value for name, value in own.items() if value != getattr(Script(), name)}


def script(*steps: tuple[Any, ...], **options: Any) -> Script:
    return Script(**options, steps=tuple(sorted(Step(*each) for each in steps)))


_LASTS = (20, 70, 140)
# Each act has its weight, and its values of `n`.
_ACTS: dict[str, tuple[int, tuple[int, ...]]] = {
    "bug": (3, (60, 130)),
    "fail": (6, (1, 1, 2)),
    "slow": (2, (70, 150)),
    "paste": (5, (0,)),
    "repeat": (7, (0, 1, 1, 2)),
    "backfill": (7, (1, 2, 3)),
    "trigger": (6, (0,)),
    "stop": (4, (0,)),
    "pause": (4, _LASTS),
    "hold": (3, _LASTS),
    "move": (3, (-60, 60)),
    "rename_job": (1, (0,)),
    "rename_task": (2, (0,)),
    "kill": (2, (5,)),
    "no_beat": (2, (70, 250)),
    "busy": (4, _LASTS),
    "no_store": (2, (8, 40)),
    "restore": (1, (20, 70)),
}
_POLICIES: list[dict[str, Any]] = [
    {"overlap": "queue-one"},
    {"overlap": "allow"},
    {"catch_up": {"all": 5}},
    {"catch_up": "none"},
    {"on_lost": "rerun"},
    {"start_deadline": 100},
]


def draw(seed: int) -> Script:
    """Return some acts around the job's second run. Most scripts are short, because acts hide each other."""
    random = Random(seed)
    every = random.choice((OFTEN, DAY))
    count = random.choice((2, 2, 3, 3, 4, 5, 7))
    acts = random.choices(list(_ACTS), [weight for weight, _ in _ACTS.values()], k=count)
    due = FIRST_DUE + every
    start = due + random.choice((-40, 10, 70))
    steps = [(start + random.randrange(5, 25 * count, 10), a, random.choice(_ACTS[a][1])) for a in acts]
    if random.random() < 0.6:
        steps.append(random.choice((*4 * [(due - 2, "fail", 1)], (due + 1, "kill", 5))))
    drawn = script(
        *steps,
        every=every,
        work_s=random.choice((2, 2, 13, 13, 43)),
        shape=random.choices(SHAPES, (4, 1, 1, 1))[0],
        policy=random.choice(_POLICIES) if random.random() < 0.4 else {},
        expires=random.choices((0, 50, 600), (6, 1, 1))[0],
        source=random.choices(("code", "run time", "rows"), (4, 1, 1))[0],
        workers=random.choices((1, 2), (3, 1))[0],
    )
    # A daily interval is due at midnight, and that of a row counts from the row's last run.
    may_be_interval = every == OFTEN and drawn.source != "rows"
    return replace(drawn, is_interval=may_be_interval and random.random() < 0.4)
