"""Read and write what each file of tests costs. tests/costs.txt has the longest file first.

A line has a file's CPU time, its whole time, the tier, and its path. Tests run in this order, so that no
worker of xdist begins a long file when the others are about to end.
"""

from collections import Counter
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[2]
LIST = ROOT / "tests" / "costs.txt"


def longest_first(tier: str) -> list[Path]:
    """Return the files of a tier. For the tier "all", a file's times in each tier are added up."""
    whole_s = Counter[str]()
    for _, seconds, its_tier, path in map(str.split, LIST.read_text().splitlines()):
        if tier in (its_tier, "all"):
            whole_s[path] += int(seconds)
    return [ROOT / path for path, _ in whole_s.most_common()]


def record(tier: str, new_lines: list[str]) -> None:
    """Replace the lines of one tier."""
    kept = [line for line in LIST.read_text().splitlines() if line.split()[2] != tier]
    LIST.write_text("".join(f"{line}\n" for line in (*kept, *new_lines)))


def lines(tier: str, cpu_s: Mapping[str, float], whole_s: Mapping[str, float]) -> list[str]:
    """Return a line for each file that takes a second of CPU time, or ten in all."""
    files = [each for each in whole_s if cpu_s[each] >= 1 or whole_s[each] >= 10]
    files.sort(key=whole_s.__getitem__, reverse=True)
    return [f"{cpu_s[each]:6.0f} {whole_s[each]:6.0f}  {tier}  {each}" for each in files]
