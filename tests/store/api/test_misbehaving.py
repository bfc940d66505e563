"""Clients that do not read, send tiny pieces or disconnect harm at most their own connection."""

import asyncio
import gc
import json
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from jobguard_store.api import server
from jobguard_store.api.watch import MESSAGE_BYTES, REQUESTS_IN_A_ROW, WatchStream
from jobguard_store.node.node import Node
from jobguard_store.serving.watches import QUEUE_WEIGHT_MAX
from tests.harness.api_requests import KEEPALIVE, PROGRESS, PUT, RANGE, WATCH, create, put, range_
from tests.harness.gateway import Gateway, Stream
from tests.harness.patience import ANSWER_S, in_time
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside
from tests.store.api.raw_connections import connected, link_to, open_connections, request

pytestmark = pytest.mark.covers("S13", "E11")


def total(inside: Inside) -> int:
    """Count the requests answered so far."""
    return inside.see(lambda: inside.server._server.server_state.total_requests)


def test_a_client_that_does_not_read_gets_no_more_answers(gateway: Gateway, inside: Inside) -> None:
    gateway.put("large", "x" * 90_000)
    with connected(inside) as (link, connection):
        served = total(inside)
        for number in range(400):  # one by one: pipelined requests are another story
            link.sendall(request(RANGE, range_("large")))
            eventually(lambda n=number: total(inside) > served + n or connection.flow.write_paused)  # type: ignore[misc]
        assert inside.see(lambda: connection.transport.get_write_buffer_size()) < 2_000_000
        gateway.put("others", "are served")


@pytest.mark.slow
def test_watchers_that_read_nothing_use_little_memory(gateway: Gateway, inside: Inside) -> None:
    """Events that their clients have not read wait in the file, not in memory."""
    watchers, changes, size = 5, 400, 60_000
    with ExitStack() as stack:
        for _ in range(watchers):
            stack.enter_context(gateway.stream(WATCH, create("k"))).result()
        for number in range(changes):
            gateway.put("k", f"{number:0{size}d}")

        eventually(lambda: inside.see(lambda: inside.node.load().slow_watchers) == watchers)
        subscriptions = inside.node._replica.state.watchers._all
        queued = inside.see(lambda: sum(each._queued_weight for each in subscriptions))
        connections = open_connections(inside)
        unsent = inside.see(lambda: sum(each.transport.get_write_buffer_size() for each in connections))
        message = 2 * MESSAGE_BYTES  # in base64, and what is said around it
        assert queued + unsent <= watchers * (QUEUE_WEIGHT_MAX + message) < watchers * changes * size


