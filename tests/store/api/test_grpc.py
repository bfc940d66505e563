"""A node passes gRPC clients on to a process of its own, or tells them in HTTP/2 what is missing."""

import asyncio
import sys
from typing import Any
from urllib.parse import urlsplit

import aetcd
import grpc
import pytest

from jobguard.etcd.wire import (
    Message,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from jobguard_store.api import grpc_clients
from jobguard_store.api.grpc_clients import NOT_INSTALLED, PREFACE, _Refusal
from jobguard_store.api.routes import RPCS
from jobguard_store.grpc.protobuf import CALLS, decode, encode
from tests.harness.patience import ANSWER_S
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside
from tests.store.api.http2 import PING, PLAIN, SETTINGS, headers, uninstall_grpcio
from tests.store.api.raw_connections import connected, open_connections

SETTINGS_ACK = b"\0\0\0\4\1\0\0\0\0"
PING_ACK = b"\0\0\x08\6\1\0\0\0\0" + b"12345678"
HUFFMAN = b"\x83\x86\x5f\x8b" + bytes.fromhex("1d75d0620d263d4c4d6564")
INDEXED = b"\x83\x86\xbe"
GET = b"\x82\x86\x84"


def frames(data: bytes) -> list[tuple[int, int, int, bytes]]:
    """Split `data` into frames: type, flags, stream and payload of each."""
    found = []
    while data:
        size = int.from_bytes(data[:3])
        found.append((data[3], data[4], int.from_bytes(data[5:9]), data[9 : 9 + size]))
        data = data[9 + size :]
    return found


def refused(stream: int) -> tuple[int, int, int]:
    return (1, 5, stream)


def answer(inside: Inside, *pieces: bytes, ends: bytes = NOT_INSTALLED) -> bytes:
    with connected(inside) as (link, _):
        for piece in pieces:
            link.sendall(piece)
        received = b""
        while not received.endswith(ends):
            more = link.recv(65_536)
            assert more, received
            received += more
        return received


@pytest.fixture
def without_grpcio(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    uninstall_grpcio(inside, monkeypatch)


@pytest.mark.usefixtures("without_grpcio")
@pytest.mark.parametrize("block", [PLAIN, HUFFMAN])
def test_each_call_ends_at_once_with_a_sentence(inside: Inside, block: bytes) -> None:
    first, ack, *calls = frames(
        answer(inside, PREFACE + SETTINGS, headers(1, block), headers(3, INDEXED) + PING, ends=PING_ACK)
    )
    assert (first, ack) == (frames(SETTINGS)[0], frames(SETTINGS_ACK)[0])
    assert [call[:3] for call in calls] == [refused(1), refused(3), (6, 1, 0)]
    for *_, payload in calls[:2]:
        assert payload.startswith(b"\x88")  # 200, without which a client would guess at the reason
        assert b"grpc-status\x0212" in payload
        assert payload.endswith(NOT_INSTALLED)


@pytest.mark.usefixtures("without_grpcio")
def test_the_preface_may_come_in_pieces(inside: Inside) -> None:
    whole = PREFACE + SETTINGS + headers(1, PLAIN)
    assert answer(inside, *(whole[at : at + 5] for at in range(0, len(whole), 5))).endswith(NOT_INSTALLED)


def test_a_request_that_begins_like_the_preface_is_served(inside: Inside) -> None:
    assert answer(inside, b"P", b"OST /version HTTP/1.1\r\nHost: x\r\n\r\n", ends=b"Allowed\n").startswith(
        b"HTTP/1.1 405"
    )


@pytest.mark.usefixtures("without_grpcio")
def test_other_clients_are_told_to_use_http_1_1(inside: Inside) -> None:
    """gRPC answers every call with status 200, which a health check would take for healthy."""
    *_, reset = frames(answer(inside, PREFACE, SETTINGS, headers(1, GET), ends=b"\0\0\0\x0d"))
    assert reset == (3, 0, 1, b"\0\0\0\x0d")


class Transport(asyncio.Transport):
    def __init__(self) -> None:
        self.closed = False

    def write(self, data: Any) -> None: ...

    def close(self) -> None:
        self.closed = True


def test_a_frame_longer_than_allowed_ends_the_connection() -> None:
    """Otherwise the node would keep what arrived until the frame is complete."""
    transport = Transport()
    refusal = _Refusal(transport, asyncio.Protocol(), NOT_INSTALLED)
    refusal.data_received(b"\0\x40\0\1\4\0\0\0\1")
    assert not transport.closed
    refusal = _Refusal(transport, asyncio.Protocol(), NOT_INSTALLED)
    refusal.data_received(b"\0\x40\1\1\4\0\0\0\1")
    assert transport.closed


def connect(inside: Inside) -> grpc.Channel:
    """Open a new connection. By default, gRPC may reuse that of a channel which has just been closed."""
    return grpc.insecure_channel(inside.url.removeprefix("http://"), [("grpc.use_local_subchannel_pool", 1)])


def call[M: Message](inside: Inside, method: str, request: Message, kind: type[M]) -> M:
    with connect(inside) as channel:
        made = channel.unary_unary(method, encode, lambda answer: decode(answer, kind))
        answer: M = made(request, timeout=ANSWER_S)
        return answer


@pytest.mark.slow
def test_grpc_clients_are_served_also_after_the_process_was_killed(inside: Inside) -> None:
    process = inside.server._api.grpc
    for number in range(1, 3):
        call(inside, "/etcdserverpb.KV/Put", PutRequest(key=b"k", value=b"v", prev_kv=True), PutResponse)
        (pair,) = call(inside, "/etcdserverpb.KV/Range", RangeRequest(key=b"k"), RangeResponse).kvs
        assert (pair.value, pair.version) == (b"v", number)
        assert process._process is not None
        inside.see(process._process.kill)
        inside.run(process._process.wait())


def test_a_watch_may_be_idle_and_ends_with_its_client(inside: Inside) -> None:
    with connect(inside) as channel:
        request = encode(WatchRequest(create_request=WatchCreateRequest(key=b"k")))
        answers = channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([request]), timeout=ANSWER_S)
        assert decode(next(answers), WatchResponse).created
        assert inside.watchers() == 1
        connections = open_connections(inside)
        assert any(isinstance(each, grpc_clients.Relay) for each in connections)  # it takes a file, too
        for connection in 2 * connections:
            inside.see(getattr(connection, "close_if_slow", bool))
        call(inside, "/etcdserverpb.KV/Put", PutRequest(key=b"k"), PutResponse)
        assert decode(next(answers), WatchResponse).events
        answers.cancel()
        eventually(lambda: inside.watchers() == 0, what="the end of the watch")


@pytest.mark.parametrize("method", ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"])
def test_malformed_messages_are_refused(inside: Inside, method: str) -> None:
    with connect(inside) as channel:
        answers = channel.stream_stream(method)(iter([b"\x0a\x05cut"]), timeout=ANSWER_S)
        with pytest.raises(grpc.RpcError) as failed:
            next(answers)
    assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert failed.value.details() == "the message is cut off"


def test_aetcd_puts_watches_and_locks(inside: Inside) -> None:
    async def use() -> None:
        async with aetcd.Client("127.0.0.1", urlsplit(inside.url).port) as client:
            watch = await client.watch(b"key")
            lease = await client.lease(60)
            await client.put(b"key", b"value", lease=lease)
            event = await anext(aiter(watch))
            assert (event.kv.key, event.kv.value, event.kv.lease) == (b"key", b"value", lease.id)
            await lease.refresh()
            await lease.revoke()
            assert await client.get(b"key") is None
            async with client.lock(b"door") as lock:
                assert await lock.is_acquired()

    asyncio.run(use())


@pytest.mark.slow
def test_a_deleted_socket_is_made_again(inside: Inside) -> None:
    call(inside, "/etcdserverpb.KV/Range", RangeRequest(key=b"k"), RangeResponse)
    (inside.config.data_dir / grpc_clients.GRPC_SOCKET).unlink()
    call(inside, "/etcdserverpb.KV/Range", RangeRequest(key=b"k"), RangeResponse)


def test_a_process_that_cannot_start_is_named(
    inside: Inside, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(inside.server._api.grpc, "_process", None)
    monkeypatch.setattr(inside.server._api.grpc, "_start_after", 0.0)  # the next test need not wait
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(grpc.RpcError) as failed:
        call(inside, "/etcdserverpb.KV/Range", RangeRequest(key=b"k"), RangeResponse)
    assert failed.value.details() == grpc_clients.NOT_STARTED.decode()
    assert "the gRPC process ended with code 1" in caplog.text


def test_an_error_keeps_its_code_and_text(inside: Inside) -> None:
    with pytest.raises(grpc.RpcError) as failed:
        call(inside, "/etcdserverpb.KV/Put", PutRequest(), PutResponse)
    assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert failed.value.details() == "etcdserver: key is not provided"


def test_only_the_nodes_user_can_open_its_sockets(inside: Inside) -> None:
    call(inside, "/etcdserverpb.KV/Range", RangeRequest(key=b"k"), RangeResponse)
    sockets = list(inside.config.data_dir.glob("*.sock"))
    assert [path.stat().st_mode & 0o077 for path in sockets] == [0, 0]


def test_every_call_of_the_json_api_has_its_grpc_method() -> None:
    known = {f"/{rpc.service}/{rpc.method}" for rpc in RPCS.values()}
    assert set(CALLS) == known
    assert {call.path for call in CALLS.values()} <= set(RPCS)
    for method, call in CALLS.items():
        assert method == f"/{RPCS[call.path].service}/{RPCS[call.path].method}"
