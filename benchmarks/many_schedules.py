"""What 100,000 schedules that were added at run time cost: adding, one change, a takeover, pages and memory.

    make bench ARGS=schedules                     # five to ten minutes
    make bench ARGS="schedules --jobs 10000"

Three nodes, two beats and the web UI share this machine. Each job is due once a day, and none during the run.
"""

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from statistics import median

from benchmarks import viewers
from benchmarks.session import memory_mib, new_session
from benchmarks.systems import Jobguard, System
from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.harness.stores import eventually

TASK = "benchmark.body"
ACTOR = schedules.Actor(by="benchmark", via="", reason="")
THREADS = 8
PATIENCE_S = 600.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    jobs = parser.parse_args().jobs
    with new_session() as session, ExitStack() as stack:
        print(f"| {jobs:,} schedules | |\n|---|---|")
        for what, figure in measure(Jobguard(System("jobguard", Jobguard), session, stack), jobs):
            print(f"| {what} | {figure} |", flush=True)
    return 0


def measure(ours: Jobguard, jobs: int) -> Iterator[tuple[str, str]]:
    client, leader = ours.client, ours.start_scheduler()
    ours.wait(ours.is_ready, "the first beat")
    ours.start_scheduler()
    ours.wait(ours.is_ready, "the second beat")
    sent = partial(until_sent, client)

    yield f"adding them with {THREADS} threads", f"{timed(partial(add_all, client, jobs)):.0f} s"
    yield "then, until the leading beat has caught up", f"{timed(sent):.1f} s"
    yield "a new job is sent after (median of 5)", f"{median(timed(sent) for _ in range(5)):.1f} s"
    yield "two idle beats, three nodes and the broker", f"{ours.share_of_a_core(20):.1%} of a core"
    yield "memory of the leading beat", f"{memory_mib(leader.pid):.0f} MiB"
    yield "memory of the largest node", f"{max(map(memory_mib, ours.pids['store'])):.0f} MiB"
    if not ours.leads(leader):
        raise SystemExit("the first beat has lost its lead meanwhile")
    ours.kill(leader)
    yield "after `kill -9`, the other beat sends after", f"{timed(sent):.1f} s"
    yield "`jobguard status`", f"{timed(partial(observe.status, client)):.1f} s"
    with viewers.served(list(ours.scenario.store)) as url:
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
