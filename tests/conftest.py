"""Options of the whole suite."""

import gc
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, suppress
from functools import cache, partialmethod
from inspect import iscoroutinefunction, signature
from pathlib import Path
from typing import get_args

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.etcd import isolation
from jobguard.inputs.urls import is_database
from jobguard.testing.store import the_store
from tests.harness import patience, sample_records
from tests.harness.file_costs import longest_first
from tests.harness.folders import ON_DISK, prefer_memory
from tests.harness.leftovers import process_restored, threads_ended
from tests.harness.members import run
from tests.harness.missing import HAS_PROC, MissingHistory, MissingProgram
from tests.harness.own_processes import for_all_tests
from tests.harness.process_tree import end_family_on_sigterm
from tests.harness.seeds import seed_hypothesis
from tests.harness.stores import IN_PLACE_OF_OURS, Cluster, Kind, Node, etcd, kinds_of, running

pytest_plugins = ["tests.harness.tiers", "tests.harness.repeats"]

# In the background of a shell without job control SIGINT is ignored, and stays so in all processes we start.
signal.signal(signal.SIGINT, signal.default_int_handler)
end_family_on_sigterm()

# Dozens of processes share the processors, and inherit these. A process that wakes does not interrupt another
# one, and a real etcd does not keep a second thread spinning. Both would cost more than the work itself.
if sys.platform == "linux":
    # The C library musl refuses this call.
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
os.environ.setdefault("GOMAXPROCS", "1")
os.environ.setdefault("GOGC", "400")
prefer_memory()
seed_hypothesis()
_REAL_TIMEOUTS = patience.raise_timeouts()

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


def _uses_postgres(item: pytest.Item) -> bool:
    if "postgres" in kinds_of(item) or item.path.name == "test_postgres.py":
        return True
    is_of_plugin = {TESTS / "celery", TESTS / "doctor"} & {*item.path.parents}
    if not IN_PLACE_OF_OURS or kinds_of(item) & OTHER_STORES or not is_of_plugin:
        return False
    return "store" in getattr(item, "fixturenames", ())


def _fits_in_memory(item: pytest.Item) -> bool:
    """Whether this is a test of the client that needs no node, no socket and no second process."""
    is_of_client = item.path.parent in (TESTS / "client", TESTS / "locking")
    is_marked = any(map(item.get_closest_marker, ("of_nodes", "needs_a_server")))
    return is_of_client and not is_marked and "own_store" not in getattr(item, "fixturenames", ())


def _is_needless_repetition(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("one_store") and kinds_of(item) & OTHER_STORES)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Drop the cases that do not apply to their store. Sort the longest files first, since xdist may not."""
    items[:] = [item for item in items if not (_uses_postgres(item) and item.get_closest_marker("of_nodes"))]
    items[:] = [item for item in items if "in-memory" not in kinds_of(item) or _fits_in_memory(item)]
    items[:] = [item for item in items if not _is_needless_repetition(item)]
    if IN_PLACE_OF_OURS:
        items[:] = filter(_uses_postgres, items)
    rank = {path: place for place, path in enumerate(longest_first(config.getoption("--tier") or "first"))}
    items.sort(key=lambda item: rank.get(item.path, len(rank)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skip a test if the machine lacks what it needs. With a failure, show how its processes' logs end."""
    report = yield
    if call.excinfo and (reason := _excuse(call.excinfo.value, item.config)):
        report.outcome, report.longrepr = "skipped", (item.nodeid, None, reason)
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    if report.failed and folder is not None:
        for path in sorted(folder.rglob("*.log")):
            lines = path.read_text(errors="replace").splitlines()[-LOG_LINES:]
            report.sections.append((str(path.relative_to(folder)), "\n".join(lines)))
    return report


def _excuse(error: BaseException, config: pytest.Config) -> str:
    """Say what the machine lacks, if that is why a test has failed and this run may do without it."""
    if isinstance(error, MissingHistory):
        return "" if config.getoption("--require-history") else str(error)
    if config.getoption("--require-programs"):
        return ""
    if isinstance(error, MissingProgram):
        return str(error)
    reads_proc = isinstance(error, FileNotFoundError) and str(error.filename).startswith("/proc/")
    return "This machine has no /proc" if reads_proc and not HAS_PROC else ""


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
    parser.addoption(
        "--require-history", action="store_true", help="fail a test whose release is not in the git history"
    )
    parser.addoption("--seed", type=int, help="replay this one simulated history instead of the usual ones")


@pytest.fixture(autouse=True)
def nothing_is_left_over() -> Iterator[None]:
    with process_restored(), threads_ended():
        yield


@pytest.fixture(autouse=True)
def sample_records_are_new() -> None:
    sample_records.renew_now()


@pytest.fixture
def real_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the product its own timeouts back, for a test that is about them."""
    for dotted, seconds in _REAL_TIMEOUTS.items():
        monkeypatch.setattr(dotted, seconds)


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
            if kind == "in-memory":
                the_store()
                return Cluster(kind, [Node(kind, isolation.URL, command=[], log=Path(os.devnull))])
            if kind in ("etcd", "etcd-now"):
                return Cluster(kind, stack.enter_context(etcd(kind=kind, extra=MOSTLY_IDLE, shared=True)))
            folder = tmp_path_factory.mktemp(kind)
            with for_all_tests():
                cluster = stack.enter_context(running(kind, folder, extra=MOSTLY_IDLE, shared=True))
            if is_database(cluster.endpoints[0]):  # or else the first test's request would find no schema
                with Client(cluster.endpoints, timeout=60) as client:
                    client.get("/")
            return cluster

        yield store
