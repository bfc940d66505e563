"""Options of the whole suite."""

import gc
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from functools import cache, partialmethod
from inspect import iscoroutinefunction, signature
from pathlib import Path
from typing import get_args

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.inputs.urls import is_database
from tests.harness.file_costs import longest_first
from tests.harness.folders import ON_DISK, prefer_memory
from tests.harness.leftovers import process_restored, threads_ended
from tests.harness.members import run
from tests.harness.missing import MissingHistory, MissingProgram
from tests.harness.seeds import seed_hypothesis
from tests.harness.stores import IN_PLACE_OF_OURS, Cluster, Kind, etcd, running

# In the background of a shell without job control SIGINT is ignored, and stays so in all processes we start.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Dozens of processes share the processors, and inherit these. A process that wakes does not interrupt another
# one, and a real etcd does not keep a second thread spinning. Both would cost more than the work itself.
if sys.platform == "linux":
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
os.environ.setdefault("GOMAXPROCS", "1")
os.environ.setdefault("GOGC", "400")
prefer_memory()
seed_hypothesis()

# Since Click 8.2, `stdout` and `stderr` are separate, and `output` has both. Make older versions match.
if "mix_stderr" in signature(CliRunner).parameters:
    CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)  # type: ignore[assignment]
    Result.output = property(lambda self: self.stdout + self.stderr)  # type: ignore[assignment]

TESTS = Path(__file__).parent
LOG_LINES = 30
OTHER_STORES = {*get_args(Kind)} - {"jobguard"}
MOSTLY_IDLE = ("--heartbeat-interval", "200")  # thirty shared stores wait, and each wakes at every heartbeat


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from what stays until the end: all modules and tests.

    It would look at them again and again, which takes a quarter of the time until the first test.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark as `long` each case that repeats a test on a real etcd or on PostgreSQL."""
    if _words(item) & OTHER_STORES:
        item.add_marker("long")


def _words(item: pytest.Item) -> set[str]:
    """Return those parameters of a test that are strings."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return {each for each in parameters if isinstance(each, str)}


def _uses_postgres(item: pytest.Item) -> bool:
    if "postgres" in _words(item) or item.path.name == "test_postgres.py":
        return True
    if not IN_PLACE_OF_OURS or _words(item) & OTHER_STORES or TESTS / "celery" not in item.path.parents:
        return False
    return "store" in getattr(item, "fixturenames", ())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Drop the cases that need nodes on PostgreSQL. Sort the longest files first, since xdist may not."""
    items[:] = [item for item in items if not (_uses_postgres(item) and item.get_closest_marker("of_nodes"))]
    if IN_PLACE_OF_OURS:
        items[:] = filter(_uses_postgres, items)
    rank = {path: place for place, path in enumerate(longest_first(config))}
    items.sort(key=lambda item: rank.get(item.path, len(rank)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skip a test if the machine lacks what it needs. With a failure, show how its processes' logs end."""
    report = yield
    strict = item.config.getoption("--require-programs")
    excused = MissingHistory if strict else (MissingHistory, MissingProgram)
    if call.excinfo and call.excinfo.errisinstance(excused):
        report.outcome, report.longrepr = "skipped", (str(item.path), None, str(call.excinfo.value))
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    if report.failed and folder is not None:
        for path in sorted(folder.rglob("*.log")):
            lines = path.read_text(errors="replace").splitlines()[-LOG_LINES:]
            report.sections.append((str(path.relative_to(folder)), "\n".join(lines)))
    return report


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run tests that are `async def`."""
    if not iscoroutinefunction(pyfuncitem.obj):
        return None
    run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in signature(pyfuncitem.obj).parameters}))
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="accept what the scenarios say now: write it into their files, and review the diff",
    )
    parser.addoption(
        "--require-programs", action="store_true", help="fail a test whose program is missing, do not skip it"
    )
    parser.addoption("--seed", type=int, help="replay this one simulated history instead of the usual ones")


@pytest.fixture(autouse=True)
def nothing_is_left_over() -> Iterator[None]:
    with process_restored(), threads_ended():
        yield


@pytest.fixture
def on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the test's temporary folders on a disk, where a sync takes time."""
    monkeypatch.setattr("tempfile.tempdir", str(ON_DISK))


@pytest.fixture(scope="session")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Kind], Cluster]]:
    """A store of one node, of the kind you ask for, which all tests share: each needs a namespace of its own.

    A fixture with the kinds as its parameters would start each of them again for every file.
    """
    with ExitStack() as stack:

        @cache
        def store(kind: Kind) -> Cluster:
            if kind in ("etcd", "etcd-now"):
                return Cluster(kind, stack.enter_context(etcd(kind=kind, extra=MOSTLY_IDLE, shared=True)))
            folder = tmp_path_factory.mktemp(kind)
            cluster = stack.enter_context(running(kind, folder, extra=MOSTLY_IDLE, shared=True))
            if is_database(cluster.endpoints[0]):  # or else the first test's request would find no schema
                with Client(cluster.endpoints, timeout=60) as client:
                    client.get("/")
            return cluster

        yield store
