"""Connections between members: framing, introductions, losses."""

import asyncio
import contextlib
import dataclasses
import socket
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from jobguard_store.addresses import Address
from jobguard_store.cluster import transport
from jobguard_store.cluster.messages import (
    CODES,
    Forward,
    ForwardRefused,
    RosterRequest,
    Unwelcome,
    Welcome,
)
from jobguard_store.cluster.transport import Frames, encode_frame, write_frame
from jobguard_store.errors import StartupError
from jobguard_store.machine.commands import Origin, Put, encode
from jobguard_store.raft.configuration import FIRST_LEVEL
from jobguard_store.raft.messages import MESSAGES, Entry, EntryKind
from tests.harness.members import eventually, soon
from tests.harness.ports import free_ports
from tests.store.cluster.endpoints import CLUSTER, Endpoint, append


class Pair:
    """Members 1 and 2, connected to each other."""

    def __init__(self, one: Endpoint, two: Endpoint) -> None:
        self.endpoints = {1: one, 2: two}
        ports = free_ports(2)
        self.where = {1: Address("127.0.0.1", ports[0]), 2: Address("127.0.0.1", ports[1])}

    async def open(self, member: int) -> None:
        endpoint = self.endpoints[member]
        await endpoint.listen(self.where[member])
        other = 3 - member
        endpoint.transport.follow({other: (self.where[other],)})

    async def __aenter__(self) -> Pair:
        await self.open(1)
        await self.open(2)
        return self

    async def __aexit__(self, *_: object) -> None:
        for endpoint in self.endpoints.values():
            endpoint.transport.close()
        await asyncio.sleep(0.01)  # connections say goodbye on the loop


async def test_messages_arrive_whole_in_order_and_typed() -> None:
    one, two = Endpoint(1), Endpoint(2)
    async with Pair(one, two):
        await eventually(lambda: one.reachable and two.reachable)
        sent = [append(2, number, size) for number, size in enumerate((1, 70_000, 3_000_000, 5), start=1)]
        for message in sent:
            assert one.transport.post(message)
        one.transport.flush()
        await eventually(lambda: len(two.messages) == len(sent))
        assert two.messages == sent
        assert type(two.messages[0].entries[0]) is Entry
        assert two.messages[0].entries[0].kind is EntryKind.NORMAL
        refused = ForwardRefused(sender=2, to=1, sequences=(1, 2))
        two.transport.post(refused)
        two.transport.flush()
        await eventually(lambda: one.messages == [refused])


