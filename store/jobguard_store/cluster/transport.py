"""Send messages to the other members, and receive theirs.

Messages may be lost, but never reordered or altered. Nothing is sent twice, and posting a message never
blocks: if a peer's queue is full, the message is dropped.

Each member connects to every peer, and sends only on the connections that it opened itself. It receives on
the connections that it accepted. So there is one connection in each direction, and a restarted peer's new
connection simply replaces its old one.

A frame is a 4-byte length (of what follows), a 1-byte type code, and the message as a MessagePack map.
"""

import asyncio
import dataclasses
import logging
import socket
import ssl
import struct
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, cast

import msgspec

from jobguard.etcd.tls import explained
from jobguard_store.addresses import Address, cannot_listen, check_url
from jobguard_store.addresses import address as address_of
from jobguard_store.cluster.malformed_messages import flaw
from jobguard_store.cluster.messages import (
    CODES,
    Hello,
    PeerMessage,
    Roster,
    RosterRequest,
    SnapshotHello,
    Unwelcome,
    Welcome,
)
from jobguard_store.counters import Traffic
from jobguard_store.errors import StartupError
from jobguard_store.raft.configuration import FIRST_LEVEL
from jobguard_store.tls import PeerTls, TlsListener, bound

log = logging.getLogger("jobguard_store.transport")

FRAME = struct.Struct(">IB")
LENGTH = struct.Struct(">I")
FRAME_BYTES_MAX = 64 << 20
# This limit holds until a peer has introduced itself. It fits a Hello, but cannot fill our memory.
INTRODUCTION_BYTES_MAX = 64 << 10
# This limits the queue for a peer that does not read. Raft has far fewer bytes in flight.
QUEUED_BYTES_MAX = 32 << 20
HANDSHAKE_S = 5.0
BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0
# After a pulled cable the kernel retries for a quarter of an hour. We connect again after data has been
# unacknowledged for five seconds.
UNACKNOWLEDGED_MS_MAX = 5000
# A connection that only waits for an answer has no unacknowledged data, so the kernel probes it after that
# time.
KEEPALIVE_S = (("TCP_KEEPIDLE", UNACKNOWLEDGED_MS_MAX // 1000), ("TCP_KEEPINTVL", 1))

# This refusal is never logged, because it is normal for peers to start and stop.
UNREACHABLE = Unwelcome(reason="it is not reachable")


def _tls_failure(error: ssl.SSLError) -> Unwelcome:
    return Unwelcome(reason=explained(error, trust="--peer-trusted-ca-file"))


_codes = {cls: code for code, cls in CODES.items()}
_decoders: dict[int, msgspec.msgpack.Decoder[Any]] = {
    code: msgspec.msgpack.Decoder(cls) for code, cls in CODES.items()
}
_encoder = msgspec.msgpack.Encoder()


class BadFrame(Exception):
    """A peer sent bytes that are not a valid message, so its connection is closed."""


class Frames(asyncio.Protocol):
    """Splits the bytes that arrive on a connection into messages, and passes each to `message_received`."""

    def __init__(self) -> None:
        self.stream: asyncio.Transport | None = None
        self.frame_bytes_max = INTRODUCTION_BYTES_MAX
        # Once the peer is known, its own counts replace these.
        self.traffic = Traffic()
        self._chunks: list[bytes] = []
        # The incomplete frame needs at least so many more bytes.
        self._missing = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast(asyncio.Transport, transport)
        close_when_unacknowledged(self.stream)

    def data_received(self, data: bytes) -> None:
        self.traffic.received += len(data)
        if self._chunks:
            self._chunks.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self._chunks)
        try:
            rest = self._cut(data)
        except BadFrame as bad:
            log.warning("closing a peer connection that sent %s", bad)
            self.close()
            return
        self._chunks = [rest] if rest else []

    def _cut(self, data: bytes) -> bytes:
        """Pass each whole message in `data` to `message_received`, and return the rest of `data`."""
        view = memoryview(data)
        start = 0
        end = len(data)
        while end - start >= FRAME.size:
            length, code = FRAME.unpack_from(view, start)
            if not 1 <= length <= self.frame_bytes_max:
                raise BadFrame(f"a frame of {length} bytes")
            stop = start + LENGTH.size + length
            if stop > end:
                self._missing = stop - end
                # This copy is rare, because received data usually ends with a whole frame.
                return data[start:]
            self.message_received(decode_frame(code, view[start + FRAME.size : stop]))
            if self.stream is not None and self.stream.is_closing():
                return b""
            start = stop
        self._missing = 1
        return data[start:]

    def message_received(self, message: Any) -> None:
        raise NotImplementedError

    def close(self) -> None:
        if self.stream is not None:
            self.stream.close()


def encode_frame(message: object) -> bytes:
    body = _encoder.encode(message)
    return FRAME.pack(len(body) + 1, _codes[type(message)]) + body


def write_frame(stream: asyncio.WriteTransport | asyncio.StreamWriter, message: object) -> None:
    # Writing to a closing stream would make uvloop raise a RuntimeError.
    if stream.is_closing():
        raise ConnectionResetError("the peer closed the connection")
    stream.write(encode_frame(message))


def decode_frame(code: int, body: memoryview) -> Any:
    decoder = _decoders.get(code)
    if decoder is None:
        raise BadFrame(f"a message of unknown type {code}")
    name = CODES[code].__name__
    try:
        message = decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(f"a malformed {name}: {error}") from None
    if (problem := flaw(message)) is not None:
        raise BadFrame(f"a {name} with {problem}")
    return message


async def read_frame(reader: asyncio.StreamReader) -> Any:
    """Read the next message. Raises BadFrame, or IncompleteReadError at the stream's end."""
    length, code = FRAME.unpack(await reader.readexactly(FRAME.size))
    if not 1 <= length <= FRAME_BYTES_MAX:
        raise BadFrame(f"a frame of {length} bytes")
    return decode_frame(code, memoryview(await reader.readexactly(length - 1)))


def close_when_unacknowledged(stream: asyncio.BaseTransport) -> None:
    sock = stream.get_extra_info("socket")
    if sock is None:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MS_MAX), *KEEPALIVE_S):
        if (option := getattr(socket, name, None)) is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


