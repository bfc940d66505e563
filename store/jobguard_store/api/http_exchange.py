"""Read an HTTP request and write its answer, each as one message or as a stream of messages."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from enum import Enum
from http import HTTPStatus
from typing import Any, NoReturn

import msgspec

from jobguard.etcd import wire
from jobguard_store.counters import Counts
from jobguard_store.errors import GrpcCode, InvalidRequest, MessageTooLarge, OutcomeUnknown, StoreError

Scope = dict[str, Any]
Receive = Callable[[], Awaitable[dict[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]
ApiError = StoreError | OutcomeUnknown

# etcd allows 1.5 MiB for an entry of the log, and half a MiB more for the message that brings it. Ours is in
# JSON, whose base64 takes four bytes for three.
MESSAGE_BYTES_MAX = 2 * 1024 * 1024
BODY_BYTES_MAX = MESSAGE_BYTES_MAX * 4 // 3 + 4096

# Slices of an answer that are sent before other tasks may run. Sending one takes a tenth of encoding it.
SLICES_IN_A_ROW = 8

JSON = (b"content-type", b"application/json")
GRPC = (b"grpc-metadata-content-type", b"application/grpc")
TEXT = (b"content-type", b"text/plain; charset=utf-8")


class Disconnected(Exception):
    """The client has closed its connection, so it needs no answer."""


class Exchange:
    """One HTTP request and its answer, on top of ASGI's `receive` and `send`."""

    __slots__ = ("_counts", "_receive", "_send", "started")

    def __init__(self, receive: Receive, send: Send, counts: Counts) -> None:
        self._counts = counts
        self._receive = receive
        self._send = send
        self.started = False

    async def body(self) -> bytes:
        """Read the request's whole body. Raises MessageTooLarge, Disconnected."""
        message = await self._next_part()
        body: bytes = message["body"]
        if message["more_body"]:
            parts = [body]
            size = len(body)
            while message["more_body"]:
                message = await self._next_part()
                parts.append(message["body"])
                size += len(parts[-1])
                _check_size(size)
            body = b"".join(parts)
        self._counts.received += len(body)
        return body

    async def messages[R: msgspec.Struct](self, kind: type[R]) -> AsyncIterator[R]:
        """Decode and yield each message of a streaming request when it arrives.

        As in etcd's gateway, an invalid first message raises InvalidRequest, but a later one only ends the
        request. Also raises MessageTooLarge, Disconnected.
        """
        objects = JsonSplitter()
        first = True
        more = True
        while more:
            message = await self._next_part()
            more = message["more_body"]
            self._counts.received += len(message["body"])
            for text in objects.feed(message["body"], ends=not more):
                try:
                    request = decode(text, kind)
                except InvalidRequest:
                    if first:
                        raise
                    return
                first = False
                yield request
            _check_size(len(objects.rest))

    async def disconnected(self) -> NoReturn:
        """Wait until the client disconnects, then raise Disconnected. Discard all that it still sends."""
        while True:
            await self._next_part()

    async def _next_part(self) -> dict[str, Any]:
        message = await self._receive()
        if message["type"] == "http.disconnect":
            raise Disconnected
        return message

    async def while_there[M](self, work: Coroutine[Any, Any, M]) -> M:
        """Return the result of `work`. If the client leaves first, cancel `work` and raise Disconnected."""
        return await unless(self.disconnected(), work)

    async def answer(
        self,
        code: int,
        headers: Iterable[tuple[bytes, bytes]],
        body: bytes | Sequence[bytes],
        give_way: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Send the whole answer. A large `body` is given in slices.

        `give_way` lets other tasks run between slices.
        """
        slices = (body,) if isinstance(body, bytes) else body
        size = sum(map(len, slices))
        self._counts.sent += size
        await self._start(code, [*headers, (b"content-length", b"%d" % size)])
        for number, part in enumerate(slices[:-1], start=1):
            await self._send({"type": "http.response.body", "body": part, "more_body": True})
            if give_way is not None and number % SLICES_IN_A_ROW == 0:
                await give_way()
        await self._send({"type": "http.response.body", "body": slices[-1]})

    async def line(self, data: bytes) -> None:
        """Send one message of a streaming answer, as one line in one HTTP chunk."""
        if not self.started:
            await self._start(200, [JSON, GRPC])
        self._counts.sent += len(data)
        await self._send({"type": "http.response.body", "body": data, "more_body": True})

    async def end(self) -> None:
        if not self.started:
            # As in etcd, a stream without any message has no gRPC metadata.
            await self._start(200, [JSON])
        await self._send({"type": "http.response.body", "body": b""})

    async def refuse(self, error: ApiError) -> None:
        """Answer with an error. If a streaming answer has begun, the error becomes its last line."""
        if self.started:
            await self.line(error_line(error))
            await self.end()
        else:
            await self.answer(http_status(error), [JSON], error_body(error))

    async def _start(self, code: int, headers: Sequence[tuple[bytes, bytes]]) -> None:
        self.started = True
        await self._send({"type": "http.response.start", "status": code, "headers": headers})


async def unless[M](failure: Coroutine[Any, Any, NoReturn], work: Coroutine[Any, Any, M]) -> M:
    """Return the result of `work`. If `failure` raises first, cancel `work` and raise that error."""
    tasks = failing, working = asyncio.ensure_future(failure), asyncio.ensure_future(work)
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return await (working if working.done() else failing)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for task in tasks:
            if not task.cancelled():
                # Retrieve the error, or the loop would report it as unhandled.
                task.exception()


# --- errors -------------------------------------------------------------------------------------------------

_HTTP: dict[GrpcCode, HTTPStatus] = {
    GrpcCode.UNKNOWN: HTTPStatus.INTERNAL_SERVER_ERROR,
    GrpcCode.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    GrpcCode.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    GrpcCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    GrpcCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    GrpcCode.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    GrpcCode.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    GrpcCode.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    GrpcCode.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    GrpcCode.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    GrpcCode.DATA_LOSS: HTTPStatus.INTERNAL_SERVER_ERROR,
}


def http_status(error: ApiError) -> HTTPStatus:
    return _HTTP[error.code]


def error_body(error: ApiError) -> bytes:
    """Encode an error. It has its text twice, because clients differ in the field that they read."""
    text = str(error)
    return wire.encode(wire.ErrorBody(error=text, code=error.code, message=text))


def error_line(error: ApiError) -> bytes:
    """Encode an error as the last line of a streaming answer, whose HTTP status has already been sent."""
    status = http_status(error)
    return wire.error_line(
        wire.StreamError(
            grpc_code=error.code,
            http_code=status,
            message=str(error),
            http_status=status.phrase,
            code=error.code,
        )
    )


# --- requests -----------------------------------------------------------------------------------------------


def decode[R: msgspec.Struct](body: bytes, kind: type[R]) -> R:
    """Decode a JSON request as `kind`. Raises InvalidRequest."""
    try:
        request = wire.decode_request(body, kind)
        if b"\\u" in body:
            # Half a surrogate pair passes the parser, but could never be encoded again.
            wire.encode(request)
    except (msgspec.DecodeError, UnicodeEncodeError) as error:
        raise InvalidRequest(str(error)) from None
    return request


def by_name_and_number[E: Enum](kind: type[E]) -> dict[str | int, E]:
    """Map each enum member's name and its number to the member, because JSON requests may use either."""
    return {key: member for member in kind for key in (member.name, member.value)}


def _check_size(size: int) -> None:
    if size > BODY_BYTES_MAX:
        raise MessageTooLarge(size * 3 // 4, MESSAGE_BYTES_MAX)


_SPACE = re.compile(rb"\s*")
_BRACKET_OR_QUOTE = re.compile(rb'["{}\[\]]')
_IN_STRING = re.compile(rb'[^"\\]*(?:\\.[^"\\]*)*', re.DOTALL)


class JsonSplitter:
    """Splits a stream of bytes into JSON objects. It scans each byte once, however small the parts are."""

    def __init__(self) -> None:
        # `rest` holds an incomplete object, or garbage. Its first `_seen` bytes have been scanned.
        self.rest = bytearray()
        self._seen = 0
        self._depth = 0
        self._in_string = False

    def feed(self, data: bytes, *, ends: bool = False) -> Iterator[bytes]:
        """Add `data`, and yield each JSON object that is now complete. `ends` says that no more data follows.

        Data that is no JSON object is yielded too, and so is an incomplete object at the end of the stream.
        The caller's decoder rejects both.
        """
        self.rest += data
        while (end := self._object_end()) is not None:
            text = bytes(self.rest[:end])
            del self.rest[:end]
            self._seen = 0
            yield text
        if self.rest and (ends or not self.rest.startswith(b"{")):
            yield bytes(self.rest)

    def _object_end(self) -> int | None:
        """Return where the first object in `rest` ends, or None if it is incomplete."""
        if self._depth == 0:
            space = _SPACE.match(self.rest)
            assert space is not None
            del self.rest[: space.end()]
            if not self.rest.startswith(b"{"):
                return None
        while True:
            if self._in_string and not self._leave_string():
                return None
            token = _BRACKET_OR_QUOTE.search(self.rest, self._seen)
            if token is None:
                self._seen = len(self.rest)
                return None
            self._seen = token.end()
            match token[0]:
                case b'"':
                    self._in_string = True
                case b"{" | b"[":
                    self._depth += 1
                case _:
                    self._depth -= 1
                    if self._depth == 0:
                        return self._seen

    def _leave_string(self) -> bool:
        """Skip the rest of the current JSON string. Returns False if its end has not arrived yet."""
        inside = _IN_STRING.match(self.rest, self._seen)
        assert inside is not None
        self._seen = inside.end()
        if self.rest[self._seen : self._seen + 1] != b'"':
            return False
        self._seen += 1
        self._in_string = False
        return True
