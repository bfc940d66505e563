"""A lost run runs again. tests/simulation/fleet/delays.py measures how soon."""

import os
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Active
from tests.harness.beats import Beats, beats
from tests.harness.clocks import HOUR_S
from tests.harness.workers import Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("X5", "P1")]

ANN = Actor(by="ann", via="test", reason="not to wait")
APP = "tests.celery.beat_app"
TTL_S = 4


@pytest.fixture
def stage(bench: Bench) -> Iterator[Beats]:
    with beats(bench) as found:
        yield found


def guarded(stage: Beats) -> dict[str, Any]:
    return {"TEST_GUARD": "1", "TEST_GATE": str(stage.bench.gate("never"))}


def lead(stage: Beats) -> None:
    jobs = {"work": {"on_lost": {"rerun": 3}, "overlap": "allow"}}
    beat = stage.start(TEST_SCHEDULE={"work": 3e7}, TEST_JOBS=jobs, TEST_TTL="10")
    until(lambda: beat.leads, "it leads")


def lose_and_rerun(stage: Beats, strike: Callable[[Active], None]) -> None:
    """Kill what runs attempt 1, and wait until attempt 2 runs."""
    bench = stage.bench
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        occurrence: Occurrence = schedules.trigger(client, "work", actor=ANN)

    def runs(n: int) -> bool:
        return any((line["n"], line["nominal"]) == (n, occurrence.stamp) for line in bench.journal())

    until(lambda: runs(1), "attempt 1 runs")  # claimed is not enough: killed before the body, it runs again
    active = bench.active(occurrence)
    assert active
    strike(active)
    until(lambda: runs(2), "attempt 2 runs")


@pytest.mark.covers("C3")
def test_a_run_whose_pool_process_is_killed_runs_again_at_once(stage: Beats) -> None:
    """The main process waits neither for its next look at the claims nor for the pool's own look."""
    stage.bench.worker("-c", "2", app=APP, **guarded(stage), TEST_TTL=str(HOUR_S), TEST_POOL_NEVER_LOOKS="1")
    lead(stage)
    lose_and_rerun(stage, lambda active: os.kill(active.pid, signal.SIGKILL))


def test_a_run_whose_host_is_killed_runs_again_when_the_lease_has_expired(stage: Beats) -> None:
    for _ in range(2):
        stage.bench.worker(app=APP, **guarded(stage), TEST_TTL=str(TTL_S))
    lead(stage)

    def kill(active: Active) -> None:
        next(each for each in stage.bench.workers if active.worker == f"{each.name}@test").kill()

    lose_and_rerun(stage, kill)
