"""Measure how soon a follower starts, and whether a thousand waiting runs delay another job."""

import os
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from statistics import median, quantiles

from tests.harness import redis_broker
from tests.harness.beats import beats, period_due_in
from tests.harness.stores import Kind, running
from tests.harness.workers import Bench, until

APP = "tests.celery.night_app"
NIGHTS = 2
# The ticks of this many seconds after the first night are compared.
SECONDS = 40


def measure(kind: Kind, waiting: int) -> float:
    """Print the delays, and return that of the job which is due each second."""
    with (
        tempfile.TemporaryDirectory() as name,
        running(kind, Path(name) / "store") as store,
        redis_broker.running(Path(name)) as broker,
    ):
        bench = Bench(Path(name), store.nodes[0], broker.url)
        settings = {"TEST_PERIOD": str(period_due_in(20)), "TEST_WAITING": str(waiting)}
        with beats(bench) as stage:
            stage.start(APP, **settings)
            bench.worker("-c", "2", app=APP, ready=True, **settings)
            until(
                lambda: sum(line["job"] == "report" for line in bench.journal()) >= NIGHTS, "two nights", 300
            )
            assert sum(bool(run.awaits) for run in stage.opened().values()) >= waiting
            time.sleep(1)
        bench.close()
        lines = bench.journal()
    night = [line for line in lines if line["job"] != "tick"]
    gaps = [later["at"] - first["at"] for first, later in pairwise(night) if later["job"] != "billing"]
    ticks = (line for line in lines if line["job"] == "tick")
    late = [line["at"] - line["due"] for line in ticks if 0 <= line["due"] - night[0]["due"] < SECONDS]
    print(f"{kind}, {waiting:,} waiting runs:")
    print(f"  a follower starts {median(gaps):.2f} s after its leader, and at most {max(gaps):.2f} s")
    usual, most, worst = (1000 * each for each in (median(late), quantiles(late, n=10)[-1], max(late)))
    print(f"  another job is {usual:.0f} ms late; nine in ten runs {most:.0f} ms; at most {worst:.0f} ms")
    return float(median(late))


def main() -> None:
    for kind in ("jobguard", "postgres"):
        alone = measure(kind, 0)
        print(f"{kind}: with waiting runs, that delay is {measure(kind, 1000) / alone:.2f} times as long")
    print(f"load average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
