"""What happens in one history. The job is due each ten minutes, first at 0, and takes half a minute."""

from ast import literal_eval
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from random import Random

PERIOD, PIECES, PIECE_S = 600, 4, 8
# The daily report is due then.
REPORT_AT = 1980
STARTERS = ("apscheduler", "cron")

# Each act is a method of `Team`, with these arguments.
_ACTS = {
    "deploy": (2, 40, 200),
    "restart": (2, 2, 40),
    "roll": (3, 20, 200),
    "edit": (3, 200),
    "kill": (2, 30),
    "hang": (12, 20, 40),
    "restore": (150, 200),
    "fail": (1, 2),
    "repeat": (0, 0, 1),
    "paste": (0,),
    "stopped_repeat": (0,),
    "pause": (60, 400),
    "late_call": (0,),
}


@dataclass(frozen=True, repr=False)
class Script:
    """A step is a time, an act and its argument. After an edit, the steps move with the job's times.

    If the job `is_rare`, jobguard takes its next run for far away, as with a nightly job. `grace` is
    APScheduler's misfire_grace_time, and `trigger` is cron or interval. `reminder` is the time of a one-off
    job, if there is one. With `adds_again`, each server adds that job when it starts.
    """

    steps: tuple[tuple[int, str, int], ...]
    starter: str = "apscheduler"
    resumable: bool = False
    stand_by: bool = True
    hosts: int = 2
    is_rare: bool = False
    grace: int | None = 1
    trigger: str = "cron"
    reminder: int | None = None
    adds_again: bool = False

    def __repr__(self) -> str:
        return repr(asdict(self))

    @classmethod
    def parse(cls, text: str) -> Script:
        return cls(**literal_eval(text))

    def simpler(self) -> Iterator[Script]:
        for step in reversed(self.steps):
            yield replace(self, steps=tuple(each for each in self.steps if each is not step))


def draw(seed: int) -> Script:
    chance = Random(seed)
    moments = [PERIOD * run + at for run in (1, 2) for at in (-20, 3, 11, 19, 27, 60, 250)]
    times = sorted(chance.sample(moments, chance.randint(2, 6)))
    acts = chance.choices(list(_ACTS), k=len(times))
    return Script(
        steps=tuple((at, act, chance.choice(_ACTS[act])) for at, act in zip(times, acts, strict=True)),
        starter=chance.choices(STARTERS, (2, 1))[0],
        resumable=chance.random() < 0.5,
        stand_by=chance.random() < 0.7,
        hosts=chance.choice((1, 2, 2, 3)),
        is_rare=chance.random() < 0.5,
        grace=chance.choice((1, 1, 1, 200, None)),
        trigger=chance.choice(("cron", "interval")),
        reminder=chance.choice(times) + chance.choice((1, 15)),
        adds_again=chance.random() < 0.3,
    )
