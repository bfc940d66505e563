"""Read and write what each file of tests costs. The lists in tests/costs have the longest file first.

A line has a file's CPU time, its whole time, and its path. Tests run in this order, so that no worker of
xdist begins a long file when the others are about to end.
"""

from collections.abc import Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LISTS = {"not long": ROOT / "tests/costs/test.txt", "long": ROOT / "tests/costs/test-long.txt"}


def longest_first(config: pytest.Config) -> list[Path]:
    listed = LISTS.get(config.option.markexpr, LISTS["long"])
    return [ROOT / line.split()[-1] for line in listed.read_text().splitlines()]


def lines(cpu_s: Mapping[str, float], whole_s: Mapping[str, float]) -> list[str]:
    """Return a line for each file that takes a second of CPU time, or ten in all."""
    files = [each for each in whole_s if cpu_s[each] >= 1 or whole_s[each] >= 10]
    files.sort(key=whole_s.__getitem__, reverse=True)
    return [f"{cpu_s[each]:6.0f} {whole_s[each]:6.0f}  {each}" for each in files]
