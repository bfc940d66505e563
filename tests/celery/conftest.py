"""The brokers and one store for all of the plugin's tests; a namespace and an empty queue for each."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis
from celery import _state
from celery.signals import before_task_publish

from jobguard.celery.beat.election import BeatElection
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.settings import Settings
from tests.celery.stage import Stage
from tests.harness import rabbitmq, redis_broker
from tests.harness.missing import HAS_PROC
from tests.harness.own_processes import for_all_tests
from tests.harness.redis_broker import clients_of_other_processes
from tests.harness.stores import IN_PLACE_OF_OURS, KINDS, Cluster, Kind, Node
from tests.harness.workers import PATIENCE_S, Bench, until

_number = itertools.count(1)


@pytest.fixture(autouse=True)
def tasks_and_apps_stay_in_their_test(monkeypatch: pytest.MonkeyPatch) -> None:
    """`@app.task` would bring its task to every app that is made later in this process, and a worker's setup
    makes its app everybody's."""
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    monkeypatch.setattr(_state, "default_app", _state.default_app)
    monkeypatch.setattr(_state._tls, "current_app", _state._tls.current_app)
    remote_control.requests_received.clear()  # those of an earlier test, until they are collected


@pytest.fixture(autouse=True)
def campaigns_end_in_their_test(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A beat ends with its process. In ours its thread, and the lease that it keeps for the next campaign, go
    on for up to a TTL, also when the store is gone: what they log would be another test's."""
    begun: list[BeatElection] = []
    make = BeatElection.__init__

    def noted(self: BeatElection, *arguments: Any) -> None:
        make(self, *arguments)
        begun.append(self)

    monkeypatch.setattr(BeatElection, "__init__", noted)
    yield
    for each in begun:
        each.close()
        each._checking.wait(PATIENCE_S)
        each._campaigning.wait(PATIENCE_S)
        each._client.close()


@pytest.fixture(scope="session")
def store(request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster]) -> Node:
    """Our own store; a current etcd for the tests that ask for both."""
    kind: Kind = getattr(request, "param", "jobguard")
    (node,) = stores("postgres" if IN_PLACE_OF_OURS and kind == "jobguard" else kind).nodes
    return node


@pytest.fixture(scope="session")
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ExitStack() as stack:
        with for_all_tests():
            started = stack.enter_context(redis_broker.running(tmp_path_factory.mktemp("broker")))
        yield started.url


@pytest.fixture(scope="session")
def rabbitmq_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[rabbitmq.Broker]:
    """It takes seconds to start: one for all tests."""
    with rabbitmq.running(tmp_path_factory.mktemp("rabbitmq")) as started:
        yield started


@pytest.fixture(scope="session")
def rabbitmq_url(rabbitmq_server: rabbitmq.Broker) -> str:
    return rabbitmq_server.url


@pytest.fixture(scope="session")
def broker_url(request: pytest.FixtureRequest) -> str:
    """Redis; RabbitMQ for the tests that ask for it."""
    url: str = request.getfixturevalue(f"{getattr(request, 'param', 'redis')}_url")
    return url


@pytest.fixture
def bench(tmp_path: Path, store: Node, broker_url: str, redis_url: str) -> Iterator[Bench]:
    """Results are in Redis, whatever the broker is."""
    with redis.Redis.from_url(redis_url) as connection:
        connection.flushdb()
        if HAS_PROC:
            _disconnect_other_consumers(connection)
    if broker_url != redis_url:
        rabbitmq.delete_queue(broker_url, "celery")
    bench = Bench(tmp_path, store, broker_url, backend=redis_url, namespace=f"test {next(_number)}")
    try:
        yield bench
    finally:
        bench.close()


def _disconnect_other_consumers(broker: redis.Redis) -> None:
    """A pool process that was started late has its worker's connection, too, and outlives a killed worker by
    a moment. The broker would deliver the next test's first message to it."""
    for client in clients_of_other_processes(broker):
        if client["cmd"] == "brpop":
            broker.client_kill_filter(_id=client["id"])


@pytest.fixture(scope="session", params=(*KINDS, "postgres"))
def client(request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster]) -> Iterator[Client]:
    """Of each kind of store, for tests of one leader's term."""
    with Client(stores(request.param).endpoints, timeout=30) as client:
        yield client


@pytest.fixture
def stage(client: Client, request: pytest.FixtureRequest) -> Stage:
    return Stage(client, Keys(request.node.nodeid))


@pytest.fixture
def sent() -> Iterator[list[dict[str, Any]]]:
    """The headers of all messages that are published."""
    found: list[dict[str, Any]] = []

    def keep(headers: dict[str, Any], **_: Any) -> None:
        found.append(headers)

    before_task_publish.connect(keep)
    yield found
    before_task_publish.disconnect(keep)


@pytest.fixture
def directory() -> Iterator[WorkerDirectory]:
    """A worker's directory, made by this process."""
    made = WorkerDirectory.make()
    yield made
    made.remove()


@pytest.fixture
def main(bench: Bench, directory: WorkerDirectory) -> Iterator[MainProcess]:
    """What jobguard does in a worker's main process, here without a worker. It has a lease."""
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace, session_ttl=10)
    main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
    main.start()
    until(lambda: main.shared.lease.spared_until, "it has a lease, and audits it")
    yield main
    main.stop()
