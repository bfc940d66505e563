"""The fixtures for pytest."""

import itertools
import os
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from jobguard.client import Client
from jobguard.etcd.isolation import URL
from jobguard.settings import Settings
from jobguard.testing.fake_runs import FakeRun, fake_run
from jobguard.testing.isolation import Isolation, is_active, isolated
from jobguard.testing.real_node import node

_namespaces = itertools.count(1)


@pytest.fixture
def jobguard_isolation() -> Iterator[Isolation]:
    """An empty test store in place of the real one. With `jobguard_isolate`, every test has it."""
    with isolated() as isolation:
        yield isolation


@pytest.fixture(scope="session")
def jobguard_store() -> Iterator[str]:
    """The client URL of a real node that all tests share. With `jobguard_isolate`, it is the test store's."""
    with nullcontext(URL) if is_active() else node() as url:
        yield url


@pytest.fixture
def jobguard_client(jobguard_store: str) -> Iterator[Client]:
    """A client with an empty namespace. With `jobguard_isolate`, your code uses the same one."""
    if is_active():
        client = Client.from_settings(Settings.current())
    else:
        client = Client([jobguard_store], namespace=f"testing-{os.getpid()}-{next(_namespaces)}")
    with client:
        yield client


@pytest.fixture
def jobguard_run(request: pytest.FixtureRequest) -> Iterator[FakeRun]:
    """The run that `jobguard.current()` returns in every task body that the test calls."""
    with fake_run(str(request.node.name)) as run:
        yield run
