"""The fixtures for pytest."""

import itertools
import os
from collections.abc import Iterator

import pytest

from jobguard.client import Client
from jobguard.testing.fake_runs import FakeRun, fake_run
from jobguard.testing.real_node import node

_namespaces = itertools.count(1)


@pytest.fixture(scope="session")
def jobguard_store() -> Iterator[str]:
    """The client URL of a real node, which all tests of the session share."""
    with node() as url:
        yield url


@pytest.fixture
def jobguard_client(jobguard_store: str) -> Iterator[Client]:
    """A client of the node that `jobguard_store` runs, with a namespace of its own for each test."""
    namespace = f"testing-{os.getpid()}-{next(_namespaces)}"
    with Client([jobguard_store], namespace=namespace) as client:
        yield client


@pytest.fixture
def jobguard_run(request: pytest.FixtureRequest) -> Iterator[FakeRun]:
    """The run that `jobguard.current()` returns in every task body that the test calls."""
    with fake_run(str(request.node.name)) as run:
        yield run
