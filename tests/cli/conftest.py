"""Test the command line against real stores: ours and etcd."""

import subprocess
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.cli import main
from tests.harness.commands import Start, start
from tests.harness.stores import KINDS, Cluster, Kind

Run = Callable[..., Result]


@pytest.fixture(scope="session", params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return request.param  # type: ignore[no-any-return]


@pytest.fixture(scope="session")
def store(kind: Kind, stores: Callable[[Kind], Cluster]) -> Cluster:
    return stores(kind)


@pytest.fixture
def client(store: Cluster, request: pytest.FixtureRequest) -> Iterator[Client]:
    with Client(store.endpoints, namespace=request.node.nodeid, timeout=30) as client:
        yield client


@pytest.fixture
def run(client: Client) -> Run:
    """Run `jobguard` with these arguments. The environment names the store, and the output is no terminal."""
    environment = {
        "JOBGUARD_ENDPOINTS": ",".join(client.urls),
        "JOBGUARD_NAMESPACE": client.namespace,
        "JOBGUARD_TIMEOUT": "30",
    }

    def call(*arguments: str, **how: str) -> Result:
        return CliRunner(env=environment).invoke(main, arguments, catch_exceptions=False, **how)

    return call


@pytest.fixture
def jobguard_run(client: Client) -> Iterator[Start]:
    """Start `jobguard run` with these arguments in a process of its own, which is killed after the test."""
    started: list[subprocess.Popen[str]] = []

    def call(*arguments: str, **env: str) -> subprocess.Popen[str]:
        started.append(start(client, *arguments, **env))
        return started[-1]

    yield call
    for each in started:
        each.kill()
        each.communicate(timeout=60)
