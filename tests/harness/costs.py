"""A pytest plugin that measures what each file of tests costs: `make test ARGS="-p tests.harness.costs"`.

CPU time includes the processes that a test starts. The rest of its time is waiting, also for a free core.
The summary names the longest files, and build/costs.tsv has every test. A whole run that passes also rewrites
its tier in tests/costs.txt.
"""

import os
import time
from collections import defaultdict
from collections.abc import Generator

import pytest

from benchmarks.session import cpu_s
from tests.harness import file_costs

TABLE = file_costs.ROOT / "build" / "costs.tsv"
SHOWN = 40


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        TABLE.parent.mkdir(exist_ok=True)
        TABLE.write_text("")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    cpu, wall = cpu_s(os.getpid()), time.monotonic()
    try:
        return (yield)
    finally:
        used, took = max(cpu_s(os.getpid()) - cpu, 0), time.monotonic() - wall
        with TABLE.open("a") as table:
            table.write(f"{used:.2f}\t{took:.2f}\t{item.nodeid}\n")


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config
) -> None:
    if hasattr(config, "workerinput"):
        return
    cpu, wall = defaultdict[str, float](float), defaultdict[str, float](float)
    for line in TABLE.read_text().splitlines():
        used, took, test = line.split("\t", 2)
        file = test.partition("::")[0]
        cpu[file] += float(used)
        wall[file] += float(took)
    lines = file_costs.lines(config.option.tier or "first", cpu, wall)
    terminalreporter.section("seconds of CPU time, and in all")
    for line in (*lines[:SHOWN], f"{sum(cpu.values()):6.0f} {sum(wall.values()):6.0f}  all files"):
        terminalreporter.line(line)
    options = config.option
    is_whole = not (options.file_or_dir or options.keyword or options.ignore or options.collectonly)
    if is_whole and exitstatus == 0 and options.tier not in (None, "all"):
        file_costs.record(options.tier, lines)
