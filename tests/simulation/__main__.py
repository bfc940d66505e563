"""Run the simulation for as long as you like on all cores (`make sim`), or replay one history.

A history depends only on its seed and on the code. If one breaks, the run ends and tells how to replay it.
Some histories are short, so those of at least 500 steps are counted separately.
"""

import argparse
import logging
import math
import multiprocessing
import os
import secrets
import sys
import time
import traceback
from dataclasses import dataclass
from functools import partial

from tests.simulation.replay import replayable
from tests.simulation.whole.world import live as live_whole
from tests.simulation.world import STEPS_MIN, World

TOLD_EVERY_S = 10.0


@dataclass(frozen=True, slots=True)
class Lived:
    histories: int = 0
    full: int = 0  # histories of at least STEPS_MIN steps
    steps: int = 0
    failure: str = ""

    def __add__(self, other: Lived) -> Lived:
        return Lived(
            self.histories + other.histories,
            self.full + other.full,
            self.steps + other.steps,
            self.failure or other.failure,
        )


def counted(steps: int) -> Lived:
    return Lived(1, int(steps >= STEPS_MIN), steps)


def live(seed: int, *, whole: bool) -> Lived:
    try:
        if whole:
            return counted(live_whole(seed).steps)
        with replayable(seed) as world:
            world.run()
    except Exception:  # noqa: BLE001 - any error is reported, and ends the run
        return Lived(failure=traceback.format_exc())
    return counted(world.steps)


def live_for(seconds: float, *, whole: bool) -> Lived:
    """Run new histories, one after the other."""
    end, lived = time.monotonic() + seconds, Lived()
    while time.monotonic() < end and not lived.failure:
        lived += live(secrets.randbelow(1 << 48), whole=whole)
    return lived


def simulate(seconds: float, histories: float, *, whole: bool) -> Lived:
    """Simulate for this long, or until there were enough long histories."""
    cores, began, lived = os.cpu_count() or 1, time.monotonic(), Lived()
    end = began + seconds
    with multiprocessing.get_context("fork").Pool(cores) as pool:
        while not lived.failure and lived.full < histories and (left := end - time.monotonic()) > 0:
            lived = sum(pool.map(partial(live_for, whole=whole), [min(left, TOLD_EVERY_S)] * cores), lived)
            rate = 60 * lived.full / (time.monotonic() - began)
            print(
                f"{lived.histories:,} histories, {lived.steps:,} steps; {lived.full:,} had at least "
                f"{STEPS_MIN} steps: {rate:,.0f} of these a minute on {cores} cores",
                flush=True,
            )
    return lived


def replay(seed: int) -> Lived:
    """Run one history again, and print everything that happens."""
    world = World(seed)
    print(world.temper)
    try:
        world.run()
    except Exception:  # noqa: BLE001 - as in live()
        print(world.tail(len(world.trace)))
        return Lived(failure=traceback.format_exc())
    print(world.tail(len(world.trace)))
    return counted(world.steps)


def main() -> None:
    # Each of these needs its own process, to replace the standard library.
    for name in ("fleet", "days", "truth", "owed", "owed.hosts", "owed.nights"):
        if (flag := f"--{name.rpartition('.')[2]}") in sys.argv:
            given = [each for each in sys.argv[1:] if each != flag]
            os.execv(sys.executable, [sys.executable, "-m", f"tests.simulation.{name}", *given])
    parser = argparse.ArgumentParser(prog="make sim", description=__doc__, allow_abbrev=False)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long")
    parser.add_argument(
        "--histories", type=int, help=f"until so many had at least {STEPS_MIN} steps, however long that takes"
    )
    parser.add_argument("--seed", type=int, help="replay this history, and show all of it")
    parser.add_argument("--whole", action="store_true", help="whole members, not their cores alone")
    parser.add_argument("--fleet", action="store_true", help="beats, workers and their broker, not the store")
    parser.add_argument("--days", action="store_true", help="ordinary days, compared with plain Celery")
    parser.add_argument("--truth", action="store_true", help="status and alarms, compared with the work done")
    parser.add_argument("--hosts", action="store_true", help="jobs of APScheduler and cron")
    parser.add_argument("--nights", action="store_true", help="jobs that follow each other")
    parser.add_argument("--owed", action="store_true", help="what operators do, and the work that is owed")
    asked = parser.parse_args()
    if asked.whole:
        logging.disable()  # members log every trouble
    if asked.seed is not None:
        lived = live(asked.seed, whole=True) if asked.whole else replay(asked.seed)
    elif asked.histories is not None:
        lived = simulate(math.inf, asked.histories, whole=asked.whole)
    else:
        lived = simulate(asked.seconds, math.inf, whole=asked.whole)
    sys.exit(lived.failure or None)


if __name__ == "__main__":
    main()