class Inbound(Frames):
    """A connection that a peer opened. The peer introduces itself, and then sends messages or a snapshot."""

    def __init__(self, transport: Transport) -> None:
        super().__init__()
        self.transport = transport
        self.peer: int | None = None
        self._introduction: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.transport.accepted.add(self)
        assert self.stream is not None
        if objection := self.transport.tls.objection(self.stream):
            log.warning("refused a peer at %s: %s", _remote(self.stream), objection)
            self.stream.abort()
            return
        asyncio.get_running_loop().call_later(HANDSHAKE_S, self._close_if_not_introduced)

    def _close_if_not_introduced(self) -> None:
        if self.peer is None:
            self.close()

    def message_received(self, message: Any) -> None:
        if self.peer is not None:
            if not isinstance(message, PeerMessage):
                raise BadFrame("a second introduction")
            if message.sender != self.peer:
                raise BadFrame(f"a message in the name of another member than {self.peer:x}")
            self.transport.on_message(message)
            return
        if isinstance(message, RosterRequest) and self._introduction is None:
            self.transport.on_founder(message.founder)
            self._answer_and_close(self.transport.roster())
            return
        if not isinstance(message, Hello | SnapshotHello) or self._introduction is not None:
            raise BadFrame("no introduction")
        work = self._introduce(message) if isinstance(message, Hello) else self._receive_snapshot(message)
        self._introduction = asyncio.get_running_loop().create_task(work)
        self._introduction.add_done_callback(self.transport.task_ended)

    async def _introduce(self, hello: Hello) -> None:
        assert self.stream is not None
        if await self._is_welcome(hello):
            self.peer = hello.sender
            self.frame_bytes_max = FRAME_BYTES_MAX
            self.traffic = self.transport.traffic[self.peer]
            self.transport.introduced(self, hello)
            write_frame(self.stream, self.transport.welcome)

    async def _is_welcome(self, hello: Hello) -> bool:
        refusal = await self.transport.refusal(hello)
        assert self.stream is not None
        if self.stream.is_closing():
            return False
        if refusal is not None:
            log.warning("refused the peer %r at %s: %s", hello.name, _remote(self.stream), refusal.reason)
            self._answer_and_close(refusal)
        return refusal is None

    def _answer_and_close(self, message: object) -> None:
        if self.stream is not None and not self.stream.is_closing():
            write_frame(self.stream, message)
            self.stream.close()

    async def _receive_snapshot(self, message: SnapshotHello) -> None:
        assert self.stream is not None
        if await self._is_welcome(message.hello):
            self.peer = message.hello.sender
            # A stream is read only as fast as the snapshot can be stored. No bytes are lost when it takes
            # over, because the sender waits for our Welcome before it sends more.
            reader = asyncio.StreamReader()
            protocol = asyncio.StreamReaderProtocol(reader)
            self.stream.set_protocol(protocol)
            protocol.connection_made(self.stream)
            loop = asyncio.get_running_loop()
            try:
                writer = asyncio.StreamWriter(self.stream, protocol, reader, loop)
                await self.transport.on_snapshot(message, reader, writer)
            finally:
                self.transport.accepted.discard(self)
                self.stream.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._introduction is not None:
            self._introduction.cancel()
        self.transport.inbound_lost(self)