async def test_writing_to_a_closed_connection_raises_a_connection_error() -> None:
    """uvloop raises a RuntimeError, which once ended the leader's process while it sent a snapshot."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.transport.abort()
    with pytest.raises(ConnectionError):
        write_frame(writer, RosterRequest())
    server.close()


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has these socket options")
def test_a_silent_connection_is_probed_by_the_kernel() -> None:
    """When a follower lost power, its leader once waited five minutes for an answer to a snapshot."""
    with socket.socket() as connection:
        transport.close_when_unacknowledged(Mock(get_extra_info=lambda _: connection))
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        silent_s = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        assert silent_s * 1000 == connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)


async def test_frames_after_a_close_are_ignored() -> None:
    heard: list[Any] = []

    class Once(Frames):
        def message_received(self, message: Any) -> None:
            heard.append(message)
            self.close()

    loop = asyncio.get_running_loop()
    server = await loop.create_server(Once, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(encode_frame(RosterRequest()) * 3)
    with contextlib.suppress(ConnectionError):
        await soon(reader.read())
    writer.close()
    server.close()

    assert heard == [RosterRequest()]


def test_a_stream_may_be_cut_anywhere() -> None:
    class Collector(Frames):
        def __init__(self) -> None:
            super().__init__()
            self.messages: list[Any] = []

        def message_received(self, message: Any) -> None:
            self.messages.append(message)

    sent = [append(2, 1, 300), ForwardRefused(sender=2, to=1, sequences=()), append(2, 2, 0)]
    stream = b"".join(encode_frame(message) for message in sent)
    for size in (1, 2, 3, 5, 7, 100, len(stream) - 1, len(stream)):
        frames = Collector()
        for start in range(0, len(stream), size):
            frames.data_received(stream[start : start + size])
        assert frames.messages == sent, f"in chunks of {size}"


def test_type_codes_never_change() -> None:
    assert [CODES[code] for code in range(len(MESSAGES))] == list(MESSAGES)
    assert {code: cls.__name__ for code, cls in CODES.items() if code >= 64} == {
        64: "Forward",
        65: "ForwardRefused",
        66: "Ask",
        67: "AskReply",
        68: "Reconfigure",
        69: "Reconfigured",
        128: "Hello",
        129: "Welcome",
        130: "Unwelcome",
        131: "SnapshotHello",
        132: "SnapshotPart",
        133: "SnapshotEnd",
        134: "SnapshotTaken",
        135: "RosterRequest",
        136: "Roster",
    }


async def test_a_message_that_cannot_be_sent_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = Endpoint(1), Endpoint(2)
    pair = Pair(one, two)
    await pair.open(1)
    assert not one.transport.post(append(2, 1)), "nobody is there"
    assert not one.transport.reaches(2)
    await pair.open(2)
    await eventually(lambda: one.reachable)
    monkeypatch.setattr(transport, "QUEUED_BYTES_MAX", 10_000)
    posted = [one.transport.post(append(2, number, 1000)) for number in range(1, 21)]
    assert posted[0]
    assert not posted[-1], "a queue has an end"
    one.transport.flush()
    await eventually(lambda: len(two.messages) == sum(posted))
    await pair.__aexit__()


async def test_a_closed_connection_is_reported_and_opened_again() -> None:
    one, two = Endpoint(1), Endpoint(2)
    async with Pair(one, two) as pair:
        await eventually(lambda: one.reachable and two.reachable)
        two.transport.close()
        await eventually(lambda: 2 in one.lost)
        pair.endpoints[2] = again = Endpoint(2)
        await pair.open(2)
        await eventually(lambda: len(one.reachable) == 2 and again.reachable)
        one.transport.post(append(2, 1))
        one.transport.flush()
        await eventually(lambda: again.messages)


@pytest.mark.parametrize("old", ["closes", "hangs"])
async def test_a_member_that_moves_keeps_its_old_connection_until_it_answers_at_the_new_address(
    old: str,
) -> None:
    """Operators run `member update` before the move. Followers once left a healthy leader, and deposed it.

    At the old address a process may hang that never closes its connections.
    """
    one, two, moved = Endpoint(1), Endpoint(2), Endpoint(2)
    async with Pair(one, two) as pair:
        await eventually(lambda: one.reachable and two.reachable)
        (port,) = free_ports(1)
        new = Address("127.0.0.1", port)
        one.transport.follow({2: (new,)})
        assert one.transport.post(append(2, 1))
        one.transport.flush()
        await eventually(lambda: two.messages)
        assert not two.lost
        assert one.transport.addresses(2) == (pair.where[2],)

        if old == "closes":
            for connection in tuple(two.transport.accepted):
                connection.close()
            await eventually(lambda: one.lost)
        try:
            await moved.listen(new)
            moved.transport.follow({1: (pair.where[1],)})
            await eventually(lambda: len(one.reachable) == 2)
            assert one.transport.post(append(2, 1))
            one.transport.flush()
            await eventually(lambda: moved.messages)
            assert len(two.messages) == 1
            assert one.transport.addresses(2) == (new,)
        finally:
            moved.transport.close()


@pytest.mark.covers("R16")
@pytest.mark.parametrize(
    ("two", "reason"),
    [
        (lambda: Endpoint(2, cluster=CLUSTER + 1), "the sender is of cluster 63, the receiver of 64"),
        (lambda: Endpoint(7), "the connection is for member 2, but this is 7"),
    ],
)
async def test_a_peer_of_another_cluster_is_rejected_and_both_sides_log_why(
    two: Any, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    one = Endpoint(1)
    async with Pair(one, two()):
        await eventually(lambda: sum(reason in message for message in caplog.messages) >= 2)
        assert not one.reachable
        assert not one.transport.post(append(2, 1))


async def test_an_unknown_peer_is_connected_to_for_as_long_as_it_is_there() -> None:
    ports = free_ports(2)
    where = {number: Address("127.0.0.1", port) for number, port in zip((1, 5), ports, strict=True)}
    one, newcomer = Endpoint(1), Endpoint(5, peer_urls=(f"http://127.0.0.1:{ports[1]}",))
    for number, endpoint in ((1, one), (5, newcomer)):
        await endpoint.listen(where[number])
    newcomer.transport.follow({1: (where[1],)})
    await eventually(lambda: one.transport.reaches(5))
    assert one.transport.post(dataclasses.replace(append(5, 1), sender=1))
    one.transport.flush()
    await eventually(lambda: newcomer.messages)
    newcomer.transport.close()
    await eventually(lambda: one.lost)
    assert not one.transport.reaches(5)
    one.transport.close()
    await asyncio.sleep(0.01)


async def test_a_peer_without_a_valid_url_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    one, stranger = Endpoint(1), Endpoint(5)
    ports = free_ports(1)
    await one.listen(Address("127.0.0.1", ports[0]))
    stranger.transport.follow({1: (Address("127.0.0.1", ports[0]),)})
    await eventually(lambda: any("a peer has to send a valid URL" in text for text in caplog.messages))
    one.transport.close()
    stranger.transport.close()
    await asyncio.sleep(0.01)


async def test_a_final_rejection_is_reported() -> None:
    one, two = Endpoint(1), Endpoint(2, refusal=Unwelcome(reason="your data is gone", fatal=True))
    async with Pair(one, two):
        await eventually(lambda: one.expelled)
        assert one.expelled[0] == "your data is gone"


async def test_a_build_that_is_too_old_stops_but_is_not_expelled() -> None:
    one, two = Endpoint(1), Endpoint(2, refusal=Unwelcome(reason="too old", too_old=True))
    async with Pair(one, two):
        await eventually(lambda: one.failed)
        assert isinstance(one.failed[0], StartupError)
        assert str(one.failed[0]) == "too old"
        assert one.expelled == []


async def test_a_peers_level_is_known_only_while_it_is_connected() -> None:
    """Older builds do not report a level, and can read the first."""
    one, two = Endpoint(1, reads=3), Endpoint(2)
    async with Pair(one, two) as pair:
        await eventually(lambda: one.reachable and two.reachable)
        assert (one.transport.reported_level(2), two.transport.reported_level(1)) == (FIRST_LEVEL, 3)
        assert one.transport.reported_level(5) is None
        two.transport.close()
        await eventually(lambda: one.transport.reported_level(2) is None)
        pair.endpoints[2] = Endpoint(2, reads=4)
        await pair.open(2)
        await eventually(lambda: one.transport.reported_level(2) == 4)


async def test_nothing_is_sent_to_a_peer_that_cannot_read_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, two = Endpoint(1, level=2), Endpoint(2)
    async with Pair(one, two):
        await eventually(lambda: two.reachable)
        sentence = (
            "no connection to member 2: it reads log commands up to level 1, but the cluster uses level 2"
        )
        await eventually(lambda: sentence in caplog.text)
        assert not one.reachable
        assert not one.transport.post(append(2, 1))


@pytest.mark.slow
async def test_garbage_only_closes_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    one, two = Endpoint(1), Endpoint(2)
    async with Pair(one, two) as pair:
        await eventually(lambda: one.reachable)
        hello = replace(two.transport.hello, to=1)
        for nonsense in (
            b"GET / HTTP/1.1\r\nHost: h\r\n\r\n",
            b"\0\0\0\1\xee",
            encode_frame(ForwardRefused(sender=2, to=1, sequences=())),
            encode_frame(hello) + encode_frame(ForwardRefused(sender=3, to=1, sequences=())),
            encode_frame(hello) + b"\0\0\0\2\x40\xff",
            encode_frame(hello) + encode_frame(hello),
            encode_frame(hello) + encode_frame(Welcome(sender=2)),
            (transport.INTRODUCTION_BYTES_MAX + 1).to_bytes(4, "big") + b"\x80",
        ):
            reader, writer = await asyncio.open_connection(pair.where[1].host, pair.where[1].port)
            writer.write(nonsense)
            await asyncio.wait_for(reader.read(), 5)
            writer.close()
        assert one.messages == []
        assert len([text for text in caplog.messages if "closing a peer connection" in text]) == 8


@pytest.mark.covers("R24")
async def test_an_unexpected_error_in_a_connection_is_reported() -> None:
    one, two = Endpoint(1), Endpoint(2)

    def broken(_: int) -> None:
        raise ZeroDivisionError

    one.transport.on_reachable = broken
    async with Pair(one, two):
        await eventually(lambda: [type(error) for error in one.failed] == [ZeroDivisionError])


async def test_a_taken_port_is_one_sentence() -> None:
    one, two = Endpoint(1), Endpoint(2)
    (port,) = free_ports(1)
    await one.listen(Address("127.0.0.1", port))
    with pytest.raises(StartupError, match=f"--listen-peer-urls 127.0.0.1:{port}: .*in use: stop"):
        await two.listen(Address("127.0.0.1", port))
    one.transport.close()


def test_a_forward_survives_its_encoding() -> None:
    command = encode(Origin(1, 1, 1), Put(b"k"))
    forward = Forward(sender=1, to=2, term=7, sequences=(1,), commands=(command,))
    frame = encode_frame(forward)
    assert transport.decode_frame(frame[4], memoryview(frame)[5:]) == forward
