"""Whole fleets of beats and workers in trouble: no rule is broken, and a seed replays all of it.

They live in processes of their own, where the standard library is replaced. `make sim ARGS=--fleet` runs
more.
"""

import builtins
import dis
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests.harness.forked import ROOT
from tests.simulation.fleet.bugs import BUGS

FOUND_EARLY = (
    "loses_its_header_in_a_retry",
    "starts_a_backup_again",
    "is_punctual_after_a_resend",
    "strands_the_run_of_a_removed_job",
    "resumes_with_new_arguments",
)


@pytest.mark.slow
def test_no_rule_is_broken_and_the_same_seed_is_the_same_history() -> None:
    """The four histories begin as one, and one of them is also lived alone, with other settings around."""
    other = {**os.environ, "CELERY_BROKER_URL": "memory://", "JOBGUARD_CLAIM_TIMEOUT": "3"}
    with ThreadPoolExecutor() as threads:
        together, alone = threads.map(live, (4, 5), (7, 5), (os.environ, other))
    assert together[1:2] == alone
    assert len({told["digest"] for told in together}) == len(together)


def live(first: int, last: int, environment: Mapping[str, str]) -> list[dict[str, Any]]:
    """Run these histories in a new process. If one breaks, that process fails, and says how to replay it."""
    command = [sys.executable, "-m", "tests.simulation.fleet", str(first), str(last)]
    out = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout
    return [{**json.loads(line), "took": 0.0} for line in out.splitlines()]


def test_each_defect_that_a_seed_has_found_names_its_test() -> None:
    lines = Path(__file__).with_name("found.txt").read_text().splitlines()
    entries = [line for line in lines if not line.startswith("#")]
    for defect, test in zip(entries[::2], entries[1::2], strict=True):
        file, _, name = test.strip().partition("::")
        assert f"def {name}(" in (ROOT / file).read_text(), defect


@pytest.mark.release
@pytest.mark.parametrize("name", FOUND_EARLY)
def test_planted_bugs_are_found(name: str) -> None:
    """`make sim ARGS="--fleet --bug all"` looks for all of them."""
    subprocess.run(
        [sys.executable, "-m", "tests.simulation.fleet", f"--bug={name}", "--within=40"], check=True
    )


@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS)
def test_a_planted_bug_fits_the_code(bug: Any) -> None:
    """If this fails, a change has moved the lines that the bug changes: move them in `bugs.py`, too."""
    assert bug.code()


@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS)
def test_a_planted_bug_uses_only_names_that_its_module_has(bug: Any) -> None:
    """After a rename, the bug would otherwise raise NameError instead of doing what its story says."""
    used = {step.argval for step in dis.get_instructions(bug.code()) if step.opname == "LOAD_GLOBAL"}
    assert not used - vars(import_module(bug.module)).keys() - vars(builtins).keys()
