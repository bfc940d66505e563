"""What thousands of rows of django-celery-beat cost an idle leading beat, and how soon an edit takes effect.

    make bench ARGS=rows                          # about three minutes
    make bench ARGS="rows --rows 20000"

The rows are in SQLite, so the beat's CPU time includes the database's work. None is due during the run. For
comparison, the same beat then runs without jobguard.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from jobguard import Client
from jobguard.runs.keys import Keys
from tests.harness import redis_broker
from tests.harness.stores import eventually, running

APP = "tests.celery.kept_scheduler.projects.with_django"
SHARE_MAX = 0.03
SAVED_S_MAX = 5.0
# docs/your-scheduler.md promises this for a change that sends no signal.
UPDATED_S_MAX = 30.0
EDITS = 5
SETTLE_S = 15.0
PATIENCE_S = 300.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=5_000)
    parser.add_argument("--seconds", type=float, default=60)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # or the processes would outlive us
    with (
        tempfile.TemporaryDirectory(prefix="jobguard-rows-") as folder,
        running("jobguard", Path(folder)) as cluster,
        redis_broker.running(Path(folder)) as broker,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        variables = {
            **os.environ,
            "JOBGUARD_ENDPOINTS": ",".join(cluster.endpoints),
            "TEST_BROKER": broker.url,
            "TEST_DATABASE": f"{folder}/db.sqlite3",
        }
        keys = Keys(client.namespace)
        with application(variables) as evaluate:
            evaluate(rows(options.rows))
            with beat({**variables, "JOBGUARD_ENABLED": "1"}) as pid:
                last = keys.cursor(f"row {options.rows - 1}")
                eventually(lambda: client.get(last), PATIENCE_S, "all rows are planned")
                ours = idle_share(pid, options.seconds)
                saved = max(edit_s(client, evaluate, f"row('row {n}').delete()", n) for n in range(EDITS))
                updated = max(
                    edit_s(client, evaluate, f"row('row {n}').update(enabled=False)", n)
                    for n in range(EDITS, 2 * EDITS)
                )
            with beat(variables) as pid:
                theirs = idle_share(pid, options.seconds)
    print(f"{options.rows:,} rows, idle for {options.seconds:g} s\n")
    print(f"a leading beat with jobguard: {ours:.1%} of a core; django-celery-beat alone: {theirs:.1%}")
    print(f"a deleted row is withdrawn in {saved:.1f} s at most; without a signal, in {updated:.1f} s")
    return int(ours > SHARE_MAX or saved > SAVED_S_MAX or updated > UPDATED_S_MAX)


def rows(count: int) -> str:
    """Return an expression that creates the rows: half with a crontab, half with a daily interval."""
    hour = (datetime.now(UTC).hour + 12) % 24
    crontabs = f"[CrontabSchedule.objects.create(minute=n, hour={hour}) for n in range(60)]"
    daily = "IntervalSchedule.objects.create(every=1, period='days')"
    when = "({'crontab': crontabs[n % 60]} if n % 2 else {'interval': daily})"
    row = f"PeriodicTask(name=f'row {{n}}', task='shop.work', args=f'[{{n}}]', **{when})"
    create = f"len(PeriodicTask.objects.bulk_create({row} for n in range({count})))"
    return f"(lambda crontabs, daily: {create})({crontabs}, {daily})"


@contextmanager
def application(variables: dict[str, str]) -> Iterator[Callable[[str], None]]:
    """Start the Django project, and yield a function that evaluates an expression there."""
    command = [sys.executable, "-m", APP]
    with subprocess.Popen(
        command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as shell:

        def evaluate(expression: str) -> None:
            print(expression, file=shell.stdin, flush=True)
            if shell.stdout is None or not shell.stdout.readline():
                raise SystemExit(f"the project failed at {expression}")

        yield evaluate


@contextmanager
def beat(variables: dict[str, str]) -> Iterator[int]:
    command = [sys.executable, "-m", "celery", "--quiet", "-A", APP, "beat", "--pidfile="]
    with subprocess.Popen(command, env=variables) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def idle_share(pid: int, seconds: float) -> float:
    time.sleep(SETTLE_S)
    before = cpu_s(pid)
    time.sleep(seconds)
    return (cpu_s(pid) - before) / seconds


def cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def edit_s(client: Client, evaluate: Callable[[str], None], edit: str, number: int) -> float:
    """Return how long the job of a row stays as it is after an edit that removes or disables the row."""
    key = Keys(client.namespace).schedule(f"row {number}")
    time.sleep(number % EDITS + 1)  # so that the edits come at different moments between two readings
    before = client.get(key)
    evaluate(edit)
    began = time.monotonic()
    eventually(lambda: client.get(key) != before, PATIENCE_S, "the edit is stored")
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
