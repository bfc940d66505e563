"""How long a beat's promise takes through a distant broker: `make bench ARGS=remote-control`.

A promise is a ping to all workers, and then a broadcast. Today's build and an earlier one take turns, with
the same worker, on Redis with a password and on RabbitMQ.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from tests.drills.servers import BROKER_ROUND_TRIP_S, Redis
from tests.drills.site import Build
from tests.harness import rabbitmq
from tests.harness.actors import Actor
from tests.harness.celery_command import CELERY
from tests.harness.distance import distant
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually

LONGER_MAX_S = 1.0
# A beat pauses for this long between two promises.
_PAUSE_S = 1.5
_BEAT = """
import sys, time
from celery import Celery
from jobguard.celery.ask_workers import ask, broadcast

app = Celery(broker=sys.argv[1])
for _ in sys.stdin:
    began = time.monotonic()
    replies = ask(app, "ping")
    broadcast(app, "ping", destination=sorted(replies))
    print(time.monotonic() - began, len(replies), flush=True)
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--against", default="c0f79744", help="a commit")
    parser.add_argument("--celery", default="5.5")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    builds = [Build(None, options.celery), Build(options.against, options.celery)]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-control-")))
        brokers = {
            "Redis": Redis(folder / "redis", stack).url,
            "RabbitMQ": stack.enter_context(rabbitmq.running(folder / "rabbitmq")).url,
        }
        print(f"| broker | this build | {options.against} |\n|---|---|---|")
        longer_s = []
        for name, url in brokers.items():
            ours, theirs = measure(url, builds, options.rounds, folder / f"{name}.log")
            print(f"| {name} | {ours:.2f} s | {theirs:.2f} s |")
            longer_s.append(ours - theirs)
    return int(max(longer_s) > LONGER_MAX_S)


def measure(url: str, builds: list[Build], rounds: int, log: Path) -> list[float]:
    """Return each build's median. The first promise does not count, because a beat is connected by then."""
    with ExitStack() as stack:
        url = stack.enter_context(distant(url, BROKER_ROUND_TRIP_S)).url(url)
        command = [*CELERY, "-b", url, "worker", "-c", "1", "-l", "INFO"]
        worker = Actor("worker", command, os.environ | builds[0].variables(), log)
        stack.callback(worker.kill)
        worker.ensure()
        eventually(lambda: " ready." in worker.said(), PATIENCE_S, "the worker's start")
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        beats = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", _BEAT, url], env=os.environ | build.variables(), **pipes
                )
            )
            for build in builds
        ]
        for beat in beats:
            promise(beat)
        turns = [[promise(beat) for beat in beats] for _ in range(rounds)]
    assert all(replies == 1 for turn in turns for _, replies in turn), "a build has missed the worker's reply"
    return [median(seconds for seconds, _ in of_build) for of_build in zip(*turns, strict=True)]


def promise(beat: subprocess.Popen[bytes]) -> tuple[float, int]:
    """Return how long a promise took, and how many workers replied."""
    assert beat.stdin
    assert beat.stdout
    time.sleep(_PAUSE_S)
    beat.stdin.write(b"\n")
    beat.stdin.flush()
    seconds, replies = beat.stdout.readline().split()
    return float(seconds), int(replies)


if __name__ == "__main__":
    sys.exit(main())
