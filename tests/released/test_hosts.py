"""Hosts of release 0.1.0 start the same lines as today's, and no start runs twice.

The clock is the test's: each host gets the time of its start, and the store's clock agrees with it.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest

from tests.harness import releases
from tests.harness.seeds import SEED
from tests.harness.stores import Cluster, Kind

pytestmark = pytest.mark.release

HOST = """
import datetime, json, sys
import jobguard.once
from jobguard import Client, observe

class Clock(datetime.datetime):
    now = staticmethod(lambda zone=None: now)

jobguard.once.datetime, Client.store_time = Clock, Clock.now
with Client(sys.argv[1].split(","), namespace=sys.argv[2], timeout=30) as client:
    for line in sys.stdin:
        at, name, times = json.loads(line)
        now = datetime.datetime.fromisoformat(at)
        ran = client.once(name, **times)(lambda: True)()
        if now.hour == 0:  # what pages and `status` read
            observe.late(client), observe.schedules(client), observe.runs(client)
        print(json.dumps(bool(ran)), flush=True)
"""

Host = Callable[[datetime, str, dict[str, str]], bool]


@pytest.fixture(scope="module")
def hosts(
    stores: Callable[[Kind], Cluster], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Host]]:
    with ExitStack() as stack:

        def host(build: Path) -> Host:
            process = subprocess.Popen(
                [sys.executable, "-c", HOST, ",".join(stores("jobguard").endpoints), __name__],
                cwd=tmp_path_factory.mktemp("host"),
                env=os.environ | {"PYTHONPATH": str(build)},
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            stack.enter_context(process)

            def start(at: datetime, name: str, times: dict[str, str]) -> bool:
                assert process.stdout is not None
                print(json.dumps([at.isoformat(), name, times]), file=process.stdin, flush=True)
                return bool(json.loads(process.stdout.readline()))

            return start

        yield {"old": host(releases.build("d8a38081")), "new": host(Path(__file__).parents[2])}


@pytest.mark.parametrize(
    ("times", "old_zone", "step_s"),
    [
        ({"every": "45m"}, "UTC", 2700),
        ({"every": "90m"}, "UTC", 5400),
        ({"every": "90s"}, "UTC", 90),
        ({"every": "150s"}, "UTC", 150),
        ({"cron": "0 0 1-31 * 1"}, "UTC", 86400),
        ({"cron": "0 0 * * *"}, "America/New_York", 86400),  # TZ= in its crontab
        ({"every": "5m"}, "UTC", 300),
    ],
    ids=str,
)
def test_no_start_runs_twice(
    hosts: dict[str, Host], times: dict[str, str], old_zone: str, step_s: int
) -> None:
    chance, zones = Random(SEED), {"old": old_zone, "new": "UTC"}
    both = [["old", "new"], ["new", "old"]]
    for first in both:
        orders = [
            ["old"],
            *[first] * 4,
            *chance.choices([*both, *both, ["old"], ["new"]], k=16),
            ["new"],
            ["new"],
        ]
        for number, order in enumerate(orders):
            at = datetime(2026, 3, 2, tzinfo=UTC) + timedelta(seconds=number * step_s)
            ran = [
                hosts[build](
                    at + timedelta(seconds=chance.uniform(0, 3)),
                    f"{times} {first}",
                    times | {"zone": zones[build]},
                )
                for build in order
            ]
            assert sum(ran) <= 1, f"{at}: {order}"
            assert sum(ran) == 1 or "new" not in order, f"{at}: {order}"
