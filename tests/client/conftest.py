"""Run each test of the client on jobguard's own store, etcd 3.4, 3.5.1 and the newest, and PostgreSQL."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jobguard.client import Client
from tests.harness.certificates import Tls
from tests.harness.clocks import VirtualTime
from tests.harness.stores import CLIENTS_KINDS, KINDS, Cluster, Kind, running

also_over_tls = pytest.mark.parametrize(
    ("kind", "tls"),
    [
        *(pytest.param(kind, False, id=kind) for kind in CLIENTS_KINDS),
        *(pytest.param(kind, True, id=f"{kind}-tls", marks=pytest.mark.slow) for kind in KINDS),
    ],
    indirect=True,
)


@pytest.fixture(scope="session", params=CLIENTS_KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return request.param  # type: ignore[no-any-return]


@pytest.fixture
def tls(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Tls | None:
    """The certificates of a case that `also_over_tls` has added."""
    return Tls.make(tmp_path_factory.mktemp("certificates")) if getattr(request, "param", False) else None


@pytest.fixture
def store(
    kind: Kind, tls: Tls | None, stores: Callable[[Kind], Cluster], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """One node. Without TLS, all tests share it, each in a namespace of its own."""
    if tls is None:
        yield stores(kind)
    else:
        with running(kind, tmp_path_factory.mktemp(f"{kind}-tls"), tls=tls) as cluster:
            yield cluster


@pytest.fixture
def own_store(kind: Kind, tmp_path: Path) -> Iterator[Cluster]:
    """One node for this test alone, which may kill it."""
    with running(kind, tmp_path) as cluster:
        yield cluster


@pytest.fixture
def namespace(request: pytest.FixtureRequest) -> str:
    return str(request.node.nodeid)


@pytest.fixture
def client(store: Cluster, namespace: str, tls: Tls | None) -> Iterator[Client]:
    with Client(store.endpoints, namespace=namespace, timeout=30, **(tls.settings if tls else {})) as client:
        yield client


@pytest.fixture
def other(store: Cluster, namespace: str, tls: Tls | None) -> Iterator[Client]:
    """A second client of the same namespace, like one on another host."""
    with Client(store.endpoints, namespace=namespace, timeout=30, **(tls.settings if tls else {})) as client:
        yield client


@pytest.fixture
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> VirtualTime:
    """The clock of the client's deadlines and back-offs."""
    clock = VirtualTime()
    for module in ("client", "endpoints", "http"):
        monkeypatch.setattr(f"jobguard.etcd.{module}.time", clock)
    return clock
