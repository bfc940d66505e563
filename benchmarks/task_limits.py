"""Measure how busy a `limit` keeps its slots, what a backlog costs, and how well a rate is kept and used."""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from celery import Celery

from jobguard import Client, observe
from jobguard.celery.ask_broker import queue_lengths
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys
from tests.harness import rabbitmq, redis_broker
from tests.harness.stores import eventually, running

PATIENCE_S = 600
WORKER = "-m celery -A benchmarks.apps.task_limits worker -c 3 -l WARNING --without-mingle --without-gossip"


@dataclass
class Fleet:
    """Two workers of three processes."""

    client: Client
    app: Celery
    ledger: Path
    pids: list[int]

    def send(self, task: str, key: str, calls: int = 1, seconds: float = 0.0) -> None:
        for _ in range(calls):
            self.app.send_task(task, (key, seconds))

    def times(self, event: str, key: str, at_least: int) -> list[float]:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            lines = (line.split() for line in self.ledger.read_text().splitlines())
            found = sorted(float(line[2]) for line in lines if line[:2] == [event, key])
            if len(found) >= at_least:
                return found
            assert time.monotonic() < deadline, f"only {len(found)} calls of {key} have {event}"
            time.sleep(0.5)

    def fill(self, key: str) -> int:
        """Take both slots of a key, and return the lease whose end frees them."""
        keys, lease = Keys(self.client.namespace), self.client.grant(3600).id
        places = (keys.turn(f'two(customer="{key}")', lease, nonce) for nonce in "ab")
        self.client.txn(success=[put_op(place, b"{}", lease) for place in places])
        return lease

    def wait_for_backlog(self, calls: int) -> None:
        def has_all() -> bool:
            time.sleep(0.5)
            return sum(backlog.calls for backlog in observe.waiting_calls(self.client)) >= calls

        eventually(has_all, PATIENCE_S, f"{calls} waiting calls")

    def cpu_s(self) -> list[float]:
        """Return the CPU time of each worker's main process."""
        stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids)
        return [(int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK") for stat in stats]

    def memory(self) -> int:
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def started(options: argparse.Namespace) -> Iterator[Fleet]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for part in ("store", "broker"):
            (folder / part).mkdir()
        (url,) = stack.enter_context(running(options.store, folder / "store")).endpoints
        program = rabbitmq if options.broker == "rabbitmq" else redis_broker
        broker = stack.enter_context(program.running(folder / "broker")).url
        (ledger := folder / "ledger").touch()
        environment = os.environ | {
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": url,
            "LIMITS_BROKER": broker,
            "LIMITS_LEDGER": str(ledger),
            "C_FORCE_ROOT": "1",
        }
        pids = []
        for name in ("w1", "w2"):
            command = [sys.executable, *WORKER.split(), "-n", name]
            worker = stack.enter_context(
                subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
            )
            stack.callback(worker.kill)
            pids.append(worker.pid)
        client = stack.enter_context(Client(url, timeout=60))
        app = stack.enter_context(Celery(broker=broker, set_as_current=False))
        eventually(lambda: len(app.control.ping(limit=2)) == 2, PATIENCE_S, "both workers")
        fleet = Fleet(client, app, ledger, pids)
        fleet.send("two", "warm-up", 12)
        fleet.times("ended", "warm-up", 12)
        yield fleet


def busy(fleet: Fleet) -> str:
    fleet.send("two", "busy", 1000, 0.1)
    ended, began = fleet.times("ended", "busy", 1000), fleet.times("began", "busy", 1000)
    last = began[-1]
    share = (sum(min(at, last) for at in ended) - sum(began)) / (2 * (last - began[0]))
    steps = sorted([(at, 1) for at in began] + [(at, -1) for at in ended])
    peak = max(accumulate(step for _, step in steps))
    return f"{len(began)} calls of 0.1 s keep 2 slots busy {share:.0%} of the time, at most {peak} at once"


def behind(fleet: Fleet) -> str:
    fleet.fill("full")
    fleet.send("two", "full", 1000)
    eventually(lambda: queue_lengths(fleet.app, ["celery"])["celery"] == 0, PATIENCE_S, "an empty queue")
    sent = time.time()
    fleet.send("two", "other")
    fleet.send("plain", "plain")
    other, plain = (fleet.times("began", key, 1)[0] - sent for key in ("other", "plain"))
    assert not fleet.times("began", "full", 0), "the backlog has not waited"
    return f"behind 1,000 calls, another key starts after {other:.2f} s, and a plain task after {plain:.2f} s"


def full_keys(fleet: Fleet) -> str:
    for key in map(str, range(200)):
        fleet.fill(key)
        fleet.send("two", key, 4)
    fleet.wait_for_backlog(800)
    # A queue is read more often for some seconds after it has moved.
    time.sleep(15)
    before = fleet.cpu_s()
    time.sleep(10)
    shares = " and ".join(f"{(now - then) / 10:.1%}" for then, now in zip(before, fleet.cpu_s(), strict=True))
    return f"200 full keys take {shares} of a core in the workers"


def backlog(fleet: Fleet, calls: int) -> str:
    lease = fleet.fill("many")
    cpu_s, memory = sum(fleet.cpu_s()), fleet.memory()
    fleet.send("two", "many", calls)
    fleet.wait_for_backlog(calls)
    held_s, held = sum(fleet.cpu_s()), fleet.memory()
    fleet.client.revoke(lease)
    done = len(fleet.times("began", "many", 1000))
    start_s = (sum(fleet.cpu_s()) - held_s) / done
    return (
        f"each of {calls:,} waiting calls takes {(held - memory) / calls / 1000:.1f} kB, "
        f"{1000 * (held_s - cpu_s) / calls:.2f} ms of CPU time to hold, and {1000 * start_s:.2f} ms to start"
    )


def rate(fleet: Fleet) -> str:
    fleet.send("rate", "rate", 1100)
    began = fleet.times("began", "rate", 1100)
    peak = max(bisect_left(began, at + 3) - number for number, at in enumerate(began))
    # Ten windows lie between a call and the thousandth after it.
    used = 30 * 100 / sum(later - first for first, later in zip(began, began[1000:], strict=False))
    return f"a rate of 100 in 3 s has at most {peak} starts in a window, and {used:.0%} of it is used"


CASES = {
    "busy": busy,
    "behind": behind,
    "full-keys": full_keys,
    "2000": lambda fleet: backlog(fleet, 2000),
    "20000": lambda fleet: backlog(fleet, 20_000),
    "rate": rate,
}
# Only on Redis do calls wait in the workers' lines.
WITHOUT_LINES = ("busy", "rate")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", choices=CASES)
    parser.add_argument("--store", choices=("jobguard", "postgres"), default="jobguard")
    parser.add_argument("--broker", choices=("redis", "rabbitmq"), default="redis")
    options = parser.parse_args()
    for case in options.cases or (CASES if options.broker == "redis" else WITHOUT_LINES):
        with started(options) as fleet:
            found = CASES[case](fleet)
        print(f"{options.broker}, {options.store}: {found} (load {os.getloadavg()[0]:.1f})", flush=True)


if __name__ == "__main__":
    main()