def test_requests_for_progress_wait_for_each_other(
    gateway: Gateway, inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When each had a task of its own, 200,000 took 100 MB, and delayed a put by six seconds."""
    asked = 1000
    monkeypatch.setattr(WatchStream, "_progress", lambda self: None)
    with gateway.stream(WATCH, *[PROGRESS] * asked, create("k")) as stream:
        assert stream.result()["created"]
        assert inside.see(lambda: len(asyncio.all_tasks())) < 100
        monkeypatch.undo()
        assert [stream.result()["watch_id"] for _ in range(asked)] == ["-1"] * asked


def test_a_request_for_progress_that_comes_during_an_answer_waits_for_its_turn(
    gateway: Gateway, inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two tasks that answer at the same time would never end."""
    going_on = asyncio.Event()
    monkeypatch.setattr(Node, "give_way", lambda node: going_on.wait())
    with gateway.stream(WATCH, PROGRESS, more=True) as stream:
        assert stream.result()["watch_id"] == "-1"
        stream.send(PROGRESS)
        stream.send(create("k"))
        assert stream.result()["created"]
        tasks = inside.see(lambda: [repr(task) for task in asyncio.all_tasks()])
        assert sum("_answer_progress" in task for task in tasks) == 1
        inside.see(going_on.set)
        assert stream.result()["watch_id"] == "-1"


def test_creating_many_watchers_delays_no_other_task(gateway: Gateway, inside: Inside) -> None:
    async def turns() -> int:
        before = len(inside.node._replica.state.watchers)
        taken = 0
        while len(inside.node._replica.state.watchers) < before + 2000:
            await asyncio.sleep(0)
            taken += 1
        return taken

    counted = asyncio.run_coroutine_threadsafe(turns(), inside.loop)
    with gateway.stream(WATCH, *[create("k")] * 2000):
        assert counted.result(ANSWER_S) >= 2000 / REQUESTS_IN_A_ROW


@pytest.mark.slow
def test_requests_are_not_read_far_ahead_of_their_answers(
    gateway: Gateway, inside: Inside, caplog: pytest.LogCaptureFixture
) -> None:
    gateway.put("large", "x" * 100_000)
    ask = request(RANGE, range_("large"))
    with connected(inside) as (link, connection):
        sender = threading.Thread(target=send_until_closed, args=(link, ask * 200_000))
        sender.start()
        with link.makefile("rb") as answers:
            for _ in range(200):
                while (line := answers.readline()) != b"\r\n":
                    name, _, value = line.partition(b": ")
                    length = int(value) if name == b"content-length" else 0
                    if length:
                        size = length
                assert len(answers.read(size)) == size
        eventually(lambda: connection.flow.write_paused, what="answers that nobody reads")
        one_read = 256 * 1024 // len(ask)
        for _ in range(20):  # turns of the loop, in each of which it may read
            assert inside.see(lambda: len(connection.pipeline)) <= 2 * one_read
        assert sender.is_alive(), "there was more to read"
        link.shutdown(socket.SHUT_RDWR)
        sender.join(ANSWER_S)
    eventually(lambda: connection not in open_connections(inside), what="the end of the connection")
    # A client of the test before may say something yet.
    said = [record for record in caplog.records if not record.name.startswith("jobguard.")]
    assert not said, "and nothing is answered on a closed one"


def send_until_closed(link: socket.socket, data: bytes) -> None:
    with suppress(OSError):
        link.sendall(data)


@pytest.mark.slow
def test_a_body_in_tiny_chunks_is_not_copied_for_each(gateway: Gateway, inside: Inside) -> None:
    """If each chunk copied all before it, the node would be busy for minutes."""
    body = json.dumps(put("crumbs", "x" * 1_500_000)).encode()
    head, tail = body[:-400_000], body[-400_000:]
    with connected(inside) as (link, _):
        link.sendall(b"POST %b HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" % PUT.encode())
        link.sendall(b"%x\r\n%b\r\n" % (len(head), head))
        link.sendall(b"".join(b"1\r\n%c\r\n" % byte for byte in tail) + b"0\r\n\r\n")
        assert link.recv(100).startswith(b"HTTP/1.1 200 ")
    assert gateway.ok(RANGE, range_("crumbs", keys_only=True))["count"] == "1"


def test_a_connection_that_is_reset_leaves_nothing_behind(inside: Inside) -> None:
    """Load balancers reset connections after health checks. A timer then kept them in memory for a day."""
    with connected(inside) as (link, connection):
        link.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        assert link.recv(100).startswith(b"HTTP/1.1 200 ")
        link.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    eventually(lambda: connection not in open_connections(inside), what="the end of the connection")
    assert connection.timeout_keep_alive_task is None


def test_a_call_ends_with_its_client(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    under_way, ended = threading.Event(), threading.Event()

    async def never(command: object, caller: object) -> None:
        under_way.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(inside.node._replica, "propose", never)
    with connected(inside) as (link, _):
        link.sendall(request(PUT, put("k", "v")))
        in_time(under_way.wait(ANSWER_S))
    in_time(ended.wait(ANSWER_S))


def test_invalid_unicode_is_a_bad_request(gateway: Gateway) -> None:
    for path, body in (
        (PUT, b'{"key":"\\ud800"}'),
        (RANGE, b'{"key":"\\ud800"}'),
        (KEEPALIVE, b'{"ID":"\\ud800"}'),
        (WATCH, b'{"create_request":{"key":"\\ud800"}}'),
    ):
        status, code, text = gateway.post(path, body).error
        assert (status, code) == (400, 3), text


def test_clients_cannot_use_up_the_nodes_open_files(
    gateway: Gateway, inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway.put("k")
    eventually(lambda: len(open_connections(inside)) == 1, what="the end of all connections but ours")
    monkeypatch.setattr(inside.server._api, "connections_max", 2)
    with connected(inside), Gateway(inside.url) as third:
        with pytest.raises(OSError):
            third.put("k")
        gateway.put("k")


HALVES = {
    "nothing": b"",
    "half a head": b"POST /v3/kv/put HTT",
    "half a body": request(PUT, put("half", "x" * 100))[:-50],
    "half a body, chunked": b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    b'5\r\n{"key',
    "half a body, to be told to go on": b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
    b"Content-Length: 9\r\n\r\n",
    "half a lock": request("/v3/lock/lock", {"name": "bmFtZQ=="})[:-5],
}


@pytest.fixture
def checked_by_hand(inside: Inside) -> None:
    """Stop the server's own checks for slow requests, so that only the test makes them."""
    inside.see(inside.server._slow_checks.cancel)


@pytest.mark.parametrize("what", HALVES)
@pytest.mark.parametrize("after", [b"", request(PUT, put("k", "v"))], ids=["at first", "after another"])
def test_an_incomplete_request_is_closed_in_time(
    gateway: Gateway, inside: Inside, checked_by_hand: None, what: str, after: bytes
) -> None:
    with connected(inside) as (link, connection):
        if after:
            link.sendall(after)
            answer = link.recv(65_536)
            assert answer.startswith(b"HTTP/1.1 200 ")
        link.sendall(HALVES[what])
        eventually(
            lambda: not HALVES[what] or inside.see(lambda: connection._late is False and connection._arriving)
        )
        inside.see(connection.close_if_slow)
        assert not inside.see(connection.transport.is_closing), "it has just begun"
        gateway.put("others", "are served")
        inside.see(connection.close_if_slow)
        if after and not HALVES[what]:
            assert not inside.see(connection.transport.is_closing), "idle, which is not half"
            return
        told = b""
        while received := link.recv(65_536):
            told += received
        if b"100 Continue" in told:
            told = told.partition(b"\r\n\r\n")[2]
        assert told.startswith(b"HTTP/1.1 408 " if HALVES[what] else b"")


@pytest.mark.parametrize("path", [PUT, f"{PUT}?x=1", WATCH, "/nothing/there"])
@pytest.mark.parametrize("head", ["HTTP/1.1\r\nConnection: close", "HTTP/1.1", "HTTP/1.0"])
def test_a_client_that_sends_far_too_much_can_read_the_error(
    inside: Inside, checked_by_hand: None, path: str, head: str
) -> None:
    """Most clients read the answer only after sending everything, and by then the connection was reset."""
    size = 20_000_000
    with connected(inside) as (link, connection):
        link.sendall(f"POST {path} {head}\r\nHost: x\r\nContent-Length: {size}\r\n\r\n".encode())
        for _ in range(4):  # it may take its time, as long as more comes
            link.sendall(bytes(size // 4))
            eventually(
                lambda: inside.see(
                    lambda: (
                        (connection._arriving_is_answered and not connection._late) or connection._complete
                    )
                )
            )
            inside.see(connection.close_if_slow)
        with link.makefile("rb") as answer:
            status = answer.readline()
        assert status.split()[1] in (b"400", b"404", b"429")
        if head != "HTTP/1.1":
            eventually(lambda: connection not in open_connections(inside), what="the end of the connection")


def test_a_rejected_request_whose_rest_never_comes_is_closed(inside: Inside, checked_by_hand: None) -> None:
    with connected(inside) as (link, connection):
        link.sendall(
            b"POST /nothing HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 9\r\n\r\nhalf"
        )
        with link.makefile("rb") as answer:
            assert answer.readline().startswith(b"HTTP/1.1 404 ")
            assert b"HTTP/1.1 " not in answer.read()  # our side has ended
        for _ in range(2):
            inside.see(connection.close_if_slow)
        eventually(lambda: connection not in open_connections(inside), what="the end of the connection")


@pytest.mark.parametrize("version", ["1.0", "1.1"])
@pytest.mark.parametrize("path", ["/nothing", "/v3/watch"])
@pytest.mark.parametrize("more", [b"garbage", b""])
def test_what_follows_the_last_request_of_a_connection_is_dropped(
    gateway: Gateway, inside: Inside, caplog: pytest.LogCaptureFixture, version: str, path: str, more: bytes
) -> None:
    with connected(inside) as (link, connection):
        link.sendall(
            f"POST {path} HTTP/{version}\r\nConnection: close\r\nContent-Length: 9\r\n\r\nhalf".encode()
        )
        with link.makefile("rb") as answer:
            assert answer.readline().split()[1] in (b"400", b"404")
            answer.read()
        link.sendall(b"other" + more + request(PUT, put("dropped", "v")))
        eventually(lambda: connection not in open_connections(inside), what="the end of the connection")
    gc.collect()  # errors that tasks left behind are told when these go
    assert inside.see(lambda: inside.surprises) == []
    assert not [record for record in caplog.records if record.exc_info]
    assert gateway.ok(RANGE, range_("dropped", keys_only=True)).get("count", "0") == "0"


def test_streaming_requests_are_never_too_slow(
    gateway: Gateway, inside: Inside, checked_by_hand: None
) -> None:
    with begun_streams(inside) as streams:
        for connection in open_connections(inside):
            for _ in range(3):
                inside.see(connection.close_if_slow)
        for stream, more in streams:
            stream.send(more)
            assert stream.result()


@contextmanager
def begun_streams(inside: Inside) -> Iterator[list[tuple[Stream, Any]]]:
    """Open a watch and a keepalive with half a message. Yields each with the other half."""
    with (
        Gateway(inside.url) as gateway,
        gateway.stream(WATCH, b'{"create_', more=True) as watch,
        gateway.stream(KEEPALIVE, b'{"ID', more=True) as keepalive,
    ):
        eventually(lambda: inside.see(lambda: len(inside.server._api._streams)) == 2, what="both")
        yield [(watch, b'request":{"key":"aw=="}}'), (keepalive, b'":"7"}')]


def test_the_server_itself_checks_for_slow_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "SLOW_CHECK_S", 0.05)
    inside = Inside(tmp_path)

    def told() -> bytes:
        """Send half a request. Returns nothing if the server closed the connection before it came."""
        with suppress(ConnectionError), link_to(inside) as link:
            link.sendall(HALVES["half a body"])
            return link.recv(65_536)
        return b""

    try:
        assert eventually(told, what="a word on half a request").startswith(b"HTTP/1.1 408 ")
    finally:
        inside.stop()
