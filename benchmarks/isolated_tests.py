"""Measure what `jobguard_isolate` adds to a test: `make bench ARGS=isolated-tests`.

Each turn is a whole run of pytest, so the figures include a share of its start.
"""

import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.turns import Sample, take_turns

TESTS = 500
PROJECT = f"""
import dataclasses, jobguard, pytest

Flags = dataclasses.make_dataclass("Flags", [("checkout", bool, True)], frozen=True)
flags = jobguard.client().config("flags", Flags)

@pytest.mark.parametrize("number", range({TESTS}))
def test_empty(number):
    pass

@pytest.mark.parametrize("number", range({TESTS}))
def test_busy(number, jobguard_isolation):
    if number == 0:
        flags.on_change(print)
    jobguard_isolation.set_config("flags/checkout", False)
    with jobguard.client().lock("stock"), jobguard.client().election("importer"):
        assert not flags.value.checkout
"""


def measure(folder: str, test: str, *, is_isolated: bool) -> Sample:
    command = [sys.executable, "-m", "pytest", "-o", f"jobguard_isolate={is_isolated}", "-k", test]
    began = time.monotonic()
    subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True, timeout=600)
    return {"ms": (time.monotonic() - began) * 1000 / TESTS}


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test_shop.py").write_text(PROJECT)
        subjects = {
            "an empty test": partial(measure, folder, "test_empty", is_isolated=False),
            "isolated": partial(measure, folder, "test_empty", is_isolated=True),
            "isolated, with a flag, a lock and an election": partial(
                measure, folder, "test_busy", is_isolated=True
            ),
        }
        turns = take_turns(subjects, 3)
    for subject in subjects:
        print(f"{subject}: {turns.median(subject, 'ms'):.1f} ms")


if __name__ == "__main__":
    main()