class Outbound(Frames):
    """A connection that this node opened. It may be used once the peer has answered with a Welcome."""

    def __init__(self, hello: Hello) -> None:
        super().__init__()
        self._hello = hello
        self.welcomed: asyncio.Future[Welcome | Unwelcome] = asyncio.get_running_loop().create_future()
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.stream is not None
        self.stream.write(encode_frame(self._hello))

    def message_received(self, message: Any) -> None:
        if self.welcomed.done() or not isinstance(message, Welcome | Unwelcome):
            raise BadFrame("something other than a welcome")
        self.welcomed.set_result(message)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.lost.done():
            self.lost.set_result(None)
        if not self.welcomed.done():
            # In TLS 1.3 the peer rejects our certificate only after the handshake has succeeded on our side.
            self.welcomed.set_result(_tls_failure(exc) if isinstance(exc, ssl.SSLError) else UNREACHABLE)


class Peer:
    """Sends messages to one peer, and reconnects forever. Without a connection, messages are dropped."""

    def __init__(self, transport: Transport, member_id: int, addresses: tuple[Address, ...]) -> None:
        self.id = member_id
        self._transport = transport
        self.addresses = addresses
        self._hello = dataclasses.replace(transport.hello, to=member_id)
        self._stream: asyncio.Transport | None = None
        self._posted: list[bytes] = []
        self._posted_bytes = 0
        self._traffic = transport.traffic[member_id]
        self._reported_level = FIRST_LEVEL
        self._last_reason = ""
        self._task = asyncio.get_running_loop().create_task(self._dial_forever())
        self._task.add_done_callback(transport.task_ended)

    @property
    def welcomed(self) -> bool:
        return self._stream is not None and not self._stream.is_closing()

    @property
    def reported_level(self) -> int | None:
        return self._reported_level if self.welcomed else None

    def post(self, message: PeerMessage) -> bool:
        """Queue a message for the next flush. Returns False if it was dropped, and so certainly not sent."""
        if self._stream is None or self._stream.is_closing():
            return False
        frame = encode_frame(message)
        if self._stream.get_write_buffer_size() + self._posted_bytes + len(frame) > QUEUED_BYTES_MAX:
            return False
        self._posted.append(frame)
        self._posted_bytes += len(frame)
        return True

    def flush(self) -> None:
        if self._posted:
            if self._stream is not None and not self._stream.is_closing():
                self._stream.write(b"".join(self._posted))
                self._traffic.sent += self._posted_bytes
            self._posted = []
            self._posted_bytes = 0

    def close(self) -> None:
        self._task.cancel()
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def _dial_forever(self) -> None:
        backoff = BACKOFF_S_MIN
        while True:
            for address in self.addresses:
                if await self._dial(address):
                    backoff = BACKOFF_S_MIN
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, BACKOFF_S_MAX)

    async def _dial(self, address: Address) -> bool:
        """Connect to the peer, and wait until the connection ends. Return False if it was never accepted."""
        connection = Outbound(self._hello)
        try:
            welcome = await self._introduce_ourselves(connection, address)
            if not isinstance(welcome, Welcome):
                self._refused(welcome)
                return False
            if welcome.level < (level := self._transport.required_level()):
                self._log(
                    f"it reads log commands up to level {welcome.level}, but the cluster uses level {level}: "
                    "start it with a newer jobguard"
                )
                return False
            self._stream = connection.stream
            self._reported_level = welcome.level
            self._last_reason = ""
            self._transport.outbound_welcomed(self)
            await connection.lost
        finally:
            # The connection is also open if the peer's kernel accepted it, but its process never answered.
            connection.close()
        self._stream = None
        self._transport.outbound_lost(self)
        return True

    async def _introduce_ourselves(self, connection: Outbound, address: Address) -> Welcome | Unwelcome:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await loop.create_connection(
                    lambda: connection,
                    address.host,
                    address.port,
                    ssl=self._transport.tls.context(tls=address.tls),
                )
                return await connection.welcomed
        except ssl.SSLError as error:
            return _tls_failure(error)
        except OSError, TimeoutError, ValueError, TypeError:
            # An impossible host name raises ValueError or TypeError.
            return UNREACHABLE

    def _refused(self, refusal: Unwelcome) -> None:
        if refusal is UNREACHABLE:
            return
        self._log(refusal.reason)
        if refusal.fatal:
            self._transport.on_expelled(refusal.reason)
        elif refusal.too_old:
            self._transport.on_failed(StartupError(refusal.reason))

    def _log(self, reason: str) -> None:
        # Without this check, the same line would be logged each second.
        if reason != self._last_reason:
            self._last_reason = reason
            log.warning("no connection to member %x: %s", self.id, reason)


