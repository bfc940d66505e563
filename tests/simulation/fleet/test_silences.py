"""A short pause or a late reply stops no healthy task. The time is virtual, so a busy host adds nothing."""

import json
import math
import os
import subprocess
import sys
from statistics import fmean

import pytest

from tests.harness.forked import ROOT

# This is the mean of the same tries with 1.4.0. They differ by where the beat's tick falls.
_RERUN_IN_1_4_S = 18.77
_MESSAGES_S = 0.05


def seconds_of(event: str) -> list[float]:
    """Return what each try of the events with these words has measured."""
    command = [sys.executable, "-m", "tests.simulation.fleet.silences", event]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    out = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True).stdout
    tries = [json.loads(line) for line in out.splitlines()]
    assert tries
    for attempt in tries:
        assert "error" not in attempt, attempt["error"]
    return [attempt["seconds"] for attempt in tries]


@pytest.mark.slow
@pytest.mark.parametrize("event", ["paused for 8.5 s", "3 s late", "far too late"])
def test_no_healthy_task_is_stopped(event: str) -> None:
    assert min(seconds_of(event)) == math.inf


@pytest.mark.slow
def test_a_task_that_wakes_without_the_store_ends_before_its_lease() -> None:
    assert max(seconds_of("wakes without the store")) < 0


@pytest.mark.slow
def test_promises_do_not_delay_the_rerun_of_a_dead_worker() -> None:
    """Its lease lasts for 15 s after the outage, and it must be silent for 3 s. The next tick reruns it."""
    seconds = seconds_of("dies in an outage")
    assert fmean(seconds) == pytest.approx(_RERUN_IN_1_4_S, abs=0.05)
    assert max(seconds) < 15 + 3 + 1 + _MESSAGES_S
