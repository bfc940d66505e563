"""Simulate beats, workers and their broker on all cores (`make sim ARGS=--fleet`), or replay one history.

A history depends only on its seed and on the code. For each history that breaks, this program prints
the command that replays it. Ctrl-C ends a run as if its time were over.
"""

import os
import sys

from tests.simulation.cores import CORES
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
import signal  # noqa: E402
import time  # noqa: E402
from collections import Counter  # noqa: E402
from collections.abc import Iterator  # noqa: E402
from dataclasses import asdict  # noqa: E402

from tests.simulation.fleet import histories  # noqa: E402
from tests.simulation.fleet.bugs import BUGS, Bug  # noqa: E402
from tests.simulation.fleet.histories import FULL, Told, live_all  # noqa: E402
from tests.simulation.fleet.partings import FAMILY  # noqa: E402
from tests.simulation.fleet.temper import ANY, STORM, Temper  # noqa: E402

TOLD_EVERY_S = 10.0
BROKEN_MAX = 100  # then a run ends, because more would tell nothing new
MANY = 5000  # full histories, in which even the rarest refusal comes dozens of times


def simulate(first: int, seconds: float, enough: float, temper: Temper) -> str:
    """Live the histories from a seed on, for so long or until enough were full. Says which ones broke."""
    began, told_at = time.monotonic(), time.monotonic()
    lived = full = 0
    broken: list[int] = []
    seen: dict[str, Counter[str]] = {
        kind: Counter() for kind in ("verdicts", "rejections", "recovery", "faults")
    }
    flag = "--storm" if temper is STORM else ""
    interrupts: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))

    def seeds() -> Iterator[int]:
        for seed in itertools.count(first):
            if (
                time.monotonic() > began + seconds
                or full >= enough
                or interrupts
                or len(broken) >= BROKEN_MAX
            ):
                return
            yield seed

    def rate() -> str:
        a_minute = 60 * full / (time.monotonic() - began)
        return (
            f"{lived:,} histories from seed {first} on, {len(broken)} broke; "
            f"{full:,} had at least {FULL} transactions, deliveries and faults: "
            f"{a_minute:,.0f} of these a minute on {CORES} cores"
        )

    for told in live_all(seeds(), cores=CORES, temper=temper):
        if told.failure:
            broken.append(told.seed)
            print(told.failure + how_to_replay(told.seed, flag), flush=True)
        lived, full = lived + 1, full + (told.is_full and not told.failure)
        for kind, counts in seen.items():
            counts.update(getattr(told, kind))
        if time.monotonic() > told_at + TOLD_EVERY_S:
            told_at = time.monotonic()
            print(rate(), flush=True)
    print(rate())
    for kind, counts in seen.items():
        print(f"{kind + ':':12}{', '.join(f'{name} {count:,}' for name, count in counts.items())}")
    if never := [name for counts in seen.values() for name, count in counts.items() if not count]:
        print(f"{'never came:':12}{', '.join(never)}")
    print(f"to go on:   --first {first + lived} {flag}".strip())
    if broken:
        return f"these seeds broke: {', '.join(map(str, sorted(broken)))}"
    if never and full >= MANY:
        return f"no history checks these any more, so make a fleet do them: {', '.join(never)}"
    return ""


def how_to_replay(seed: int, flag: str) -> str:
    return f"replay: make sim ARGS={shlex.quote(f'--fleet {flag}'.strip())} SEED={seed}"


def replay(seed: int, bug: Bug | None, temper: Temper) -> str:
    """Live one history again, and print its whole log."""
    (told,) = live_all([seed], cores=1, bug=bug, temper=temper, whole_log=True)
    print("\n".join(told.log))
    print({name: value for name, value in asdict(told).items() if name not in ("log", "failure")})
    return told.failure


def find(bug: Bug, within: int) -> Told | None:
    """Return a history that breaks with the bug, and does not without it."""
    bug.code()  # which raises if the bug does not fit any more
    strangers = range(0, within * FAMILY, FAMILY)  # which find more than neighbours
    for told in live_all(strangers, cores=CORES, bug=bug, temper=bug.temper):
        if told.breaks_a_rule and not next(live_all([told.seed], cores=1, temper=bug.temper)).failure:
            return told
    return None


def find_all(bugs: list[Bug], within: int) -> str:
    missed = []
    for bug in bugs:
        told = find(bug, within)
        if told is None:
            missed.append(bug.name)
        else:
            print(f"{bug.name}: {told.failure.strip().splitlines()[-1]}")
            print(f"    {how_to_replay(told.seed, f'--bug {bug.name}')}", flush=True)
    return f"not found within {within} histories: {', '.join(missed)}" if missed else ""


def main() -> None:
    parser = argparse.ArgumentParser(prog="make sim ARGS=--fleet", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long")
    parser.add_argument(
        "--histories",
        type=int,
        help=f"until so many had at least {FULL} transactions, deliveries and faults",
    )
    parser.add_argument(
        "--first",
        type=int,
        default=secrets.randbelow(1 << 28) * FAMILY,
        help="the seed to begin with; else any",
    )
    parser.add_argument(
        "--storm", action="store_true", help="a fault each second, which finds more in an hour"
    )
    parser.add_argument("--seed", type=int, help="replay this history, and show all of it")
    parser.add_argument(
        "--bug",
        action="append",
        choices=("all", *BUGS),
        metavar="NAME",
        help="plant this bug of fleet/bugs.py, or `all` one after the other, and look for it",
    )
    parser.add_argument("--within", type=int, default=2000, help="in how many histories to look for each bug")
    parser.add_argument("seeds", type=int, nargs="*", help="the first and the last: a line of JSON for each")
    asked = parser.parse_args()
    histories.prepare()
    chosen = list(BUGS.values()) if "all" in (asked.bug or ()) else [BUGS[name] for name in asked.bug or ()]
    if chosen and asked.storm:
        parser.error("a bug says itself which faults strike: leave out --storm")
    if len(chosen) > 1 and (asked.seeds or asked.seed is not None):
        parser.error("a history has one bug at most: name one with --bug")
    bug = chosen[0] if chosen else None
    temper = bug.temper if bug else STORM if asked.storm else ANY
    if asked.seeds:
        failure = ""
        for told in live_all(range(asked.seeds[0], asked.seeds[-1] + 1), cores=1, bug=bug, temper=temper):
            print(json.dumps(asdict(told)), flush=True)
            if told.failure:
                flag = f"--bug {bug.name}" if bug else "--storm" * asked.storm
                failure += how_to_replay(told.seed, flag) + "\n"
    elif asked.seed is not None:
        failure = replay(asked.seed, bug, temper)
    elif chosen:
        failure = find_all(chosen, asked.within)
    elif asked.histories is not None:
        failure = simulate(asked.first, math.inf, asked.histories, temper)
    else:
        failure = simulate(asked.first, asked.seconds, math.inf, temper)
    sys.exit(failure or None)


if __name__ == "__main__":
    main()
