"""Let the disks of two members stall for 3 s once a minute while the third one is down.

Reads and renewals have to go on, and leaders should change no more often than in the released build, which
gets the same treatment at the same time. strace delays one sync of the writer's thread.
"""

import argparse
import random
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.other_builds import released
from jobguard import Client
from jobguard.errors import JobguardError
from tests.harness.stores import Cluster, Node, running
from tests.harness.strace import trace_syncs

STALL_S = 3
EVERY_S = 60


class Asked:
    """How long the answers to one kind of request took."""

    def __init__(self, what: str, ask: Callable[[], object], pause_s: float) -> None:
        self._what, self._ask, self._pause_s = what, ask, pause_s
        self._took_s: list[float] = []
        self._failures = 0

    def go_on(self, until: float) -> None:
        while (began := time.monotonic()) < until:
            try:
                self._ask()
            except JobguardError:
                self._failures += 1
            self._took_s.append(time.monotonic() - began)
            time.sleep(self._pause_s)

    def __str__(self) -> str:
        slow = sum(took > 1 for took in self._took_s)
        return (
            f"{len(self._took_s):,} {self._what}: {max(self._took_s):.1f} s at most, "
            f"{slow} above 1 s, {self._failures} failed"
        )


def stall(node: Node) -> None:
    """Delay the next sync of the node's disk."""
    strace = trace_syncs(
        node, "--quiet=all", "--output=/dev/null", f"--inject=fsync,fdatasync:delay_enter={STALL_S}s:when=1"
    )
    time.sleep(STALL_S + 1)
    strace.send_signal(signal.SIGINT)
    strace.communicate(timeout=60)


def stall_now_and_then(node: Node, until: float, chance: random.Random) -> None:
    minute = time.monotonic()
    while minute + EVERY_S <= until:
        time.sleep(max(0.0, minute + chance.uniform(0, EVERY_S - STALL_S - 1) - time.monotonic()))
        stall(node)
        minute += EVERY_S
        time.sleep(max(0.0, minute - time.monotonic()))


@contextmanager
def two_of_three(folder: Path, program: Sequence[str]) -> Iterator[Cluster]:
    with running("jobguard", folder, 3, program=program) as cluster:
        cluster.nodes[2].kill()
        cluster.nodes[0].wait_until_ready()
        yield cluster


def watch(name: str, cluster: Cluster, seconds: float, seed: int) -> None:
    nodes = cluster.nodes[:2]
    until = time.monotonic() + seconds
    with Client([node.url for node in nodes], timeout=10) as client:
        lease = client.grant(10).id
        asked = [
            Asked("reads", lambda: client.get("key"), 0.05),
            Asked("renewals", lambda: client.keepalive(lease), 0.5),
            Asked("writes", lambda: client.put("key", "value"), 0.1),
        ]
        first = int(nodes[0].status()["raftTerm"])
        work = [threading.Thread(target=each.go_on, args=(until,)) for each in asked]
        work += [
            threading.Thread(target=stall_now_and_then, args=(node, until, random.Random(seed + number)))
            for number, node in enumerate(nodes)
        ]
        for each in work:
            each.start()
        for each in work:
            each.join()
        terms = int(nodes[0].status()["raftTerm"]) - first
    print(f"{name}: {terms} elections", *asked, sep="\n  ", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=1)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="jobguard-stalls-") as name, ExitStack() as stack:
        folder = Path(name)
        builds = {"today": (), "released": released().program}
        clusters = {
            build: stack.enter_context(two_of_three(folder / build, program))
            for build, program in builds.items()
        }
        work = [
            threading.Thread(target=watch, args=(build, cluster, asked.seconds, asked.seed))
            for build, cluster in clusters.items()
        ]
        for each in work:
            each.start()
        for each in work:
            each.join()


if __name__ == "__main__":
    main()
