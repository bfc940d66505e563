"""Answers over HTTP are read whole, even if they come in pieces. Anything else is a lost answer."""

import socket
import threading
import time
from collections import deque
from collections.abc import Sequence

import pytest

from jobguard.errors import ConfigurationError
from jobguard.etcd.endpoints import Node
from jobguard.etcd.http import AnswerLost, Connection, Endpoint, HttpAnswer, NotConnected
from tests.etcd.scripted_server import answering
from tests.harness.clocks import VirtualTime
from tests.harness.patience import ANSWER_S
from tests.harness.ports import free_ports


def exchange(pieces: Sequence[bytes], *, close: bool = True) -> tuple[HttpAnswer, bool]:
    with answering(*pieces, close=close) as endpoint:
        connection = Connection(endpoint, ANSWER_S)
        try:
            answer = connection.exchange(endpoint.request("/x", b"{}"), time.monotonic() + ANSWER_S)
            return answer, connection.reusable
        finally:
            connection.close()


def test_a_connection_that_closes_without_an_answer_may_want_tls() -> None:
    with pytest.raises(AnswerLost, match="if that node has TLS, use https://"):
        exchange([])
    with pytest.raises(AnswerLost, match=r"before the answer was complete$"):
        exchange([b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{"])


def test_a_body_with_a_length() -> None:
    answer, reusable = exchange([b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nDate: D\r\n\r\n{}"], close=False)
    assert answer == HttpAnswer(200, b"D", b"{}")
    assert reusable


def test_a_chunked_body_torn_at_every_byte() -> None:
    whole = (
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\n"
    )
    answer, reusable = exchange([whole[at : at + 1] for at in range(len(whole))], close=False)
    assert answer.body == b"abc0123456789"
    assert reusable


def test_trailers_of_a_chunked_body_are_not_taken_for_the_next_answer() -> None:
    """etcd 3.4 sends a trailer after each refusal. The answer to the next write was lost over it."""
    refusal = b"HTTP/1.1 412 \r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nGrpc-Trailer: x\r\n\r\n"
    whole = refusal + b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]"
    with answering(*(whole[at : at + 1] for at in range(len(whole))), close=False) as endpoint:
        connection = Connection(endpoint, ANSWER_S)
        request = endpoint.request("/x", b"{}")
        answers = [connection.exchange(request, time.monotonic() + ANSWER_S) for _ in range(2)]
        connection.close()
    assert answers == [HttpAnswer(412, b"", b"{}"), HttpAnswer(200, b"", b"[]")]


def test_a_body_that_ends_with_the_connection() -> None:
    answer, reusable = exchange([b"HTTP/1.0 503 Unavailable\r\n\r\nsorry"])
    assert (answer.status, answer.body) == (503, b"sorry")
    assert not reusable


def test_a_server_that_means_to_close_is_not_asked_again() -> None:
    _, reusable = exchange([b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"])
    assert not reusable


@pytest.mark.parametrize(
    "pieces",
    [
        [],
        [b"HTTP/1.1 200 OK\r\nContent-Le"],
        [b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabc"],
        [b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nabc"],
        [b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n"],
        [b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n" + b"x: y\r\n" * 20_000],
        [b"SSH-2.0-OpenSSH_9.2\r\n\r\n"],
        [b"HTTP/1.1 abc\r\n\r\n"],
        [b"x" * 100_000],
    ],
)
def test_half_an_answer_or_none_is_a_lost_answer(pieces: list[bytes]) -> None:
    with pytest.raises(AnswerLost):
        exchange(pieces)


def test_silence_ends_at_the_deadline(virtual_time: VirtualTime) -> None:
    with answering(b"HTTP/1.1 200 OK\r\n", close=False) as endpoint:
        connection = Connection(endpoint, ANSWER_S)
        with pytest.raises(AnswerLost, match="timed out"):
            connection.exchange(endpoint.request("/x", b"{}"), virtual_time.monotonic() + 0.1)
        assert connection._socket.gettimeout() == pytest.approx(0.1, abs=0.01)  # of its last read
        connection.close()


def test_a_stream_goes_on_after_a_timeout_in_the_middle_of_a_chunk() -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    resume = threading.Event()
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        peer, _ = listener.accept()
        with peer:
            peer.recv(65536)
            peer.sendall(head + b"5\r\nab")
            resume.wait(60)
            peer.sendall(b"cde\r\n2\r\nfg\r\n0\r\n\r\n")

    thread = threading.Thread(target=serve)
    thread.start()
    endpoint = Endpoint.parse(f"http://127.0.0.1:{listener.getsockname()[1]}")
    connection = Connection(endpoint, ANSWER_S)
    assert connection.open_stream(endpoint.request("/x", b""), time.monotonic() + ANSWER_S) is None
    with pytest.raises(TimeoutError):
        connection.chunk(time.monotonic() + 0.05)
    resume.set()
    assert [connection.chunk(time.monotonic() + ANSWER_S) for _ in range(3)] == [b"abcde", b"fg", None]
    connection.close()
    thread.join()
    listener.close()


def test_a_refused_stream_is_an_answer() -> None:
    with answering(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 2\r\n\r\n{}") as endpoint:
        connection = Connection(endpoint, ANSWER_S)
        answer = connection.open_stream(endpoint.request("/x", b""), time.monotonic() + ANSWER_S)
        assert answer == HttpAnswer(400, b"", b"{}")
        connection.close()


def test_a_port_without_a_listener_raises_not_connected() -> None:
    (port,) = free_ports(1)
    with pytest.raises(NotConnected, match=f"http://127.0.0.1:{port}"):
        Connection(Endpoint.parse(f"127.0.0.1:{port}"), 1)


def test_a_connection_that_a_signal_left_half_made_is_collected_without_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise pytest fails the test, because a finalizer raised an error."""

    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("jobguard.etcd.http._connect", interrupted)
    with pytest.raises(KeyboardInterrupt):
        Connection(Endpoint.parse("127.0.0.1:1"), 1)


def test_a_node_is_closed_while_another_thread_takes_the_last_idle_connection() -> None:
    class Taken(deque[Connection]):
        """Another thread takes the last connection between the check and the next line."""

        def __len__(self) -> int:
            return 1

    node = Node(Endpoint.parse("127.0.0.1:1"))
    node._idle = Taken()
    node.close()


def test_endpoints_are_read_as_people_write_them() -> None:
    assert Endpoint.parse("https://store.example") == Endpoint(
        "https://store.example:2379", "store.example", 2379, True
    )
    assert Endpoint.parse("http://[::1]:1/") == Endpoint("http://[::1]:1", "::1", 1, False)


@pytest.mark.parametrize("url", ["http://[::1]:2379", "http://store.example:2379"])
def test_the_host_is_named_as_in_the_url(url: str) -> None:
    """A proxy in front of a store refuses an IPv6 address without its brackets."""
    assert f"\r\nHost: {url.removeprefix('http://')}\r\n".encode() in Endpoint.parse(url).request("/", b"")


@pytest.mark.parametrize(
    ("written", "url"),
    [
        ("HTTP://Store.Example", "http://store.example:2379"),
        ("Straße.example:1", "http://xn--strae-oqa.example:1"),
        ("http://[FE80::1%25eth0]:1", "http://[fe80::1%eth0]:1"),
        ("http://[fe80::1%Eth0]:1", "http://[fe80::1%Eth0]:1"),
        ("http://store_1.:", "http://store_1.:2379"),
    ],
)
def test_an_endpoint_has_one_spelling(written: str, url: str) -> None:
    assert Endpoint.parse(written).url == url


@pytest.mark.parametrize("url", ["a:b", "a:65536", "[::1", "a b:1", "http://", "ftp://a", "a:1/v3"])
def test_what_is_no_endpoint_is_refused(url: str) -> None:
    with pytest.raises(ConfigurationError, match=r"^endpoint "):
        Endpoint.parse(url)
