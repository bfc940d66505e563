"""Play ordinary days with plain Celery and with jobguard, and compare them (`make sim ARGS=--days`).

Nothing may be worse with jobguard, except what the README's table names. For each day that breaks this law,
this program prints the command that replays it.
"""

import os
import sys

from tests.simulation.fleet import standard_library

if os.environ.get("PYTHONHASHSEED") != "0":  # Celery iterates over sets of strings
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
standard_library.install()  # before Celery is imported

import argparse  # noqa: E402
import itertools  # noqa: E402
import json  # noqa: E402
import math  # noqa: E402
import secrets  # noqa: E402
import shlex  # noqa: E402
import time  # noqa: E402
from collections import Counter  # noqa: E402
from collections.abc import Callable, Iterable, Iterator  # noqa: E402
from functools import partial  # noqa: E402
from typing import Any  # noqa: E402

from tests.simulation.days import plays  # noqa: E402
from tests.simulation.days.bugs import BUGS  # noqa: E402
from tests.simulation.days.day import Day, Kind, draw  # noqa: E402
from tests.simulation.days.scenes import SCENES  # noqa: E402
from tests.simulation.days.table import TABLE  # noqa: E402
from tests.simulation.fleet import histories  # noqa: E402
from tests.simulation.fleet.histories import Told  # noqa: E402
from tests.simulation.fleet.partings import FAMILY  # noqa: E402

Play = Callable[..., Iterator[Told]]


def simulate(play: Play, first: int, seconds: float, count: int | None, event: str, flags: str) -> str:
    """Play the days from a seed on, for so long or so many. Says which ones broke the law."""
    end = time.monotonic() + (math.inf if count else seconds)
    seeds = itertools.islice(
        (each for each in itertools.count(first) if event in ("", draw(each).event.kind)), count
    )
    broken: list[int] = []
    events, named = Counter[str](), Counter(dict.fromkeys((row.name for row in TABLE), 0))
    verdicts, alarms = Counter[str](), 0
    for told in play(itertools.takewhile(lambda _: time.monotonic() < end, seeds), draw):
        events.update(told.faults)
        named.update(told.named)
        verdicts.update(told.verdicts)
        alarms += told.alarms
        if told.failure:
            broken.append(told.seed)
            replay = f"make sim ARGS={shlex.quote(flags)} SEED={told.seed}"
            print(f"{draw(told.seed).event.kind}:\n{told.failure}replay: {replay}", flush=True)
    cpu_s = sum(os.times()[:4])
    print(f"{events.total():,} days from seed {first} on, {len(broken)} broke; {cpu_s:.0f} s of CPU time")
    for kind, counts in (("events:", events), ("verdicts:", verdicts), ("named:", named)):
        print(f"{kind:10}{', '.join(f'{name} {count:,}' for name, count in counts.items())}")
    print(f"{'alarms:':10}{alarms:,}")
    return f"these seeds broke: {', '.join(map(str, sorted(broken)))}" if broken else ""


def replay(play: Play, day: Day) -> str:
    """Play one day, and print all that was seen."""
    (told,) = play([0], lambda _: day, whole_log=True)
    print("\n".join([*told.log, repr(day)]))
    return told.failure


def play_scenes(play: Play) -> None:
    """Print a line of JSON for each scene."""
    names = {number * FAMILY: name for number, name in enumerate(SCENES)}  # so that each has its own morning
    for told in play(names, lambda seed: SCENES[names[seed]]):
        print(json.dumps({"scene": names[told.seed], "failure": told.failure, "named": [*told.named]}))


def find_bugs(play: Play) -> str:
    """Plant each bug, and play the scene that shows it. Says which ones went unnoticed."""
    missed = []
    for name, each in BUGS.items():
        each.bug.code()  # which raises if the bug does not fit any more
        (told,) = play([0], lambda _, scene=each.scene: SCENES[scene], bug=each.bug)
        if found := [line for line in told.failure.splitlines() if each.worse in line]:
            print(f"{name}: {found[0]}\n    replay: make sim ARGS='--days --bug {name} --scene {each.scene}'")
        else:
            missed.append(name)
    return f"not found: {', '.join(missed)}" if missed else ""


def main() -> None:
    parser = argparse.ArgumentParser(prog="make sim ARGS=--days", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long")
    parser.add_argument("--count", type=int, help="so many days, however long that takes")
    parser.add_argument("--first", type=int, help="the seed to begin with; else any")
    parser.add_argument("--event", default="", choices=list(Kind), metavar="NAME", help="only days with it")
    parser.add_argument("--cores", type=int, default=len(os.sched_getaffinity(0)), help="to use at once")
    parser.add_argument("--seed", type=int, help="replay this day, and show all of it")
    parser.add_argument(
        "--scene", choices=("all", *SCENES), metavar="NAME", help="one of scenes.py, or `all`"
    )
    parser.add_argument(
        "--bug", choices=("all", *BUGS), metavar="NAME", help="plant one of days/bugs.py, or look for `all`"
    )
    asked = parser.parse_args()
    histories.prepare()
    bug = BUGS[asked.bug].bug if asked.bug in BUGS else None

    def play(seeds: Iterable[int], day_of: Callable[[int], Day], **how: Any) -> Iterator[Told]:
        return histories.live_all(
            seeds, cores=asked.cores, live=partial(plays.live, day_of), **{"bug": bug, **how}
        )

    failure = ""
    if asked.bug == "all":
        failure = find_bugs(play)
    elif asked.scene == "all":
        play_scenes(play)
    elif asked.scene or asked.seed is not None:
        failure = replay(play, SCENES[asked.scene] if asked.scene else draw(asked.seed))
    else:
        first = secrets.randbelow(1 << 28) * FAMILY if asked.first is None else asked.first
        flags = f"--days --bug {asked.bug}" if bug else "--days"
        failure = simulate(play, first, asked.seconds, asked.count, asked.event, flags)
    sys.exit(failure or None)


if __name__ == "__main__":
    main()
