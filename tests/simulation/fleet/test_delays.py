"""Beats and workers react as soon as the manual says. The time is virtual, so a busy host adds nothing."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.harness.forked import ROOT

LIMITS_S = {
    "the leading beat is killed": 5,  # its lease has four seconds
    "the leading beat is stopped": 0.5,
    "the store is back after 5 s": 3.5,  # a beat that waited for its own old lease would take four
    "the store is back after 20 s": 3.5,
    "a schedule is added": 1.2,  # an idle beat ticks once a second, and the job is due every tenth
    "a schedule is changed": 1,
    "a schedule is removed": 1,
    "a pool process is killed before its claim": 1,
    "a pool process is killed after its claim": 1,
    "a pool process is killed in a body": 1.1,  # the pool and then the beat look twice a second
    "a pool process is killed with a lock": 1,
    "a worker is killed": 17,  # its lease has 15 seconds
    "a worker is killed just after the beat's start": 21,  # the beat first asks it for three seconds
    # Its lease has 15 seconds, and the new worker looks every five.
    "a worker is killed, and restarts on its host": 21,
    # These four count from the end of the worker's lease, by which the body's process must have ended.
    "a worker hangs": 0,
    "a worker hangs, and a body ignores RunAborted": 0,
    "a worker is cut off": 0,
    "a worker is cut off, and a body holds the GIL": 0,
    "beats and a worker are stopped without store and broker": 2.5,  # Celery's loop takes up to one
}


@pytest.fixture(scope="module")
def tries() -> list[dict[str, Any]]:
    command = [sys.executable, "-m", "tests.simulation.fleet.delays"]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    out = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True).stdout
    found = [json.loads(line) for line in out.splitlines()]
    assert {each["event"] for each in found} == LIMITS_S.keys()
    return found


@pytest.mark.release
@pytest.mark.parametrize("event", LIMITS_S)
def test_the_longest_delay_is_within_its_limit(event: str, tries: list[dict[str, Any]]) -> None:
    for each in tries:
        if each["event"] == event:
            assert "error" not in each, each["error"]
            assert each["seconds"] < LIMITS_S[event]
