"""Follow the manual's recipes on, off and on again, with each scheduler. No run is doubled.

In each of the four states, a crontab's run must take place. That takes a minute, so the rows of one release
of Celery are played side by side.
"""

import json
import os
import shutil
import signal
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from itertools import product
from pathlib import Path

import pytest

from jobguard.client import Client
from tests.celery.kept_scheduler.conftest import PROJECTS, Project
from tests.celery.setups.table import CELERYS, packages_of
from tests.harness import redis_broker
from tests.harness.beats import beats
from tests.harness.stores import Node
from tests.harness.workers import Bench, CeleryProcess, until

pytestmark = pytest.mark.release

ON, OFF = {"JOBGUARD_ENABLED": "1"}, {"JOBGUARD_ENABLED": "0"}
_A_RUN_S = 180.0


class Team:
    """Runs a project, and reads the ledger that its tasks write."""

    def __init__(self, shop: Project, scheduler: str) -> None:
        self.shop = shop
        self.scheduler = scheduler

    def with_a_beat(self) -> None:
        """celery.md, "Roll jobguard out to a running system"; day-two.md, "Switch off and on again"."""
        worker = self.shop.worker(**OFF)
        beat = self.shop.beat(**OFF)
        self.see_a_plain_run(beat)

        worker.stop()
        worker = self.shop.worker(**ON)
        beat.stop()
        beat = self.shop.beat(**ON)
        self.see_a_guarded_run(beat)

        self.stop(beat, worker)
        self.delete_schedule_files()
        worker = self.shop.worker(**OFF)
        beat = self.shop.beat(**OFF)
        self.see_a_plain_run(beat)

        self.stop(beat, worker)
        worker = self.shop.worker(**ON)
        beat = self.shop.beat(**ON)
        self.see_a_guarded_run(beat)
        self.stop(beat, worker)

    def with_b(self) -> None:
        """celery.md, "Workers with an embedded beat"."""
        workers = self.start_plain_workers()
        self.stop(*self.switch_on_with_b(*workers))
        self.delete_schedule_files()
        workers = self.start_plain_workers()
        self.stop(*self.switch_on_with_b(*workers))

    def start_plain_workers(self) -> tuple[CeleryProcess, CeleryProcess]:
        last = self.worker_with_b(OFF)
        # Only redbeat's lock lets several plain workers have a beat.
        other = self.worker_with_b(OFF) if self.scheduler == "redbeat" else self.shop.worker(**OFF)
        self.see_a_plain_run(last)
        return other, last

    def switch_on_with_b(self, other: CeleryProcess, last: CeleryProcess) -> list[CeleryProcess]:
        other.stop()
        other = self.shop.worker(**ON)
        last.stop()
        last = self.worker_with_b(ON)
        until(lambda: "this beat leads" in last.log, "the first new beat leads")
        other.stop()
        other = self.worker_with_b(ON)
        self.see_a_guarded_run(last)
        return [other, last]

    def worker_with_b(self, switch: dict[str, str]) -> CeleryProcess:
        return self.shop.worker("-B", "-s", str(self.shop.bench.directory / "stock-schedule"), **switch)

    def stop(self, *processes: CeleryProcess) -> None:
        for process in processes:
            process.stop()

    def delete_schedule_files(self) -> None:
        for file in self.shop.bench.directory.glob("stock-schedule*"):
            file.unlink()

    # --- the ledger ---

    def see_a_plain_run(self, beat: CeleryProcess) -> None:
        until(lambda: "beat: Starting" in beat.log, "the plain beat starts")
        assert not self.shop.ran(self._next_job())

    def see_a_guarded_run(self, beat: CeleryProcess) -> None:
        until(lambda: "this beat leads" in beat.log, "jobguard's beat leads")
        job = self._next_job()
        until(lambda: self.shop.ran(job), f"{job} has its verdict")
        assert self.shop.concern("sent twice") is None

    def _next_job(self) -> str:
        """Wait for the run of a coming minute. A beat sends what it repeats before that."""
        coming = [str((datetime.now(UTC).minute + later) % 60) for later in (1, 2)]
        return until(lambda: next(filter(self.shop.bodies, coming), None), f"{coming} runs", _A_RUN_S)

    def doubled(self) -> list[str]:
        ledger = Counter(body["ran"] for body in self.shop.journal("ran"))
        return [job for job, runs in ledger.items() if runs > 1]


def kill_with_their_beats(workers: Iterable[CeleryProcess]) -> None:
    """Without jobguard, the beat of `-B` would outlive its killed worker."""
    for worker in workers:
        if worker.process.poll() is None:
            os.killpg(worker.process.pid, signal.SIGKILL)


@contextmanager
def team(
    folder: Path, store: Node, celery: str, scheduler: str, migrated: Callable[[], Path]
) -> Iterator[Team]:
    with ExitStack() as stack:
        broker = stack.enter_context(redis_broker.running(folder)).url
        bench = Bench(folder, store, broker, namespace=f"{folder.name}-{celery}")
        stack.callback(bench.close)
        stack.callback(kill_with_their_beats, bench.workers)
        settings = {"timezone": "Asia/Tokyo", "beat_max_loop_interval": 5}
        if scheduler == "redbeat":
            settings |= {"beat_scheduler": "redbeat.RedBeatScheduler", "redbeat_redis_url": broker}
        database = shutil.copy(migrated(), folder)
        # Otherwise a query that SIGTERM interrupts keeps the plain beat from saving its last runs.
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA journal_mode=WAL")
        variables = {
            "PYTHONPATH": str(packages_of(celery)),
            "JOBGUARD_ENDPOINTS": store.url,
            "JOBGUARD_NAMESPACE": bench.namespace,
            "TEST_BASE": "with_django" if scheduler == "django-celery-beat" else "plain",
            "TEST_DATABASE": str(database),
            "TEST_DJANGO": json.dumps({"TIME_ZONE": "Asia/Tokyo"}),
            "TEST_SETTINGS": json.dumps(settings),
        }
        client = stack.enter_context(Client(store.url, namespace=bench.namespace, timeout=60))
        started = stack.enter_context(beats(bench))
        yield Team(Project(f"{PROJECTS}.hourly", bench, started, client, variables, migrated), scheduler)


@pytest.mark.parametrize("store", ["jobguard"], indirect=True, scope="session")
@pytest.mark.parametrize("celery", [min(CELERYS), max(CELERYS)])
def test_no_switch_doubles_a_run(
    tmp_path: Path, store: Node, migrated: Callable[[], Path], celery: str
) -> None:
    table = product(("celery", "django-celery-beat", "redbeat"), (Team.with_a_beat, Team.with_b))
    teams = {}
    played = {}
    with ExitStack() as stack, ThreadPoolExecutor(6) as threads:
        for scheduler, recipe in table:
            row = f"{scheduler}-{recipe.__name__}"
            teams[row] = stack.enter_context(team(tmp_path / row, store, celery, scheduler, migrated))
            played[row] = threads.submit(recipe, teams[row])
    faults = {row: teams[row].doubled() or played[row].exception() for row in teams}
    assert not any(faults.values()), str(faults)
