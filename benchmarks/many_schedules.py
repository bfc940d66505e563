"""What 100,000 schedules that were added at run time cost: adding, one change, a takeover, pages and memory.

    make schedules                          # about five minutes
    make schedules ARGS="--jobs 10000"

Three nodes, two beats and the web UI share this machine. Each job is due once a day, and none during the run.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import viewers
from benchmarks.midnight import OURS, Scene, prepared
from benchmarks.plan import FULL
from benchmarks.session import ROOT, Session, memory_mib
from benchmarks.takeover import in_line
from jobguard import Client, holders, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.harness.stores import eventually

TASK = "benchmark.begin"
ACTOR = schedules.Actor(by="benchmark", via="", reason="")
THREADS = 8
PATIENCE_S = 600.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    jobs = parser.parse_args().jobs
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # or the processes would outlive us
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=ROOT) as folder:
        session = Session(replace(FULL, by_crontab=False), Path(folder))
        with prepared(session, OURS, 0, time.time()) as scene:
            print(f"| {jobs:,} schedules | |\n|---|---|")
            for what, figure in measure(scene, jobs):
                print(f"| {what} | {figure} |", flush=True)
    return 0


def measure(scene: Scene, jobs: int) -> Iterator[tuple[str, str]]:
    assert scene.cluster is not None
    with Client(scene.cluster.endpoints, timeout=60) as client:
        leader = scene.celery("beat", "--pidfile=")
        in_line(client, 1)
        standby = scene.celery("beat", "--pidfile=")
        in_line(client, 2)
        scene.pids = {"beat": [leader.pid, standby.pid], "store": scene.node_pids}
        sent = partial(until_sent, client)

        yield f"adding them with {THREADS} threads", f"{timed(partial(add_all, client, jobs)):.0f} s"
        yield "then, until the leading beat has caught up", f"{timed(sent):.1f} s"
        yield "a new job is sent after (median of 5)", f"{median(timed(sent) for _ in range(5)):.1f} s"
        yield "two idle beats and three nodes", f"{scene.idle_percent():.1f} % of a core"
        yield "memory of the leading beat", f"{memory_mib(leader.pid):.0f} MiB"
        yield "memory of the largest node", f"{max(map(memory_mib, scene.node_pids)):.0f} MiB"
        if [each.holder.contender.pid for each in holders(client, kind="election")] != [leader.pid]:
            raise SystemExit("the first beat has lost its lead meanwhile")
        leader.kill()
        yield "after `kill -9`, the other beat sends after", f"{timed(sent):.1f} s"
        yield "`jobguard status`", f"{timed(partial(observe.status, client)):.1f} s"
        with viewers.served(scene.cluster.endpoints) as url:
            page = viewers.Tab(url, "/").refresh
            yield "the first page, for the first viewer", f"{timed(page):.1f} s"
            yield "and afterwards (median of 5)", f"{median(timed(page, after_s=2) for _ in range(5)):.2f} s"
            schedules.remove(client, "customer 0", actor=ACTOR)
            yield "and after a schedule was removed", f"{timed(page, after_s=2):.2f} s"


def timed(work: Callable[[], object], after_s: float = 0.0) -> float:
    time.sleep(after_s)
    begin = time.monotonic()
    work()
    return time.monotonic() - begin


def add_all(client: Client, jobs: int) -> None:
    hour = (datetime.now(UTC).hour + 12) % 24

    def add(job: int) -> None:
        daily = schedules.Definition(task=TASK, cron=f"{job % 60} {hour} * * *", args=[job])
        schedules.add(client, f"customer {job}", daily, actor=ACTOR)

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(add, range(jobs)))


def until_sent(client: Client) -> None:
    """Add a job that is due at once, and wait until a beat has published its run."""
    due = datetime.now(UTC) + timedelta(seconds=0.2)
    job = f"probe {due.timestamp()}"
    schedules.add(client, job, schedules.Definition(task=TASK, at=due, args=[0]), actor=ACTOR)
    opened = Keys(client.namespace).prefix("open", job)

    def is_sent() -> bool:
        return any(decode(kv.value, Open).published for kv in client.prefix(opened).kvs)

    eventually(is_sent, PATIENCE_S, "the message of a new job")


if __name__ == "__main__":
    sys.exit(main())
