"""Ten hosts whose clocks are up to 30 s apart start the same line, and the command runs once."""

import time
from pathlib import Path

import pytest

from jobguard import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from tests.harness.hosts import hosts
from tests.harness.stores import eventually, running
from tests.processes.once import CLOCKS_APART_S, run

pytestmark = pytest.mark.slow

FIVE_MINUTES_S = 300


@pytest.mark.timeout(3 * FIVE_MINUTES_S)
@pytest.mark.release
def test_each_planned_run_completes_once_whatever_is_killed(tmp_path: Path) -> None:
    """`make hosts` does the same for an hour."""
    outcome = run(tmp_path, FIVE_MINUTES_S, seed=1)
    assert outcome.wrong == []


def test_a_killed_host_is_replaced_although_no_later_line_comes(tmp_path: Path) -> None:
    """The host that got the run dies 20 s after the last line has started."""
    work = f"""
cd {tmp_path}
mkdir first 2>/dev/null && {{ echo $PPID >watchdog; sleep 600; }}
echo $JOBGUARD_PLANNED >>completed
"""
    clocks = [-CLOCKS_APART_S / 2, 0.0, CLOCKS_APART_S / 2]
    # The next run is hours away, so all clocks choose the same run.
    daily = f"0 {(time.gmtime().tm_hour + 12) % 24} * * *"
    line = ("--once", "backup", "--cron", daily, "--zone", "UTC", "--ttl", "4", "--", "sh", "-c", work)
    with (
        running("jobguard", tmp_path / "store") as store,
        hosts(store.endpoints, clocks, tmp_path / "log") as three,
    ):
        for host in three:
            host.start(*line)
        began = time.monotonic()
        watchdog = tmp_path / "watchdog"
        eventually(lambda: watchdog.exists() and watchdog.read_text().strip(), what="the first host's turn")
        eventually(lambda: time.monotonic() - began > 20)
        next(host for host in three if host.has(int(watchdog.read_text()))).kill_all()
        with Client(store.endpoints, timeout=30) as client:
            prefix = Keys(client.namespace).prefix("done")
            (found,) = eventually(lambda: client.prefix(prefix).kvs, what="a verdict")
            done = decode(found.value, Done)
            eventually(lambda: all(host.is_idle() for host in three), what="the end of all lines")
            assert len(client.prefix(prefix).kvs) == 1
    assert (done.verdict, done.lost) == ("ran", 1)
    assert (tmp_path / "completed").read_text() == f"{done.nominal:%FT%TZ}\n"
