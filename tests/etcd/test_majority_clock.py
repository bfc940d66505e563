"""The store's clock is that of most of its nodes, whichever of them answers."""

import time
from dataclasses import dataclass, field
from email.utils import formatdate
from itertools import count
from typing import Any

import pytest

from jobguard.client import Client
from jobguard.etcd import wire
from jobguard.etcd.endpoints import Node
from jobguard.etcd.http import HttpAnswer, NotConnected
from jobguard.etcd.wire import int64
from jobguard.system.clock import boottime

URLS = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]
BALANCER = "http://127.0.0.1:4"
HOUR = 3600


@dataclass
class Store:
    """Three nodes, each `ahead` of this host by so many seconds, or silent. No socket is opened."""

    ahead: list[float | None] = field(default_factory=lambda: [0, 0, 0])
    reachable: list[str] = field(default_factory=lambda: [*URLS, BALANCER])
    asked: int = 0
    turns: count[int] = field(default_factory=count)

    def answer(self, url: str) -> HttpAnswer:
        self.asked += 1
        number = next(self.turns) % 3 if url == BALANCER else URLS.index(url)
        if url not in self.reachable or (ahead := self.ahead[number]) is None:
            raise NotConnected(url)
        members = tuple(
            wire.Member(ID=int64(id), name=f"s{id}", clientURLs=(each,)) for id, each in enumerate(URLS, 1)
        )
        header = wire.ResponseHeader(cluster_id=int64(7), member_id=int64(number + 1))
        body = wire.encode(wire.MemberListResponse(header=header, members=members))
        return HttpAnswer(200, formatdate(time.time() + ahead, usegmt=True).encode(), body)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    store, real = Store(), Node.exchange

    def exchange(node: Node, *request: Any) -> HttpAnswer:
        # The process's shared client may still renew a lease at a real store, in a thread.
        url = node.endpoint.url
        return store.answer(url) if url in (*URLS, BALANCER) else real(node, *request)

    monkeypatch.setattr(Node, "exchange", exchange)
    return store


def hours_ahead(client: Client) -> int:
    client.ping()
    offset = client.clock_offset()
    assert offset is not None
    return round(offset / HOUR)


@pytest.mark.parametrize("endpoints", [URLS, URLS[:1], [BALANCER]])
@pytest.mark.parametrize(
    ("ahead", "expected"),
    [
        ([HOUR, 0, 0], 0),
        ([-HOUR, 0, 0], 0),
        ([HOUR, 0, None], 0),  # a tie, which this host breaks
        ([HOUR, -HOUR, 0], 0),
        ([HOUR, HOUR, 0], 1),
        ([-HOUR, -HOUR, -HOUR], -1),
    ],
)
def test_the_majority_decides(
    store: Store, endpoints: list[str], ahead: list[float | None], expected: int
) -> None:
    store.ahead, store.reachable = ahead, [BALANCER] if BALANCER in endpoints else URLS
    assert hours_ahead(Client(endpoints)) == expected


def test_a_host_that_shares_the_wrong_clock_of_its_node_is_outvoted(store: Store) -> None:
    store.ahead = [0, -HOUR, -HOUR]
    assert hours_ahead(Client(URLS)) == -1


def test_a_jump_is_outvoted_at_once_and_logged_once(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    client = Client(URLS)
    assert hours_ahead(client) == 0
    for ahead in (HOUR, 2 * HOUR):
        store.ahead[0] = ahead
        assert hours_ahead(client) == 0
    assert caplog.text.count("the clock of the store's node s1 is") == 1
    store.ahead = [3 * HOUR, None, None]  # the others are too slow for a moment
    assert hours_ahead(client) == 0


def test_nodes_are_asked_again_only_while_clocks_disagree(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, wall = Client(URLS), time.time

    def a_minute_passes(minutes: int) -> None:
        for module in ("client", "clocks"):
            monkeypatch.setattr(f"jobguard.etcd.{module}.boottime", lambda: boottime() + 60 * minutes)
        monkeypatch.setattr(time, "time", lambda: wall() + 60 * minutes)

    hours_ahead(client)
    a_minute_passes(1)
    before = store.asked
    assert (hours_ahead(client), store.asked) == (0, before + 1)
    store.ahead = [HOUR, HOUR, 0]
    assert hours_ahead(client) == 1
    store.ahead[1] = 0  # the node that answers cannot show this
    a_minute_passes(2)
    assert hours_ahead(client) == 0


def test_a_jump_does_not_win_because_no_node_can_be_asked(store: Store) -> None:
    client = Client(URLS)
    assert hours_ahead(client) == 0
    store.ahead[0] = HOUR
    client.ping()
    store.reachable = []  # new connections take too long
    assert client.clock_offset() == 0


def test_a_store_that_has_gone_silent_is_not_asked_for_its_clocks(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A beat reads the offset in each turn, and sends its runs without the store meanwhile."""
    store.ahead, client = [5, 5, 5], Client(URLS)
    hours_ahead(client)
    store.reachable, before = [], store.asked
    monkeypatch.setattr("jobguard.etcd.clocks._CLOCKS_KEPT_S", 0.0)
    assert (client.clock_offset(), store.asked) == (pytest.approx(5, abs=1), before)


def test_other_threads_do_not_join_a_vote(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    client, meanwhile = Client(URLS), []
    hours_ahead(client)
    store.ahead[0] = HOUR
    client.ping()
    before, usual = store.asked, store.answer

    def interrupted(url: str) -> HttpAnswer:
        answer = usual(url)
        if store.asked == before + 1:
            meanwhile.append(client.clock_offset())
        return answer

    monkeypatch.setattr(store, "answer", interrupted)
    assert (client.clock_offset(), meanwhile, store.asked) == (0, [0], before + 3)
