"""Hand gRPC clients over to a process of their own, which translates their calls for the JSON API.

 client ── HTTP/2 ──▶ node ── the same bytes ──▶ gRPC process ── JSON ──▶ node

The process is started for the first gRPC client, and again after it has ended. So a node without such clients
spends nothing on them, and its heartbeats never wait for their messages. Both connections to the process are
Unix sockets in the data directory, which only the node's user can open.
"""

import asyncio
import logging
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

log = logging.getLogger("jobguard_store.api")

# A client that speaks HTTP/2 sends these bytes first.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

NOT_INSTALLED = b"this node of the store cannot speak gRPC: install jobguard's extra [grpc] in its venv"
NOT_STARTED = b"this node of the store cannot start its gRPC process: see its log"

# The gRPC process listens on the first socket, and the node on the second.
GRPC_SOCKET = "grpc.sock"
API_SOCKET = "api.sock"
# A start usually takes half a second, but much longer on a busy host.
START_S = 30.0
START_AGAIN_S = 5.0
STOP_S = 2.0
SOCKET_PATH_BYTES_MAX = 100


class Relay(asyncio.Protocol):
    """Passes what arrives at its own transport to another one, and reads no faster than that one writes."""

    def __init__(self, lost: Callable[[Exception | None], None], received: bytes = b"") -> None:
        self._lost = lost
        # These bytes arrived before the other transport was known.
        self.received = received
        self._other: asyncio.Transport | None = None

    def pass_on_to(self, other: asyncio.Transport) -> None:
        self._other = other
        other.write(self.received)
        self.received = b""

    def data_received(self, data: bytes) -> None:
        if self._other is None:
            self.received += data
        elif not self._other.is_closing():
            self._other.write(data)

    def pause_writing(self) -> None:
        if self._other is not None:
            self._other.pause_reading()

    def resume_writing(self) -> None:
        if self._other is not None:
            self._other.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._other is not None:
            self._other.close()
        self._lost(exc)

    def shutdown(self) -> None:
        """Do nothing. Uvicorn calls this when it stops, and this connection ends with the client's."""


