"""The servers of a drill, at realistic distances: the store, the broker and a result backend."""

import sys
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

import redis

from tests.harness import postgres, rabbitmq, redis_broker, releases, stores
from tests.harness.distance import Distance, distant
from tests.harness.ports import free_ports

BROKER_ROUND_TRIP_S = 0.15
STORE_ROUND_TRIP_S = 0.02


class BrokerKind(Enum):
    REDIS = auto()
    # `broker_url` also lists a second server, which shares no data with the first.
    REDIS_WITH_SPARE = auto()
    SENTINEL = auto()
    RABBITMQ = auto()


class Redis:
    """A server with a password, whose database 1 is used."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        (self.port,) = free_ports(1)
        self.password = "password-of-redis"
        self._server = redis_broker.Server(folder, self.port, {"requirepass": self.password})
        self.kill = self._server.kill
        stack.callback(self.kill)
        self.start()

    def start(self) -> None:
        self.pid = self._server.start()

    @property
    def url(self) -> str:
        return f"redis://:{self.password}@127.0.0.1:{self.port}/1"

    def connect(self) -> redis.Redis:
        return redis.Redis.from_url(self.url)


@dataclass(frozen=True)
class Network:
    """The ways from one group of hosts to the store's nodes and to the broker's."""

    store: list[Distance]
    broker: list[Distance]


class Servers:
    """Starts the servers, which end with `stack`. `are_workers_apart` gives workers their own network."""

    def __init__(
        self,
        store: stores.Cluster,
        broker: BrokerKind,
        folder: Path,
        stack: ExitStack,
        *,
        are_workers_apart: bool,
    ) -> None:
        self.store = store
        self.database_password = postgres.PASSWORD
        self.broker_options: dict[str, str] = {}
        self._kind = broker
        self._folder = folder
        self._stack = stack
        self._database = ""
        if isinstance(database := store.nodes[0], postgres.Postgres):
            self._database = database.new_database(owner="guarded")
        self.backend = Redis(folder / "backend", stack)
        if broker is BrokerKind.RABBITMQ:
            self.rabbitmq = stack.enter_context(rabbitmq.running(folder / "rabbitmq"))
        else:
            self.redis = Redis(folder / "broker", stack)
        self._spares = [Redis(folder / "spare", stack)] if broker is BrokerKind.REDIS_WITH_SPARE else []
        self.of_beats = self._network()
        self.of_workers = self._network() if are_workers_apart else self.of_beats
        self.sentinels = self._start_sentinels() if broker is BrokerKind.SENTINEL else {}

    @property
    def database(self) -> str:
        assert self._database, "the store is not PostgreSQL"
        return self._database

    def store_urls(self) -> list[str]:
        """Return the URLs without a distance."""
        if isinstance(database := self.store.nodes[0], postgres.Postgres):
            return [database.url_of(self._database, f"guarded:{self.database_password}")]
        return self.store.endpoints

    def broker_urls(self) -> list[str]:
        """Return the URLs without a distance."""
        if self._kind is BrokerKind.RABBITMQ:
            return [self.rabbitmq.url]
        return [server.url for server in (self.redis, *self._spares)]

    def variables(self, network: Network) -> dict[str, str]:
        brokers = _through(network.broker, self.broker_urls())
        if self.sentinels:
            brokers = [f"sentinel://:{self.redis.password}@127.0.0.1:{port}/1" for port in self.sentinels]
        return {
            "JOBGUARD_ENDPOINTS": ",".join(_through(network.store, self.store_urls())),
            "DRILL_BROKER": ";".join(brokers),
            "DRILL_BACKEND": self.backend.url,
        }

    def _network(self) -> Network:
        enter = self._stack.enter_context
        return Network(
            store=[enter(distant(url, STORE_ROUND_TRIP_S)) for url in self.store_urls()],
            broker=[enter(distant(url, BROKER_ROUND_TRIP_S)) for url in self.broker_urls()],
        )

    def _start_sentinels(self) -> dict[int, int]:
        """Return the pids of two sentinels by their ports. They announce the distant master."""
        self.broker_options = {"master_name": "main"}
        config = (
            f"sentinel monitor main 127.0.0.1 {self.of_beats.broker[0].port} 2\n"
            f"sentinel auth-pass main {self.redis.password}\n"
        )
        pids = {}
        for port in free_ports(2):
            folder = self._folder / f"sentinel{port}"
            server = redis_broker.Server(folder, port, sentinel=config)
            self._stack.callback(server.kill)
            pids[port] = server.start()
        return pids


def _through(distances: Iterable[Distance], urls: Iterable[str]) -> list[str]:
    return [distance.url(url) for distance, url in zip(distances, urls, strict=True)]


def node_program(release: str | None, *variables: str) -> list[str]:
    build = releases.variables(release) if release else {"PYTHONPATH": str(releases.ROOT)}
    return ["env", *map("=".join, build.items()), *variables, sys.executable, "-m", "jobguard_store"]
