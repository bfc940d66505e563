"""Speak gRPC for a node: a process of its own, which the node starts for the first gRPC client.

The node passes it the bytes of each gRPC connection over a Unix socket. Each call is then made on the node's
JSON API, over another one. Both sockets are in the node's data directory, and only the node's user can open
them. The process ends with its node, whose end closes the standard input.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Any, NoReturn

import grpc
import msgspec

from jobguard.etcd import wire
from jobguard_store.errors import GrpcCode
from jobguard_store.grpc import protobuf
from jobguard_store.grpc.protobuf import CALLS, Call

# So many connections are kept open for the next calls.
IDLE_MAX = 64
READY = b"ready\n"

OPTIONS = (
    # etcdctl sends a ping every few seconds, which gRPC's servers would take for an attack.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 1000),
    ("grpc.http2.max_ping_strikes", 0),
    # This limit is generous, so that the node applies its own limit, and answers with etcd's error.
    ("grpc.max_receive_message_length", 8 << 20),
    ("grpc.so_reuseport", 0),
)
# Metadata of a call, and the header that says the same to the JSON API.
HEADERS = {
    "token": "Grpc-Metadata-Token",
    "authorization": "Authorization",
    "hasleader": "Grpc-Metadata-Hasleader",
}
STATUS = {status.value[0]: status for status in grpc.StatusCode}


# --- calling the node ---------------------------------------------------------------------------------------


class CallFailed(Exception):
    """The node's answer is an error, with this gRPC code and text."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class _StreamLine(msgspec.Struct):
    result: msgspec.Raw = msgspec.Raw(b"")
    error: wire.StreamError | None = None


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._headers: dict[str, str] = {}

    def close(self) -> None:
        self.writer.transport.abort()

    def begin(self, path: str, headers: Mapping[str, str]) -> None:
        lines = [
            f"POST {path} HTTP/1.1",
            "Host: node",
            *(f"{name}: {text}" for name, text in headers.items()),
        ]
        self.writer.write("\r\n".join([*lines, "", ""]).encode("latin-1"))

    async def status(self) -> int:
        """Wait for the answer's head, and return its status."""
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        first, *lines = head.splitlines()
        pairs = (line.partition(": ") for line in lines if line)
        self._headers = {name.lower(): text for name, _, text in pairs}
        return int(first.split()[1])

    async def part(self) -> bytes:
        """Return the next chunk of the answer, or the whole answer if it has no chunks."""
        if "content-length" in self._headers:
            return await self.reader.readexactly(int(self._headers["content-length"]))
        size = int(await self.reader.readuntil(b"\r\n"), 16)
        return (await self.reader.readexactly(size + 2))[:-2]

    @property
    def stays_open(self) -> bool:
        return self._headers.get("connection") != "close"


class JsonCalls:
    """Calls the node's JSON API over its Unix socket. It reads only the HTTP that our own node writes."""

    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._idle: list[_Connection] = []

    async def unary[M: wire.Message](
        self, path: str, request: wire.Message, kind: type[M], headers: Mapping[str, str]
    ) -> M:
        """Send a request and return its answer. Raises CallFailed."""
        body = wire.encode(request)
        async with self._connection() as connection:
            connection.begin(path, {**headers, "Content-Length": str(len(body))})
            connection.writer.write(body)
            status = await connection.status()
            answer = await connection.part()
            if connection.stays_open and len(self._idle) < IDLE_MAX:
                self._idle.append(connection)
            else:
                connection.close()
        if status != 200:
            raise CallFailed(*wire.read_error(answer))
        return wire.decode(answer, kind)

    async def stream[M: wire.Message](
        self, path: str, requests: AsyncIterator[wire.Message], kind: type[M], headers: Mapping[str, str]
    ) -> AsyncGenerator[M]:
        """Send requests as they come, and yield each answer.

        Raises CallFailed, and whatever `requests` raises.
        """
        async with self._connection() as connection:
            connection.begin(path, {**headers, "Transfer-Encoding": "chunked"})
            sending = asyncio.create_task(_send(connection.writer, requests))
            try:
                if await connection.status() != 200:
                    raise CallFailed(*wire.read_error(await connection.part()))
                while text := await connection.part():
                    line = wire.decode(text, _StreamLine)
                    if line.error is not None:
                        raise CallFailed(line.error.number, line.error.message)
                    yield wire.decode(bytes(line.result), kind)
            except EOFError:
                if sending.done() and (error := sending.exception()) is not None:
                    raise error from None
                raise
            finally:
                sending.cancel()
                connection.close()

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[_Connection]:
        """Lend a connection, and close it if the call is cancelled or fails. Raises CallFailed."""
        while self._idle:
            connection = self._idle.pop()
            if not connection.reader.at_eof():
                break
            connection.close()
        else:
            try:
                connection = _Connection(*await asyncio.open_unix_connection(self._socket))
            except OSError as error:
                raise CallFailed(GrpcCode.UNAVAILABLE, "etcdserver: server stopped") from error
        try:
            yield connection
        except (OSError, EOFError) as error:
            connection.close()
            # The request may have been carried out, as after any time-out.
            raise CallFailed(
                GrpcCode.UNAVAILABLE, "etcdserver: request timed out, possibly due to connection lost"
            ) from error
        except BaseException:
            connection.close()
            raise


