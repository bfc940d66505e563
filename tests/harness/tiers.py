"""The pytest plugin that sorts the tests into three tiers, and keeps the first one cheap.

| tier | its tests | `--tier` of |
|---|---|---|
| first | have no marker, or the marker `promise` | `make test` |
| slow | have the marker `slow`, or repeat a test on PostgreSQL or in memory | `make test-slow` |
| release | have the marker `release`, or repeat a test on a real etcd | `make test-release` |

Without `--tier`, a folder runs its first tier, and a file the earliest tier in which it has tests. A test
that is named by its id always runs. `--tier all` runs every test.

Invariant: a test without a marker starts no process, apart from the servers that all tests share.
"""

import os
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Literal, get_args

import pytest

from tests.harness import own_processes
from tests.harness.stores import kinds_of

Tier = Literal["first", "slow", "release"]

_TIERS = get_args(Tier)
_REAL_ETCDS = {"etcd", "etcd34", "etcd-now"}
_FILE_MARKER = re.compile(r"^pytestmark = \[?pytest\.mark\.(slow|release)\b", re.MULTILINE)
_NEEDS_A_MARKER = (
    "This test starts a process of its own, so it does not belong in make test."
    " Mark it with @pytest.mark.slow, or use the store and the broker that all tests share."
)


def tier_of(item: pytest.Item) -> Tier:
    if item.get_closest_marker("release") or kinds_of(item) & _REAL_ETCDS:
        return "release"
    if item.get_closest_marker("promise"):
        return "first"
    if item.get_closest_marker("slow") or kinds_of(item) & {"postgres", "in-memory"}:
        return "slow"
    return "first"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=(*_TIERS, "all"), help="which tests to run (default: the first tier)")


# pytest must exclude .venv first, because each worker would take seconds to search it.
@pytest.hookimpl(trylast=True)
def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file or a folder whose tests are all in later tiers. Its packages may be missing."""
    tier = config.getoption("--tier") or "first"
    if tier == "all":
        return None
    if collection_path.is_dir():
        files = [*collection_path.rglob("test_*.py")]
    else:
        files = [collection_path] if collection_path.match("test_*.py") else []
    return True if files and all(_is_after(tier, each.read_text()) for each in files) else None


def _is_after(tier: Tier, source: str) -> bool:
    """Whether the source of a file marks all its tests for a later tier."""
    marked = _FILE_MARKER.search(source)
    if not marked or "pytest.mark.promise" in source:
        return False
    return _TIERS.index(marked[1]) > _TIERS.index(tier)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("--tier"):
        chosen = {item for item in items if tier in ("all", tier_of(item))}
    else:
        chosen = {item for item in items if tier_of(item) == "first"} | set(_named(config, items))
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


def _named(config: pytest.Config, items: Sequence[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the tests that the command line asks for by their id or their file."""
    by_file: dict[Path, list[pytest.Item]] = {}
    for item in items:
        by_file.setdefault(item.path, []).append(item)
    for argument in config.args:
        path, _, name = argument.partition("::")
        in_file = by_file.get(Path(os.path.abspath(config.invocation_params.dir / path)), [])
        if name:
            yield from (item for item in in_file if _has_name(item, name))
        elif in_file:
            earliest = min(map(tier_of, in_file), key=_TIERS.index)
            yield from (item for item in in_file if tier_of(item) == earliest)


def _has_name(item: pytest.Item, name: str) -> bool:
    """Whether `name` is that of the test's case, its function or its class."""
    own = item.nodeid.partition("::")[2]
    return own == name or own.startswith((f"{name}[", f"{name}::"))


def pytest_report_header(config: pytest.Config) -> str:
    tier = config.getoption("--tier") or "first, and the tests that you name (--tier all runs every test)"
    return f"tier: {tier}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    with _within_its_tier(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    with _within_its_tier(item):
        return (yield)


def _within_its_tier(item: pytest.Item) -> AbstractContextManager[None]:
    is_unmarked = tier_of(item) == "first" and not item.get_closest_marker("promise")
    return own_processes.refused(_NEEDS_A_MARKER) if is_unmarked else nullcontext()
