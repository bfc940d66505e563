"""A pytest plugin that measures what each file of tests costs: `make test ARGS="-p tests.harness.costs"`.

CPU time includes the processes that a test starts. The rest of its time is waiting, also for a free core.
The summary names the most expensive files, and build/costs.tsv has every test.
"""

import os
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.harness.process_tree import family

TABLE = Path(__file__).parents[2] / "build" / "costs.tsv"
SHOWN = 40


def cpu_seconds() -> float:
    """Return the CPU time of this process and all below it, including those that have been reaped."""
    ticks = sum(int(each) for fields in family().values() for each in fields[11:15])
    return ticks / os.sysconf("SC_CLK_TCK")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        TABLE.parent.mkdir(exist_ok=True)
        TABLE.write_text("")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    cpu, wall = cpu_seconds(), time.monotonic()
    try:
        return (yield)
    finally:
        with TABLE.open("a") as table:
            table.write(f"{max(cpu_seconds() - cpu, 0):.2f}\t{time.monotonic() - wall:.2f}\t{item.nodeid}\n")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    cpu, wall = defaultdict[str, float](float), defaultdict[str, float](float)
    for line in TABLE.read_text().splitlines():
        used, took, test = line.split("\t", 2)
        file = test.partition("::")[0]
        cpu[file] += float(used)
        wall[file] += float(took)
    terminalreporter.section("seconds of CPU time and of waiting")
    for file in sorted(cpu, key=cpu.__getitem__, reverse=True)[:SHOWN]:
        terminalreporter.line(f"{cpu[file]:6.0f} {max(wall[file] - cpu[file], 0):6.0f}  {file}")
    terminalreporter.line(
        f"{sum(cpu.values()):6.0f} {sum(wall.values()) - sum(cpu.values()):6.0f}  all files"
    )