class Transport:
    """This node's connections to its peers, including new members that its log does not name yet.

    `required_level` returns the level of log commands that a peer must be able to read. `on_founder` gets the
    `founder` of each RosterRequest.
    """

    def __init__(
        self,
        hello: Hello,
        tls: PeerTls,
        *,
        on_lost: Callable[[int], None],
        on_reachable: Callable[[int], None],
        on_expelled: Callable[[str], None],
        on_failed: Callable[[BaseException], None],
        required_level: Callable[[], int],
        on_founder: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.hello = hello
        self.welcome = Welcome(sender=hello.sender, level=hello.level)
        self.tls = tls
        self.on_lost = on_lost
        self.on_reachable = on_reachable
        self.on_expelled = on_expelled
        self.on_failed = on_failed
        self.required_level = required_level
        self.on_founder = on_founder
        self._has_cluster = asyncio.Event()
        if hello.cluster_id:
            self._has_cluster.set()
        self._members: Mapping[int, tuple[Address, ...]] = {}
        self._peers: dict[int, Peer] = {}
        # While a member changes its address, this has the connection to the new address.
        self._moving: dict[int, Peer] = {}
        self._inbound: dict[int, Inbound] = {}
        self.accepted: set[Inbound] = set()
        self._servers: list[asyncio.Server | TlsListener] = []
        self.traffic: defaultdict[int, Traffic] = defaultdict(Traffic)

    async def listen(
        self,
        addresses: Iterable[Address],
        *,
        on_message: Callable[[Any], None],
        on_hello: Callable[[Hello], Awaitable[Unwelcome | None]],
        on_snapshot: Callable[[SnapshotHello, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
        roster: Callable[[], Roster],
    ) -> None:
        """Accept connections from peers. `on_hello` returns why a peer must not connect, or None."""
        self.on_message = on_message
        self._on_hello = on_hello
        self.on_snapshot = on_snapshot
        self.roster = roster
        loop = asyncio.get_running_loop()
        for address in addresses:
            try:
                server = (
                    TlsListener(bound(address.host, address.port), self.tls.serving, lambda: Inbound(self))
                    if address.tls
                    else await loop.create_server(lambda: Inbound(self), address.host, address.port)
                )
            except OSError as error:
                where = f"{address.host}:{address.port}"
                raise cannot_listen("--listen-peer-urls", where, error) from None
            self._servers.append(server)

    def founded(self, cluster_id: int) -> None:
        """Let peers of this cluster connect, after the founders have agreed on its id."""
        self.hello = dataclasses.replace(self.hello, cluster_id=cluster_id)
        self._has_cluster.set()

    def follow(self, members: Mapping[int, tuple[Address, ...]]) -> None:
        """Connect to `members`, and disconnect from other peers, unless they have connected to this node."""
        self._members = members
        for member, addresses in members.items():
            self._dial(member, addresses)
        # Peers that have connected to this node may be new members that are not in its log yet.
        for member in self._peers.keys() - members.keys() - self._inbound.keys():
            self._hang_up(member)

    def _dial(self, member: int, addresses: tuple[Address, ...]) -> None:
        peer = self._peers.get(member)
        latest = self._moving.get(member, peer)
        if latest is not None and latest.addresses == addresses:
            return
        if peer is None or not peer.welcomed:
            self._hang_up(member)
            self._peers[member] = Peer(self, member, addresses)
            return
        if latest is not peer:
            self._moving.pop(member).close()
        # The connection to the old addresses stays until the member answers at the new ones. The member may
        # not have moved yet, and may be the leader.
        if peer.addresses != addresses:
            self._moving[member] = Peer(self, member, addresses)

    def _hang_up(self, member: int) -> None:
        for peers in (self._peers, self._moving):
            if peer := peers.pop(member, None):
                peer.close()

    def outbound_welcomed(self, peer: Peer) -> None:
        if self._moving.get(peer.id) is peer:
            self._has_moved(peer.id)
        self.on_reachable(peer.id)

    def outbound_lost(self, peer: Peer) -> None:
        if peer.id in self._moving:
            self._has_moved(peer.id)
        self.on_lost(peer.id)

    def _has_moved(self, member: int) -> None:
        # A process that hangs at the old address would never close this connection.
        self._peers[member].close()
        self._peers[member] = self._moving.pop(member)

    def close_inbound(self, member: int) -> None:
        if member in self._inbound:
            self._inbound[member].close()

    def addresses(self, member: int) -> tuple[Address, ...]:
        peer = self._peers.get(member)
        return peer.addresses if peer is not None else ()

    def addresses_of_sender(self, hello: Hello) -> tuple[Address, ...]:
        """Return where the member that sent `hello` belongs. Its own word counts only if our log lacks it."""
        if hello.sender in self._members:
            return self._members[hello.sender]
        return tuple(map(address_of, hello.peer_urls))

    def post(self, message: PeerMessage) -> bool:
        peer = self._peers.get(message.to)
        return peer is not None and peer.post(message)

    def reported_level(self, member: int) -> int | None:
        """Return the highest level of log commands that a peer can read. None if it is not connected."""
        peer = self._peers.get(member)
        return peer.reported_level if peer is not None else None

    def reaches(self, member: int) -> bool:
        peer = self._peers.get(member)
        return peer is not None and peer.welcomed

    def flush(self) -> None:
        for peer in self._peers.values():
            peer.flush()

    def task_ended(self, task: asyncio.Task[None]) -> None:
        # If the node continued, it might never reach the peer of that connection again.
        if not task.cancelled() and (error := task.exception()) is not None:
            self.on_failed(error)

    async def refusal(self, hello: Hello) -> Unwelcome | None:
        # A founder may learn the cluster's id a moment after its peers.
        await self._has_cluster.wait()
        ours = self.hello
        if hello.cluster_id != ours.cluster_id:
            return Unwelcome(
                reason=f"the sender is of cluster {hello.cluster_id:x}, the receiver of {ours.cluster_id:x}"
            )
        if hello.to != ours.sender:
            return Unwelcome(reason=f"the connection is for member {hello.to:x}, but this is {ours.sender:x}")
        if hello.sender not in self._members:
            try:
                for url in hello.peer_urls or ("",):
                    check_url("its peer URL", url)
            except StartupError as error:
                return Unwelcome(reason=f"a peer has to send a valid URL: {error}")
        return await self._on_hello(hello)

    def introduced(self, connection: Inbound, hello: Hello) -> None:
        peer = hello.sender
        if peer not in self._members:
            self._dial(peer, self.addresses_of_sender(hello))
        older = self._inbound.get(peer)
        self._inbound[peer] = connection
        if older is not None:
            older.close()

    def inbound_lost(self, connection: Inbound) -> None:
        self.accepted.discard(connection)
        peer = connection.peer
        if peer is not None and self._inbound.get(peer) is connection:
            del self._inbound[peer]
            if peer not in self._members:
                self._hang_up(peer)
            self.on_lost(peer)

    def close(self) -> None:
        for server in self._servers:
            server.close()
        for peer in (*self._peers.values(), *self._moving.values()):
            peer.close()
        # Forget the connections first, so that closing them is not reported as the loss of peers.
        self._inbound.clear()
        for connection in tuple(self.accepted):
            connection.close()


def _remote(stream: asyncio.Transport) -> str:
    name = stream.get_extra_info("peername")
    return f"{name[0]}:{name[1]}" if name else "an unknown address"
