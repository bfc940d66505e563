"""A client turns to the members that its store announces, when all its own endpoints fail."""

import json
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from threading import Event

import pytest

from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.etcd import endpoints
from jobguard.etcd.announcements import Announcement
from jobguard.etcd.http import Endpoint, HttpAnswer, NotConnected
from tests.harness.clocks import HOUR_S
from tests.harness.patience import ANSWER_S
from tests.harness.stores import eventually

OURS, ANOTHER = 0xA, 0xB
SECOND, THIRD = "http://second.invalid:2379", "http://third.invalid:2379"


@dataclass
class Network:
    """Nodes that need a login. `clusters` has those that are up, and a `silent` one never connects."""

    first: str = field(default_factory=lambda: f"http://{secrets.token_hex(8)}.invalid:2379")
    clusters: dict[str, int] = field(default_factory=dict)
    silent: str = ""
    full: str = ""
    asked: list[tuple[str, bytes]] = field(default_factory=list)
    over: Event = field(default_factory=Event)

    def dial(self, endpoint: Endpoint, *_: object) -> Connection:
        if endpoint.url == self.silent:
            self.over.wait(HOUR_S)
        if endpoint.url not in self.clusters:
            raise NotConnected("refused")
        return Connection(self, endpoint.url, self.clusters[endpoint.url])

    def client(self) -> Client:
        return Client(self.first, username="app", password="secret", timeout=ANSWER_S)

    def who_answers(self, client: Client) -> str:
        client.put("k", "v")
        return [url for url, request in self.asked if b"/put" in request][-1]


@dataclass
class Connection:
    network: Network
    url: str
    cluster: int
    reusable: bool = True

    def exchange(self, request: bytes, deadline: float) -> HttpAnswer:
        network = self.network
        network.asked.append((self.url, request))
        if b"/kv/" in request and f"Authorization: {self.cluster}".encode() not in request:
            return HttpAnswer(401, b"", b'{"code":16,"message":"etcdserver: invalid auth token"}')
        if b"/put" in request and self.url == network.full:
            return HttpAnswer(429, b"", b'{"code":8,"message":"etcdserver: mvcc: database space exceeded"}')
        body = {
            "header": {"cluster_id": str(self.cluster)},
            "token": str(self.cluster),
            "jobguard_node": {"disk_full": self.url == network.full},
        }
        members = f"{self.cluster:x} {network.first} {SECOND} {THIRD}"
        return HttpAnswer(200, b"", json.dumps(body).encode(), members.encode())

    def open_stream(self, request: bytes, deadline: float) -> None:
        self.network.asked.append((self.url, request))

    def chunk(self, deadline: float) -> bytes:
        self.network.over.wait(max(deadline - time.monotonic(), 0.0))
        raise TimeoutError

    def interrupt(self) -> None:
        self.reusable = False

    def still_open(self) -> bool:
        return self.network.clusters.get(self.url) == self.cluster

    def close(self) -> None:
        self.reusable = False


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    network = Network()
    network.clusters = {network.first: OURS, SECOND: OURS}
    monkeypatch.setattr(endpoints, "Connection", network.dial)
    yield network
    network.over.set()


@pytest.fixture
def client(network: Network) -> Client:
    client = network.client()
    assert network.who_answers(client) == network.first
    return client


def test_the_addresses_cost_no_request(network: Network, client: Client) -> None:
    paths = [request.split()[1] for _, request in network.asked]
    assert paths == [b"/v3/kv/put", b"/v3/auth/authenticate", b"/v3/kv/put"]


