"""Generated requests get the same answers, errors and events from PostgreSQL and from real etcd.

Only requests that our client can make are drawn, and the answers are compared as our client reads them.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import strategies as st

from jobguard import Client
from jobguard.errors import ServerError
from jobguard.etcd import wire
from jobguard.etcd.space import compact
from jobguard.postgres.endpoint import DatabaseEndpoint
from tests.harness import postgres
from tests.harness.certificates import Authority
from tests.harness.gateway import Gateway
from tests.harness.postgres import DRIVERS, Postgres, pgbouncer
from tests.harness.released_channels import of_release
from tests.harness.releases import LATEST
from tests.harness.stores import Cluster, Kind
from tests.parity import requests
from tests.parity.agreement import check
from tests.parity.replay import Call, absolute, relative
from tests.parity.requests import LEASES, weighted

pytestmark = pytest.mark.slow

ANSWERS: dict[str, type] = {
    "range": wire.RangeResponse,
    "put": wire.PutResponse,
    "deleterange": wire.DeleteRangeResponse,
    "txn": wire.TxnResponse,
    "compaction": wire.Response,
    "grant": wire.LeaseGrantResponse,
    "revoke": wire.Response,
    "keepalive": wire.LeaseKeepAliveLine,
    "timetolive": wire.LeaseTimeToLiveResponse,
}
NEVER_SENT = ("prev_kv", "ignore_value", "ignore_lease")

leases = requests.leases.filter(lambda call: call.path.startswith("/v3/lease/") and "leases" not in call.path)
calls = weighted((16, requests._keys_and_values(2)), (4, leases), (1, requests.compaction))
sequences = st.lists(calls, min_size=15, max_size=40)


def sendable(message: Any) -> Any:
    match message:
        case dict():
            return {name: sendable(item) for name, item in message.items() if name not in NEVER_SENT}
        case list():
            return list(map(sendable, message))
    return message


def as_read(message: msgspec.Struct) -> Any:
    """etcd leaves out a number that is 0, and PostgreSQL sends it. The client reads 0 in both cases."""
    return json.loads(
        wire.encode(message),
        object_hook=lambda fields: {name: v for name, v in fields.items() if str(v) != "0"},
    )


def answer_to(client: Client, call: Call, base: int) -> Any:
    body = json.dumps(absolute(sendable(call.message), base)).encode()
    try:
        sent = client.endpoints.ask(
            call.path, body, repeatable=False, deadline=time.monotonic() + 60, node_timeout=60
        )
    except ServerError as error:
        return error.code, error.text
    answer: Any = wire.decode(sent.body, ANSWERS[call.path.rpartition("/")[2]])
    if isinstance(answer, wire.LeaseTimeToLiveResponse) and answer.TTL > 0:
        answer = msgspec.structs.replace(answer, TTL=answer.grantedTTL, keys=tuple(sorted(answer.keys)))
    return relative(as_read(answer), base)


def replay(client: Client, steps: list[Call]) -> list[Any]:
    """Empty the store. Return the answers to the steps, and the changes since the last compaction."""
    for lease in LEASES:
        client.revoke(lease)
    client.delete(b"\0", b"\0")
    base = oldest = client.put("start", "").revision
    compact(client, base, wait=True)
    seen = []
    for call in steps:
        seen.append((call, answer := answer_to(client, call, base)))
        if call.path.endswith("/compaction") and isinstance(answer, dict):
            oldest = absolute(call.message, base)["revision"]
    client.put("end", "")
    with client.watch("", start_revision=oldest + 1) as watch:
        for event in watch:
            seen.append(relative(as_read(event), base))
            if event.kv and event.kv.key == b"end":
                return seen
    raise AssertionError("the watch has ended")


def compare(url: str, oracle: Gateway, examples: int) -> None:
    with Client(url, timeout=60) as ours, Client(oracle.url, timeout=60) as etcd:

        def agree(steps: list[Call]) -> int:
            for own, theirs in zip(replay(ours, steps), replay(etcd, steps), strict=True):
                assert own == theirs
            return len(steps)

        check(agree, sequences, examples=examples, requests=15 * examples)


@pytest.fixture(params=DRIVERS, autouse=True)
def each_driver(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.drivers.installed", cache(DRIVERS[request.param]))


@pytest.fixture
def url(stores: Callable[[Kind], Cluster]) -> Iterator[str]:
    (server,) = stores("postgres").nodes
    assert isinstance(server, Postgres)
    database = server.new_database()
    with pgbouncer(server, database) if server.pooler else nullcontext() as pooler:
        yield pooler.url if pooler else server.url_of(database)


@pytest.mark.parametrize("examples", [6, pytest.param(100, marks=pytest.mark.release)])
def test_postgresql_answers_as_etcd_does(oracle: Gateway, url: str, examples: int) -> None:
    compare(url, oracle, examples)


@pytest.mark.release
def test_it_does_so_in_a_crowd(oracle: Gateway, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.crowd.SHARE_FROM", 0)
    compare(url, oracle, 30)


@pytest.mark.parametrize("each_driver", ["psycopg3"], indirect=True)  # that process has its own
@pytest.mark.parametrize("examples", [3, pytest.param(100, marks=pytest.mark.release)])
def test_it_does_so_for_a_process_of_the_latest_release_on_this_schema(
    oracle: Gateway, url: str, examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(url, timeout=60) as upgraded:
        upgraded.put("schema", "")
    dial_today = DatabaseEndpoint.dial
    dialed = []

    def dial(endpoint: DatabaseEndpoint, credentials: Any, deadline: float) -> Any:
        # A thread of an earlier test may still be trying to reach its own database.
        if endpoint.url != url:
            return dial_today(endpoint, credentials, deadline)
        dialed.append(dial_released(url, deadline))
        return dialed[-1]

    with of_release(LATEST) as dial_released:
        monkeypatch.setattr(DatabaseEndpoint, "dial", dial)
        compare(url, oracle, examples)
    assert dialed


def test_it_does_so_over_tls_and_also_with_values_that_fill_many_records(
    oracle: Gateway, tmp_path: Path
) -> None:
    with postgres.server(tmp_path) as server:
        url = server.url + server.offer_tls(Authority(tmp_path))
        compare(url, oracle, 6)
        with Client(url, timeout=60) as client:
            for size in (6_000, 12_200, 1_000_000):
                client.put("large", b"v" * size)
                assert len(client.range("large").kvs[0].value) == size
