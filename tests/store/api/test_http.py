"""HTTP itself: paths, methods, headers, bodies and connections."""

import asyncio
import socket
import time
from email.utils import parsedate_to_datetime
from urllib.parse import urlsplit

import pytest

from tests.harness.api_requests import KEEPALIVE, PUT, WATCH, put
from tests.harness.gateway import Gateway
from tests.store.api.conftest import Inside

pytestmark = pytest.mark.covers("E1", "E24")


def test_both_prefixes_and_both_families_of_lease_paths(gateway: Gateway) -> None:
    for prefix in ("/v3", "/v3beta"):
        for path in ("kv/put", "kv/range"):
            assert gateway.post(f"{prefix}/{path}", put("k")).status == 200
        for family in ("lease", "kv/lease"):
            assert gateway.ok(f"{prefix}/{family}/timetolive", {"ID": 1})["TTL"] == "-1"
            assert gateway.post(f"{prefix}/{family}/revoke", {"ID": 1}).status == 404
            assert "header" in gateway.ok(f"{prefix}/{family}/leases")
    assert gateway.post("/v3alpha/kv/put", put("k")).body == b"404 page not found\n"


@pytest.mark.parametrize("path", [PUT, WATCH, KEEPALIVE])
def test_unknown_methods_and_paths_get_404_and_405(gateway: Gateway, path: str) -> None:
    for method in ("GET", "PUT", "DELETE"):
        answer = gateway.send(method, path)
        assert (answer.status, answer.body) == (405, b"Method Not Allowed\n")
    unknown = gateway.post("/v3/kv/nothing")
    assert (unknown.status, unknown.body) == (404, b"Not Found\n")
    options = gateway.send("OPTIONS", path)
    assert (options.status, options.body) == (200, b"")
    assert gateway.send("HEAD", path).status == 405


def test_answers_have_a_date_and_a_type(gateway: Gateway) -> None:
    """Clients compare their clock with the Date header."""
    headers = gateway.post(PUT, put("k")).headers
    assert headers["content-type"] == "application/json"
    assert headers["grpc-metadata-content-type"] == "application/grpc"
    assert headers["date"].endswith("GMT")


@pytest.mark.slow
def test_the_date_of_an_answer_is_never_older_than_its_request(inside: Inside) -> None:
    """A timer that renewed the date was late on a busy node, and clients then took its clock to be behind."""
    address = urlsplit(inside.url)
    with socket.create_connection((address.hostname, address.port), timeout=30) as client:

        async def ask_while_the_loop_is_blocked() -> int:
            time.sleep(1.0)  # noqa: ASYNC251 - the second must change while no timer can run
            asked = int(time.time())
            client.sendall(b"GET /version HTTP/1.1\r\n\r\n")
            return asked

        asked = inside.run(ask_while_the_loop_is_blocked())
        date = client.recv(4096).decode().partition("date: ")[2].partition("\r")[0]
    assert parsedate_to_datetime(date).timestamp() >= asked


def test_many_new_clients_are_accepted_in_a_few_rounds_of_the_event_loop(inside: Inside) -> None:
    address = urlsplit(inside.url)
    connections = inside.server._server.server_state.connections

    async def rounds() -> int:
        before, count = set(connections), 0  # an earlier test's connection may still be closing
        clients = [socket.create_connection((address.hostname, address.port)) for _ in range(64)]
        while len(connections - before) < len(clients) and count < 1000:
            await asyncio.sleep(0)
            count += 1
        for client in clients:
            client.close()
        return count

    assert inside.run(rounds()) < 32