class GrpcProcess:
    """The process that speaks gRPC, and the connections to it."""

    def __init__(self, folder: Path) -> None:
        # Makes the protocol for a connection to the JSON API. The server sets it before it listens.
        self.serve_api: Callable[[], asyncio.Protocol] | None = None
        self._folder = folder
        self._starting = asyncio.Lock()
        self._start_after = 0.0
        self._process: asyncio.subprocess.Process | None = None
        self._api: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def take(
        self, client: asyncio.Transport, replaced: asyncio.Protocol, received: bytes, connections: set[Any]
    ) -> None:
        """Take over a client's connection, whose first bytes are `received`.

        `replaced` is notified when the connection ends. The connection to the process takes an open file,
        too, so it is added to the node's `connections`.
        """
        if self._process is None and find_spec("grpc") is None:
            _refuse(client, replaced, received, NOT_INSTALLED)
            return
        from_client = Relay(replaced.connection_lost, received)
        from_process = Relay(lambda _: connections.discard(from_process))
        connections.add(from_process)
        client.set_protocol(from_client)
        client.pause_reading()

        async def join() -> None:
            try:
                process = await self._connect(from_process)
            except OSError as error:
                log.warning("cannot serve a gRPC client: %s", error)
                connections.discard(from_process)
                if not client.is_closing():
                    _refuse(client, replaced, from_client.received, NOT_STARTED)
            else:
                if client.is_closing():
                    process.abort()
                    return
                from_client.pass_on_to(process)
                from_process.pass_on_to(client)
            client.resume_reading()

        task = asyncio.create_task(join())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, protocol: Relay) -> asyncio.Transport:
        """Connect to the process, and start it if it does not run. Raises OSError."""
        async with self._starting:
            if self._process is None or self._process.returncode is not None:
                await self._start()
            try:
                return await self._open(protocol)
            except ConnectionRefusedError, FileNotFoundError:
                # The process is ending, or its socket was deleted.
                await self._start()
                return await self._open(protocol)

    async def _open(self, protocol: Relay) -> asyncio.Transport:
        with _short_path(self._folder, GRPC_SOCKET) as path:
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_unix_connection(lambda: protocol, path)
        return transport

    async def _start(self) -> None:
        """Start the process, or start it again. Raises OSError, for a while also after an earlier failure."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._start_after:
            raise OSError("the gRPC process has just failed to start")
        self._start_after = loop.time() + START_AGAIN_S
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
        if self._api is None:
            assert self.serve_api is not None
            listener = _listener(self._folder, API_SOCKET)
            self._api = await loop.create_unix_server(self.serve_api, sock=listener)
        command = ("-P", "-m", "jobguard_store.grpc", str(self._folder), GRPC_SOCKET, API_SOCKET)
        # The pipes say when the process is ready, and notify it when this one ends.
        self._process = process = await asyncio.create_subprocess_exec(
            sys.executable, *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(START_S):
                ready = await process.stdout.readline()
        except TimeoutError:
            process.kill()
            raise OSError(f"the gRPC process did not start within {START_S:.0f} s") from None
        if not ready:
            raise OSError(f"the gRPC process ended with code {await process.wait()}")
        self._start_after = 0.0

    async def stop(self) -> None:
        """End the process and its connections."""
        for task in self._tasks:
            task.cancel()
        if self._api is not None:
            self._api.close()
        if self._process is not None and self._process.returncode is None:
            assert self._process.stdin is not None
            self._process.stdin.close()
            try:
                async with asyncio.timeout(STOP_S):
                    await self._process.wait()
            except TimeoutError:
                self._process.kill()
                await self._process.wait()
        for name in (GRPC_SOCKET, API_SOCKET):
            (self._folder / name).unlink(missing_ok=True)


def _listener(folder: Path, name: str) -> socket.socket:
    """Bind a Unix socket that only this user can open. Raises OSError."""
    # A node that was killed leaves its socket behind.
    (folder / name).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    try:
        with _short_path(folder, name) as path:
            listener.bind(path)
        # Restrict the socket before it listens.
        (folder / name).chmod(0o600)
    except OSError:
        listener.close()
        raise
    return listener


@contextmanager
def _short_path(folder: Path, name: str) -> Iterator[str]:
    """Yield a path to a socket that is short enough for the kernel, even if the folder's path is long."""
    path = str(folder / name)
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield path
        return
    opened = os.open(folder, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{opened}/{name}"
    finally:
        os.close(opened)


# --- without the process ------------------------------------------------------------------------------------
# Some gRPC clients, such as `etcdctl watch`, wait forever if they get no answer in HTTP/2. So each of their
# calls ends with the status UNIMPLEMENTED and a sentence that says why. Other HTTP/2 clients are asked to use
# HTTP/1.1, which curl then does.

# A frame of HTTP/2 (RFC 9113) has a head with the payload's length, type, flags and stream; then the payload.
_HEAD = struct.Struct(">BHBBL")
# This is HTTP/2's default limit.
_PAYLOAD_BYTES_MAX = 1 << 14
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_ACK = _END_STREAM = 1
_END_HEADERS = 4
_HTTP_1_1_REQUIRED = struct.pack(">L", 0xD)

# The header value "application/grpc", as plain text and in the Huffman code of RFC 7541.
_GRPC = (b"application/grpc", bytes.fromhex("1d75d0620d263d4c4d6564"))


def _header(name: bytes, value: bytes) -> bytes:
    """Encode an HTTP/2 header without compression, as a "literal without indexing" of RFC 7541."""
    # A length from 127 on would take a second byte.
    assert len(value) < 127, value
    return b"\0%c%b%c%b" % (len(name), name, len(value), value)


_REFUSED = (
    # This byte means ":status 200", which gRPC uses for errors too.
    b"\x88" + _header(b"content-type", b"application/grpc") + _header(b"grpc-status", b"12")
)


def _refuse(client: asyncio.Transport, replaced: asyncio.Protocol, received: bytes, reason: bytes) -> None:
    refusal = _Refusal(client, replaced, reason)
    client.set_protocol(refusal)
    refusal.data_received(received.removeprefix(PREFACE))


class _Refusal(asyncio.Protocol):
    """Rejects all calls of a client that speaks HTTP/2."""

    def __init__(self, transport: asyncio.Transport, replaced: asyncio.Protocol, reason: bytes) -> None:
        self._transport = transport
        self._refused = _REFUSED + _header(b"grpc-message", reason)
        # This is the protocol for HTTP/1.1, which had the connection before.
        self._replaced = replaced
        self._unread = b""
        self._speaks_grpc = False
        transport.write(_frame(_SETTINGS, 0, 0))

    def data_received(self, data: bytes) -> None:
        self._unread += data
        self._transport.write(b"".join(self._answers()))

    def pause_writing(self) -> None:
        # The client does not read the answers to its calls.
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._replaced.connection_lost(exc)

    def _answers(self) -> Iterator[bytes]:
        at = 0
        while len(self._unread) >= at + _HEAD.size:
            high, low, kind, flags, stream = _HEAD.unpack_from(self._unread, at)
            begin = at + _HEAD.size
            end = begin + (high << 16) + low
            if end - begin > _PAYLOAD_BYTES_MAX:
                self._transport.close()
                break
            if len(self._unread) < end:
                break
            yield self._answer(kind, flags, stream, self._unread[begin:end])
            at = end
        self._unread = self._unread[at:]

    def _answer(self, kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        if kind == _HEADERS:
            # Remember this, because later calls may name the header by its index in a table that we lack.
            self._speaks_grpc = self._speaks_grpc or any(value in payload for value in _GRPC)
            if self._speaks_grpc:
                return _frame(_HEADERS, _END_HEADERS | _END_STREAM, stream, self._refused)
            return _frame(_RST_STREAM, 0, stream, _HTTP_1_1_REQUIRED)
        if kind in (_SETTINGS, _PING) and not flags & _ACK:
            return _frame(kind, _ACK, stream, payload if kind == _PING else b"")
        return b""


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload) >> 16, len(payload) & 0xFFFF, kind, flags, stream) + payload