async def _send(writer: asyncio.StreamWriter, requests: AsyncIterator[wire.Message]) -> None:
    try:
        async for request in requests:
            body = wire.encode(request)
            writer.write(b"%x\r\n%b\r\n" % (len(body), body))
            await writer.drain()
        writer.write(b"0\r\n\r\n")
    except OSError:
        # The node has ended the call, and its answer says why.
        return
    except Exception:
        # Aborting ends the call, which then raises this error.
        writer.transport.abort()
        raise


# --- serving gRPC -------------------------------------------------------------------------------------------


def handlers(api: JsonCalls) -> Iterator[Any]:
    """Yield what grpcio needs for each service: its methods, each with a function that calls the JSON API."""
    services: dict[str, dict[str, Any]] = {}
    for name, call in CALLS.items():
        _, service, method = name.split("/")
        if call.streams:
            handler = grpc.stream_stream_rpc_method_handler(_stream(api, call))
        else:
            handler = grpc.unary_unary_rpc_method_handler(_unary(api, call))
        services.setdefault(service, {})[method] = handler
    for service, methods in services.items():
        yield grpc.method_handlers_generic_handler(service, methods)


def _unary(api: JsonCalls, call: Call) -> Callable[[bytes, Any], Awaitable[bytes]]:
    async def handle(body: bytes, context: Any) -> bytes:
        try:
            request = protobuf.decode(body, call.request)
            return protobuf.encode(await api.unary(call.path, request, call.response, _headers(context)))
        except (CallFailed, protobuf.MalformedMessage) as error:
            await _refuse(context, error)

    return handle


def _stream(api: JsonCalls, call: Call) -> Callable[[AsyncIterator[bytes], Any], Awaitable[None]]:
    async def handle(bodies: AsyncIterator[bytes], context: Any) -> None:
        requests = (protobuf.decode(body, call.request) async for body in bodies)
        answers = api.stream(call.path, requests, call.response, _headers(context))
        try:
            async with aclosing(answers):
                async for answer in answers:
                    await context.write(protobuf.encode(answer))
        except (CallFailed, protobuf.MalformedMessage) as error:
            await _refuse(context, error)

    return handle


def _headers(context: Any) -> dict[str, str]:
    return {HEADERS[name]: text for name, text in context.invocation_metadata() or () if name in HEADERS}


async def _refuse(context: Any, error: CallFailed | protobuf.MalformedMessage) -> NoReturn:
    if isinstance(error, CallFailed):
        await context.abort(STATUS.get(error.code, grpc.StatusCode.UNKNOWN), error.text)
    await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
    raise AssertionError("abort() always raises")


async def serve(grpc_socket: str, api_socket: str) -> NoReturn:
    server = grpc.aio.server(options=OPTIONS)
    server.add_generic_rpc_handlers(tuple(handlers(JsonCalls(api_socket))))
    server.add_insecure_port(f"unix:{grpc_socket}")
    await server.start()
    sys.stdout.buffer.write(READY)
    sys.stdout.buffer.flush()
    await asyncio.to_thread(sys.stdin.buffer.read)
    # Exit at once, because a clean stop deletes the socket. If the node was killed and started again, that
    # socket may belong to the next gRPC process by now.
    os._exit(0)


if __name__ == "__main__":
    # Ctrl-C reaches both processes, and the node then ends this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.umask(0o077)
    _, folder, *sockets = sys.argv
    # A socket's path must be short, but the folder's path may be long.
    os.chdir(folder)
    asyncio.run(serve(*sockets))
