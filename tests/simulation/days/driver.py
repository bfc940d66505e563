"""The command line of a check that plays drawn histories and scenes, and looks for planted bugs.

Install the simulated standard library before you import this.
"""

import argparse
import itertools
import json
import math
import os
import secrets
import shlex
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from tests.simulation.cores import CORES
from tests.simulation.days.regression import Regression
from tests.simulation.fleet import histories
from tests.simulation.fleet.histories import Told
from tests.simulation.fleet.partings import FAMILY

Play = Callable[..., Iterator[Told]]


@dataclass(frozen=True)
class Check[Script]:
    flag: str  # of `make sim`
    description: str | None
    draw: Callable[[int], Script]
    events: Sequence[str]
    event_of: Callable[[Script], str]
    scenes: Mapping[str, Script]
    bugs: Mapping[str, Regression]
    exceptions: Sequence[str]
    live: Callable[..., list[Told]]  # like `histories.live`, but first takes the function from seed to script
    # With these two, a broken script can be shortened, and replayed from its `repr`.
    parse: Callable[[str], Script] | None = None
    simpler: Callable[[Script], Iterable[Script]] = lambda _: ()

    def main(self) -> None:
        asked = self._parser().parse_args()
        histories.prepare()
        bug = self.bugs[asked.bug].bug if asked.bug in self.bugs else None

        def play(seeds: Iterable[int], script_of: Callable[[int], Script], **how: Any) -> Iterator[Told]:
            live = partial(self.live, script_of)
            return histories.live_all(seeds, cores=asked.cores, live=live, **{"bug": bug, **how})

        failure = ""
        if asked.bug == "all":
            failure = self._find_bugs(play)
        elif asked.scene == "all":
            self._play_scenes(play)
        elif asked.script or asked.scene or asked.seed is not None:
            script = asked.script or (self.scenes[asked.scene] if asked.scene else self.draw(asked.seed))
            failure = self._replay(play, self._shortest(play, script) if asked.shorten else script)
        else:
            failure = self._simulate(play, asked)
        sys.exit(failure or None)

    def _parser(self) -> argparse.ArgumentParser:
        parser = argparse.ArgumentParser(prog=f"make sim ARGS={self.flag}", description=self.description)
        add = parser.add_argument
        add("--seconds", type=float, default=60.0, help="how long")
        add("--count", type=int, help="so many histories, however long that takes")
        add("--first", type=int, help="the seed to begin with; else any")
        add("--event", default="", choices=self.events, metavar="NAME", help="only histories with it")
        add("--cores", type=int, default=CORES, help="to use at once")
        add("--seed", type=int, help="replay this history, and show all of it")
        add("--scene", choices=("all", *self.scenes), metavar="NAME", help="one of scenes.py, or `all`")
        add("--bug", choices=("all", *self.bugs), metavar="NAME", help="plant one of bugs.py, or find `all`")
        parser.set_defaults(script=None, shorten=False)
        if self.parse:
            add("--script", type=self.parse, help="replay a script, as a replay has printed it")
            add(
                "--shorten",
                action="store_true",
                help="before a replay, drop all that its break does not need",
            )
        return parser

    def _simulate(self, play: Play, asked: argparse.Namespace) -> str:
        """Play the histories from a seed on, for so long or so many. Says which ones broke."""
        first = secrets.randbelow(1 << 28) * FAMILY if asked.first is None else asked.first
        flag = f"{self.flag} --shorten" if self.parse else self.flag
        flags = shlex.quote(f"{flag} --bug {asked.bug}" if asked.bug else flag)
        end = time.monotonic() + (math.inf if asked.count else asked.seconds)
        wanted = (seed for seed in itertools.count(first) if asked.event in ("", self._event(seed)))
        seeds = itertools.takewhile(lambda _: time.monotonic() < end, itertools.islice(wanted, asked.count))
        broken: list[int] = []
        events, named = Counter[str](), Counter(dict.fromkeys(self.exceptions, 0))
        verdicts, alarms = Counter[str](), 0
        for told in play(seeds, self.draw):
            events[self._event(told.seed)] += 1
            named.update(told.named)
            verdicts.update(told.verdicts)
            alarms += told.alarms
            if told.failure:
                broken.append(told.seed)
                replay = f"make sim ARGS={flags} SEED={told.seed}"
                print(f"{self._event(told.seed)}:\n{told.failure}replay: {replay}", flush=True)
        cost = f"{sum(os.times()[:4]):.0f} s of CPU time"
        print(f"{events.total():,} histories from seed {first} on, {len(broken)} broke; {cost}")
        for kind, counts in (("events:", events), ("verdicts:", verdicts), ("named:", named)):
            print(f"{kind:10}{', '.join(f'{name} {count:,}' for name, count in counts.items())}")
        print(f"{'alarms:':10}{alarms:,}")
        return f"these seeds broke: {', '.join(map(str, sorted(broken)))}" if broken else ""

    def _event(self, seed: int) -> str:
        return self.event_of(self.draw(seed))

    def _shortest(self, play: Play, script: Script) -> Script:
        """Leave out parts of a script for as long as the same rule breaks. A failure begins with its rule."""

        def failure(each: Script) -> str:
            (told,) = play([0], lambda _: each)
            return told.failure

        rule, position = failure(script).partition(":")[0], 0
        while rule and (simpler := list(self.simpler(script))[position:]):
            if rule in failure(simpler[0]):
                script = simpler[0]
            else:
                position += 1
        return script

    def _replay(self, play: Play, script: Script) -> str:
        """Play one history, and print all that was seen."""
        (told,) = play([0], lambda _: script, whole_log=True)
        print("\n".join([*told.log, repr(script)]))
        return told.failure

    def _play_scenes(self, play: Play) -> None:
        """Print a line of JSON for each scene."""
        names = {number * FAMILY: name for number, name in enumerate(self.scenes)}  # each has its own morning
        for told in play(names, lambda seed: self.scenes[names[seed]]):
            print(json.dumps({"scene": names[told.seed], "failure": told.failure, "named": [*told.named]}))

    def _find_bugs(self, play: Play) -> str:
        """Plant each bug, and play the scene that shows it. Says which ones went unnoticed."""
        missed = []
        for name, each in self.bugs.items():
            each.bug.code()  # which raises if the bug does not fit any more
            (told,) = play([0], lambda _, scene=each.scene: self.scenes[scene], bug=each.bug)
            if found := [line for line in told.failure.splitlines() if each.finding in line]:
                flags = f"{self.flag} --bug {name} --scene {each.scene}"
                print(f"{name}: {found[0]}\n    replay: make sim ARGS='{flags}'")
            else:
                missed.append(name)
        return f"not found: {', '.join(missed)}" if missed else ""
