"""Compare how long each page of the web UI takes in this checkout and in the latest release.

    make bench ARGS=pages                            # about five minutes
    make bench ARGS="pages --only Audit --seconds 60"

Both builds serve the same store. A shared machine's speed drifts, so they answer each request in turn, and a
page's ratio is the median of the ratios of those pairs.
"""

import argparse
import re
import signal
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from benchmarks.viewers import Tab, fill, name, served
from jobguard import Client, observe, schedules
from jobguard.operate.config import put_config
from jobguard.runs.keys import Keys
from tests.harness import releases
from tests.harness.stores import running

RATIO_MAX = 1.1
ROUNDS_MIN = 3
EDITS = 50


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--seconds", type=float, default=10, help="for each page")
    parser.add_argument("--only", default="", help="a regular expression for the pages' names")
    options = parser.parse_args()
    # Exit in order, or the processes would outlive us.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with (
        tempfile.TemporaryDirectory(prefix="jobguard-pages-") as folder,
        running("jobguard", Path(folder)) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
        served(cluster.endpoints, JOBGUARD_TIMEOUT="60") as ours,
        served(cluster.endpoints, JOBGUARD_TIMEOUT="60", **releases.variables(releases.LATEST)) as theirs,
    ):
        fill(client, options.jobs, 2 * options.jobs)
        print(f"{options.jobs:,} jobs; median ms\n")
        print("| page | this checkout | the release | ratio |\n|---|---|---|---|")
        ratios = []
        for page, path in furnished_pages(client).items():
            if not re.search(options.only, page):
                continue
            new, old = compare((Tab(ours, path), Tab(theirs, path)), options.seconds)
            ratios.append(median(one / other for one, other in zip(new, old, strict=True)))
            print(f"| {page} | {median(new):.1f} | {median(old):.1f} | {ratios[-1]:.2f} |", flush=True)
    return int(max(ratios) > RATIO_MAX)


def furnished_pages(client: Client) -> dict[str, str]:
    """Give each page something to show, and return their paths."""
    actor = schedules.Actor(by="benchmark", via="", reason="measured")
    put_config(client, "mail", {"host": "mx", "password": "secret"}, actor=actor)
    for number in range(EDITS):
        edited = schedules.change(client, name(number), lambda old: replace(old, owner="ann"), actor=actor)
    lease = client.grant(3600).id
    client.put(Keys(client.namespace).turn("reports", lease, "n"), '{"host":"h","pid":1}', lease)
    failed = observe.runs(client, job=name(1), verdict="failed").items[0]
    job = f"/schedules/{observe.job_id(failed.job)}"
    return {
        "Now": "/",
        "Jobs": "/schedules/",
        "a job": job,
        "its form": f"{job}/edit",
        "a revert's preview": f"/schedules/{edited.id}/edit?back={edited.revision - 1}",
        "a backfill": f"{job}/backfill",
        "Maintenance": "/maintenance/",
        "Runs": "/runs/",
        "unsuccessful runs": "/runs/went-wrong",
        "a run": f"/runs/{failed.id}",
        "a problem": f"/problems/{observe.status(client).attention[0].cause}",
        "Workers": "/workers/",
        "Cluster": "/cluster/",
        "Locks": "/locks/",
        "a lock": f"/locks/{observe.locks(client).items[0].id}",
        "Audit": "/audit/",
        "App config": "/config/",
        "a value": "/config/value?key=mail",
        "a search": "/search/?q=route",
    }


def compare(tabs: tuple[Tab, Tab], seconds: float) -> tuple[list[float], list[float]]:
    """Return how many milliseconds each tab's requests took. Strict turns give their caches equal ages."""
    times: tuple[list[float], list[float]] = ([], [])
    for tab in tabs:
        tab.refresh()
    until = time.monotonic() + seconds
    while len(times[0]) < ROUNDS_MIN or time.monotonic() < until:
        for tab, taken in zip(tabs, times, strict=True):
            began = time.perf_counter()
            tab.refresh()
            taken.append(1000 * (time.perf_counter() - began))
    return times


if __name__ == "__main__":
    sys.exit(main())
