"""The pytest plugin that repeats a test once, alone, if it has only run out of time. The summary names it.

Repair a test that is named twice, because a repetition can hide a real race.

Invariant: nothing is repeated in the first tier, in `make release`, or if any test has failed for another
reason.
"""

import subprocess
import sys
from collections.abc import Generator

import pytest

from tests.harness.failures import is_release_run, note_failures
from tests.harness.patience import OutOfTime

_OUT_OF_TIME = ("out of time", True)
# More timeouts than these are no chance.
_REPEATS_MAX = 5
_failures: list[pytest.TestReport | pytest.CollectReport] = []


def is_out_of_time(error: BaseException) -> bool:
    """Whether the test, and not the product, has given up waiting."""
    is_of_the_browser = (
        type(error).__module__.startswith("playwright.") and type(error).__name__ == "TimeoutError"
    )
    return isinstance(error, OutOfTime | subprocess.TimeoutExpired) or is_of_the_browser


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.excinfo and is_out_of_time(call.excinfo.value):
        report.user_properties = [*report.user_properties, _OUT_OF_TIME]
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _note_if_failed(report)


def pytest_collectreport(report: pytest.CollectReport) -> None:
    _note_if_failed(report)


def _note_if_failed(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.failed:
        _failures.append(report)
        note_failures([report.nodeid])


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    exit_code = yield
    if is_release_run() or hasattr(config, "workerinput"):
        return exit_code
    may_repeat = config.getoption("--tier") in ("slow", "release")
    tests = sorted({each.nodeid for each in _failures})
    if not may_repeat or exit_code != pytest.ExitCode.TESTS_FAILED or not 0 < len(tests) <= _REPEATS_MAX:
        return exit_code
    if any(_OUT_OF_TIME not in map(tuple, getattr(each, "user_properties", ())) for each in _failures):
        return exit_code
    print("These tests ran out of time, and are repeated once, alone:", *tests, sep="\n  ", flush=True)
    again = [sys.executable, "-m", "pytest", "--quiet", "--timeout=900", "--require-programs", *tests]
    if exit_code := subprocess.run(again, cwd=config.rootpath, check=False).returncode:
        return exit_code
    print("These tests passed only when they were repeated:", *tests, sep="\n  ")
    return pytest.ExitCode.OK
