"""Compare two builds: how soon a restarted member serves again, and how long a failover stops the writes.

    make bench ARGS=rejoin

Each build has three nodes. The builds take turns, in alternating order, so a machine that slows down slows
both. A member has rejoined when it answers a linearizable read, counted from the log line that says that it
has opened its file. Python's start would only add noise. A failover is measured as in failover.py.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from statistics import median

from benchmarks.failover import FAULTS, outage, spell
from benchmarks.other_builds import built
from tests.harness.releases import ROOT
from tests.harness.stores import Cluster, eventually, leader_of, running

LATER_S_MAX = 1.0
OPENED = "has its data in"


def rejoin(cluster: Cluster) -> float:
    leader = leader_of(cluster.nodes)
    follower = next(node for node in cluster.nodes if node is not leader)
    follower.kill()
    starts = follower.said().count(OPENED)
    follower.start()
    eventually(lambda: follower.said().count(OPENED) > starts, what="the start")
    line = [line for line in follower.said().splitlines() if OPENED in line][-1]
    began = datetime.strptime(line[:23], "%Y-%m-%d %H:%M:%S,%f").timestamp()
    while not follower.healthy():
        assert time.time() - began < 60, follower.tail()
        time.sleep(0.01)
    return time.time() - began


REJOIN = "a killed follower rejoins"
CASES: dict[str, Callable[[Cluster], float]] = {
    REJOIN: rejoin,
    "no write after the leader's kill -9": lambda cluster: outage(cluster, None, FAULTS["kill -9"]),
    "no write after the leader's SIGSTOP": lambda cluster: outage(cluster, None, FAULTS["SIGSTOP"]),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--against", metavar="COMMIT", default="233e80d3", help="the build to compare with")
    parser.add_argument("--rounds", type=int, default=10, help="turns of each build (default 10)")
    options = parser.parse_args()
    # Otherwise the nodes would outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    seconds: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    loads = []
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-rejoin-")))
        # Both builds are installed, so that their processes start in the same way.
        clusters = [
            (
                name,
                stack.enter_context(
                    running("jobguard", folder / name, 3, program=built(source, folder).program, shared=True)
                ),
            )
            for name, source in (("ours", str(ROOT)), ("theirs", options.against))
        ]
        for _ in range(options.rounds):
            clusters.reverse()
            loads.append(os.getloadavg()[0])
            for case, measure in CASES.items():
                for name, cluster in clusters:
                    seconds[case, name].append(measure(cluster))
                    print(f"{case}, {name}: {seconds[case, name][-1]:.2f} s", file=sys.stderr, flush=True)
    print(f"seconds, median (least – most) of {options.rounds}, at a load of {spell(loads)}\n")
    print(f"| | this build | {options.against} |\n|---|---|---|")
    for case in CASES:
        print(f"| {case} | {spell(seconds[case, 'ours'])} | {spell(seconds[case, 'theirs'])} |")
    return int(median(seconds[REJOIN, "ours"]) > median(seconds[REJOIN, "theirs"]) + LATER_S_MAX)


if __name__ == "__main__":
    sys.exit(main())