def test_a_client_uses_a_member_until_its_own_endpoint_is_back(
    network: Network, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The endpoint decides which store is meant, also if it now leads to a restored one."""
    monkeypatch.setattr(endpoints, "RETURN_S", 0.0)
    monkeypatch.setattr(endpoints, "_LOOK_S", 0.0)
    del network.clusters[network.first]
    assert (network.who_answers(client), client.urls) == (SECOND, (network.first,))
    network.clusters[network.first] = ANOTHER
    eventually(lambda: network.who_answers(client) == network.first)
    assert client.cluster_id() == ANOTHER


def test_a_watch_returns_with_its_client(
    network: Network, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, the announced member still serves the former store."""
    monkeypatch.setattr(endpoints, "RETURN_S", 0.0)
    monkeypatch.setattr(endpoints, "_LOOK_S", 0.0)
    del network.clusters[network.first]
    with client.watch("k", start_revision=1) as watch:

        def watched_nodes() -> list[str]:
            watch.poll(0.01)
            return [url for url, request in network.asked if b"/watch" in request]

        eventually(lambda: watched_nodes() == [SECOND])
        network.clusters[network.first] = ANOTHER
        eventually(lambda: watched_nodes() == [SECOND, network.first], within=10)


def test_an_address_that_cannot_be_reached_holds_nothing_up(network: Network, client: Client) -> None:
    network.silent, network.clusters = SECOND, {THIRD: OURS}
    assert network.who_answers(client) == THIRD
    network.clusters = {network.first: OURS}
    assert network.who_answers(client) == network.first


def test_a_full_disk_of_the_only_endpoint_stops_no_write(network: Network, client: Client) -> None:
    network.full = network.first
    assert network.who_answers(client) == SECOND


@pytest.mark.parametrize("was_in_use", [False, True])
def test_another_cluster_gets_no_password_token_or_request(
    network: Network, client: Client, was_in_use: bool
) -> None:
    del network.clusters[network.first]
    if was_in_use:
        assert network.who_answers(client) == SECOND
    network.clusters[SECOND], client.timeout = ANOTHER, 0.05
    network.asked.clear()

    def was_asked() -> bool:
        with pytest.raises(Unavailable):
            client.put("k", "v")
        return bool(network.asked)

    eventually(was_asked)
    assert {*network.asked} == {(SECOND, Endpoint.parse(SECOND).request(endpoints.MEMBERS, b"{}"))}


def test_a_client_for_one_chosen_node_asks_no_other(network: Network, client: Client) -> None:
    chosen = client.at([SECOND])
    assert network.who_answers(chosen) == SECOND
    del network.clusters[SECOND]
    chosen.timeout = 0.1
    with pytest.raises(Unavailable):
        chosen.put("k", "v")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_an_idle_process_knows_what_its_forked_relatives_have_heard(network: Network) -> None:
    idle = network.client()
    if not (child := os.fork()):
        with suppress(BaseException):
            network.client().ping()
        os._exit(0)
    os.waitpid(child, 0)
    del network.clusters[network.first]
    assert network.who_answers(idle) == SECOND


@pytest.mark.parametrize(
    ("own", "headers", "usable"),
    [
        ("https://a:1", ["c https://a:1 http://b:1 https://c:1 unix://d/e"], ["https://c:1"]),
        ("http://a:1", ["c http://127.0.0.1:1 http://localhost:1"], []),
        ("http://127.0.0.1:1", ["c http://127.0.0.1:2"], ["http://127.0.0.1:2"]),
        ("http://a:1", ["c http://b:1 http://c:1", "c http://b:1"], ["http://b:1"]),
        ("http://a:1", ["c http://b:1", "c"], ["http://b:1"]),
        ("http://a:1", ["c http://b:1", "d"], []),
        ("http://a:1", ["c http://b:1", ""], []),
        ("http://a:1", ["c" + " http://b:1" * 1000], []),
    ],
    ids=["tls", "loopback", "one host", "removed", "left alone", "restored", "etcd", "too long"],
)
def test_which_addresses_are_used(own: str, headers: list[str], usable: list[str]) -> None:
    announcement = Announcement([own])
    for header in headers:
        announcement.hear(header.encode())
    assert [each.url for _, each in announcement.others(has_login=False)] == usable


def test_a_client_behind_a_tunnel_sends_its_password_to_no_other_host(network: Network) -> None:
    network.first = "http://127.0.0.1:12379"
    network.clusters = dict.fromkeys((network.first, SECOND, THIRD), OURS)
    with network.client() as client:
        assert network.who_answers(client) == network.first
        del network.clusters[network.first]
        client.endpoints.nodes[0].close()
        with pytest.raises(Unavailable, match=f"the members at {SECOND}, {THIRD} were not tried.*add them"):
            client.txn(timeout=0.3)
    assert {url for url, _ in network.asked} == {network.first}


@pytest.mark.parametrize(
    ("own", "member"),
    [
        (["http://127.0.0.1:1"], "https://second.invalid:2379"),
        (["http://localhost:1"], "http://127.0.0.1:2"),
        (["http://127.0.0.1:1", THIRD], SECOND),
    ],
    ids=["encrypted", "on this host", "the client already uses that network"],
)
def test_other_clients_with_a_password_follow_the_members(own: list[str], member: str) -> None:
    announcement = Announcement(own)
    announcement.hear(f"a {member}".encode())
    assert [endpoint.url for _, endpoint in announcement.others(has_login=True)] == [member]
