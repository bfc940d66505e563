from collections.abc import Callable, Iterator

import pytest

from jobguard.client import Client
from tests.harness.stores import KINDS, Cluster, Kind


@pytest.fixture(params=(*KINDS, "postgres"))
def client(request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster]) -> Iterator[Client]:
    """A client with a namespace of its own, for each kind of store."""
    with Client(stores(request.param).endpoints, namespace=request.node.nodeid[-60:], timeout=30) as client:
        yield client
