"""Ten hosts have the same line in their crontabs, while hosts, processes and the store's leader are killed.

Each planned run has to complete once, and no two commands may be at work at the same time. The first and last
runs are not judged, nor killed: some hosts never start them, because their clocks differ.
"""

import argparse
import os
import random
import resource
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from heapq import heapify, heapreplace
from pathlib import Path

from jobguard import Client
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from tests.harness.hosts import Host, hosts, parent
from tests.harness.stores import Cluster, eventually, leader_of, running

PERIOD_S = 10
CLOCKS_APART_S = 30
LINE = (
    "--once",
    "tick",
    "--every",
    f"{PERIOD_S}s",
    "--zone",
    "UTC",
    "--wait",
    "--ttl",
    "4",
    "--",
    "sh",
    "-c",
)

WORK = """
cd {folder}; exec >>work 9>>at-work
flock --nonblock 9 || echo "two at once"
echo "begin $JOBGUARD_PLANNED $PPID"
sleep 1.5
echo "end $JOBGUARD_PLANNED"
"""


@dataclass
class Outcome:
    runs: int = 0
    kills: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        kills = ", ".join(f"{what} {count} times" for what, count in sorted(self.kills.items()))
        return f"{self.runs} planned runs; killed {kills}; {len(self.wrong)} mistakes"


class TenHosts:
    def __init__(self, folder: Path, store: Cluster, hosts: list[Host], seed: int) -> None:
        self._store, self._hosts, self._chance = store, hosts, random.Random(seed)
        self._work = folder / "work"
        self._work.touch()
        self._log = folder / "log"
        self._line = (*LINE, WORK.format(folder=folder))
        self._planned: list[datetime] = []  # the runs that every host starts
        self._killed: set[datetime] = set()  # those whose processes were killed
        self.outcome = Outcome()

    def go_on(self, seconds: float) -> None:
        """Start the line on each host whenever its own clock says so, and kill something now and then."""
        now = time.time()
        starts = [
            (_next(now + host.ahead_s) - host.ahead_s, number) for number, host in enumerate(self._hosts)
        ]
        heapify(starts)
        end = now + seconds
        first = max(_next(now + host.ahead_s) for host in self._hosts)
        last = min(_next(end + host.ahead_s) for host in self._hosts)
        self._planned = [datetime.fromtimestamp(each, UTC) for each in range(first, last, PERIOD_S)]
        next_kill = now + PERIOD_S
        while (at := starts[0][0]) < end:
            if next_kill < at and (begun := self._at_work()) and begun[0] in self._planned:
                self._kill(*begun)
                next_kill = time.time() + self._chance.uniform(10, 30)
            elif (left := at - time.time()) > 0:
                time.sleep(min(left, 0.02))
            else:
                number = starts[0][1]
                self._hosts[number].start(*self._line)
                heapreplace(starts, (at + PERIOD_S, number))

    def _at_work(self) -> tuple[datetime, int] | None:
        """Return the planned time and the watchdog of the command that is at work."""
        *_, last = ("", *self._work.read_text().splitlines())
        match last.split():
            case "begin", planned, watchdog if Path("/proc", watchdog).exists():
                return datetime.fromisoformat(planned), int(watchdog)
        return None

    def _kill(self, planned: datetime, watchdog: int) -> None:
        what = self._chance.choice(("jobguard run", "a host", "the leader"))
        if what == "the leader":
            if not all(node.healthy() for node in self._store.nodes):  # the last one has not come back
                return
            leader = leader_of(self._store.nodes)
            leader.kill()
            leader.start()
        else:
            self._killed.add(planned)
            with suppress(OSError):  # the command has just ended
                if what == "jobguard run":
                    os.kill(parent(watchdog), signal.SIGKILL)
                else:
                    next(host for host in self._hosts if host.has(watchdog)).kill_all()
        self.outcome.kills[what] += 1

    def judge(self) -> None:
        """Wait until the last run has ended, and look at all of them."""
        with Client(self._store.endpoints, timeout=30) as client:
            keys = Keys(client.namespace)

            def ended() -> bool:
                found = client.get(keys.once("tick"))
                return found is not None and not decode(found.value, OnceJob).runs

            eventually(ended, 60, "the end of the last run")
            stored = [decode(kv.value, Done) for kv in client.prefix(keys.prefix("done", "tick")).kvs]
        verdicts = {done.nominal: done for done in stored}
        lines = self._work.read_text().splitlines()
        completed = Counter(
            datetime.fromisoformat(line.split()[1]) for line in lines if line.startswith("end ")
        )
        wrong = self.outcome.wrong
        wrong += [line for line in lines if line == "two at once"]
        for planned in self._planned:
            done, times = verdicts.get(planned), completed[planned]
            if done is None or done.verdict != "ran":
                wrong.append(f"{planned}: {f'{done.verdict}, {done.reason}' if done else 'no verdict'}")
            if times == 0 or (times > 1 and planned not in self._killed):
                wrong.append(f"{planned} completed {times} times")
        self.outcome.runs = len(self._planned)
        if wrong:
            wrong += [
                "",
                "What the commands wrote:",
                *lines,
                "",
                "What jobguard wrote:",
                self._log.read_text(),
            ]


def _next(now: float) -> int:
    return (int(now) // PERIOD_S + 1) * PERIOD_S


def run(folder: Path, seconds: float, seed: int) -> Outcome:
    clocks = [CLOCKS_APART_S * (number / 9 - 0.5) for number in range(10)]
    with (
        running("jobguard", folder / "store", 3) as store,
        hosts(store.endpoints, clocks, folder / "log") as started,
    ):
        ten = TenHosts(folder, store, started, seed)
        ten.go_on(seconds)
        ten.judge()
    return ten.outcome


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="jobguard-hosts-") as folder:
        outcome = run(Path(folder), asked.seconds, asked.seed)
    print(f"seed {asked.seed}: {outcome}", *outcome.wrong, sep="\n")
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{used.ru_utime + used.ru_stime:.0f} s of processor time")
    sys.exit(bool(outcome.wrong))


if __name__ == "__main__":
    main()
