"""Answer simple POST requests at about half of uvicorn's cost, and leave all other requests to uvicorn.

For a put, uvicorn costs more than Raft and the disk together. For each request it creates a dozen objects,
and checks the headers of our answer with regular expressions, which is not needed.

The requests that are answered here are called plain. The ASGI app lists their paths in `plain`, and they have
none of SPECIAL_HEADERS. The app is called once the whole body has arrived.

Invariant: answers leave a connection in the order of its requests, whether uvicorn handles them or not.
"""

import asyncio
import logging
import socket
from collections.abc import Sized
from typing import Any, cast

import httptools
import uvicorn
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol
from uvicorn.server import ServerState

from jobguard_store.api.grpc_clients import PREFACE
from jobguard_store.api.http_exchange import BODY_BYTES_MAX, TEXT, Scope

log = logging.getLogger("jobguard_store.api")

# Headers that ask something of the connection, or replace the Content-Length. Uvicorn handles such a request.
SPECIAL_HEADERS = frozenset((b"expect", b"upgrade", b"transfer-encoding"))
FAILURE = b"Internal Server Error"
# So many bytes of request line, headers and trailers may arrive between two bodies, plus one more read.
HEAD_BYTES_MAX = 64 << 10
NO_REQUEST = b"Invalid HTTP request received."
TLS_GOODBYE_S = 0.2
# `try_out` waits so many rounds of the event loop for its answers. One request takes a few rounds.
TRY_OUT_ROUNDS = 50
HEAD_TOO_LARGE = b"Request Header Fields Too Large"
TOO_SLOW = b"Request Timeout"


class _UnusedEvent:
    def set(self) -> None: ...


_UNUSED_EVENT = _UnusedEvent()


class PlainCall:
    """A request that is answered without uvicorn.

    It has the attributes of uvicorn's `RequestResponseCycle`, because uvicorn's own methods read them.
    """

    __slots__ = (
        "begun",
        "body",
        "chunked",
        "connection",
        "disconnected",
        "keep_alive",
        "message_event",
        "more_body",
        "response_complete",
        "start",
        "started",
        "task",
    )

    def __init__(self, connection: FastProtocol, *, keep_alive: bool) -> None:
        self.connection = connection
        self.task: asyncio.Task[None] | None = None
        self.body: bytes | bytearray = b""
        self.more_body = True
        self.begun = self.chunked = False
        self.keep_alive = keep_alive
        self.disconnected = False
        self.started = False
        self.response_complete = False
        # Uvicorn sets this event when more of a body arrives, but a plain call has its whole body already.
        self.message_event = _UNUSED_EVENT
        self.start: dict[str, Any] | None = None

    async def run(self, app: Any, scope: Scope) -> None:
        try:
            await app(scope, self.receive, self.send)
        except Exception:
            log.exception("a request failed unexpectedly")
            if not self.started:
                self.keep_alive = False
                headers = [TEXT, (b"content-length", b"%d" % len(FAILURE))]
                await self.send({"type": "http.response.start", "status": 500, "headers": headers})
                await self.send({"type": "http.response.body", "body": FAILURE})
        finally:
            if not self.response_complete:
                self.connection.transport.close()

    async def receive(self) -> dict[str, Any]:
        """Return the whole body as one ASGI message.

        A body that exceeds the app's limit may be incomplete, because the app rejects it anyway.
        """
        if self.disconnected or self.response_complete:
            return {"type": "http.disconnect"}
        body = bytes(self.body)
        self.body = b""
        return {"type": "http.request", "body": body, "more_body": self.more_body and bool(body)}

    async def send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            self.start = message
            return
        # Wait for a client that does not read, or its answers would fill our memory.
        if self.connection.flow.write_paused:
            await self.connection.flow.drain()
        if self.disconnected:
            return
        body: bytes = message["body"]
        more_body = message.get("more_body", False)
        if self.start is not None:
            head = self.start
            self.start = None
            self.started = True
            # A streaming answer has no Content-Length, so each of its lines is sent as one HTTP chunk.
            self.chunked = all(name != b"content-length" for name, _ in head["headers"])
            body = self.connection.head(head, self.keep_alive, self.chunked) + self._framed(body, more_body)
        else:
            body = self._framed(body, more_body)
        self.connection.transport.write(body)
        if not more_body:
            self.response_complete = True
            self.connection.plain_response_complete(self)

    def _framed(self, body: bytes, more_body: bool) -> bytes:
        if not self.chunked:
            return body
        chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
        return chunk if more_body else chunk + b"0\r\n\r\n"


class LingeringTransport:
    """Makes uvicorn read the rest of a client's request before it closes the connection.

    Otherwise, a client that is still sending might never see the answer.
    """

    def __init__(self, connection: FastProtocol) -> None:
        self._connection = connection
        self.close = connection.close_lingering

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection.transport, name)


class PipelineFlow(FlowControl):
    """Stops reading from a client while any of its pipelined requests are queued.

    Uvicorn's own flow control reads again after each answer. One read can bring a thousand requests, so the
    queue could grow without limit.
    """

    def __init__(self, transport: asyncio.Transport, waiting: Sized) -> None:
        super().__init__(transport)
        self._waiting = waiting

    def resume_reading(self) -> None:
        if not self._waiting:
            super().resume_reading()


class FastProtocol(HttpToolsProtocol):
    """One client's connection. It answers simple POST requests itself, and leaves all others to uvicorn."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._plain: frozenset[bytes] = cast(Any, self.app).plain
        self._open_ended: frozenset[bytes] = cast(Any, self.app).open_ended
        self._connections_max: int = cast(Any, self.app).connections_max
        self._common: tuple[object, bytes] = (None, b"")
        # Whether the arriving request has one of SPECIAL_HEADERS.
        self._special = False
        self._any_request = False
        # The connection's first bytes are kept here while they may still be the preface of HTTP/2.
        self._preface = b""
        # This counts the bytes received since the last complete head, or the last part of a body.
        self._head_bytes = 0
        # Whether a request has begun and is incomplete, or the first request has not begun yet.
        self._arriving = True
        # Whether the last call of `close_if_slow` already waited for the same request.
        self._late = False
        # This is the request being answered, whereas uvicorn's `cycle` is the newest request.
        self._running: Any = None
        # Whether the newest request has arrived whole.
        self._complete = True
        # Whether the last answer is sent, and the rest of its request is being read and discarded.
        self._lingering = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = PipelineFlow(transport, self.pipeline)
        if len(self.connections) > self._connections_max:
            log.warning(
                "closing a connection: the limit of %d client connections is reached", self._connections_max
            )
            transport.abort()
        connection = transport.get_extra_info("socket")
        # Plain calls set no timer, so the kernel has to notice clients that died.
        if connection is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def shutdown(self) -> None:
        super().shutdown()
        # TLS would wait for the client's goodbye, which must not delay the node's stop.
        if self.transport.is_closing():
            self.loop.call_later(TLS_GOODBYE_S, self.transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        # Uvicorn leaves its keep-alive timer behind after a connection is reset.
        self._unset_keepalive_if_required()
        self.pipeline.clear()
        running = self._running
        # Uvicorn notifies only the newest request of the disconnect.
        if running is not None and not running.response_complete:
            running.disconnected = True
            running.message_event.set()
        if isinstance(running, PlainCall) and running.task is not None:
            running.task.cancel()

    def data_received(self, data: bytes | memoryview) -> None:
        data = bytes(data)
        if not self._any_request:
            data = self._preface + data
            self._preface = b""
            if data.startswith(PREFACE):
                # The time limits of HTTP requests do not apply to a gRPC connection.
                self._arriving = False
                cast(Any, self.app).grpc.take(self.transport, self, data, self.connections)
                return
            if PREFACE.startswith(data):
                self._preface = data
                return
        self._unset_keepalive_if_required()
        self._head_bytes += len(data)
        try:
            self._feed(data)
        except httptools.HttpParserError:
            log.warning("closing a connection that sent an invalid HTTP request")
            self._close_with(400, NO_REQUEST)
            return
        if self._head_bytes > HEAD_BYTES_MAX:
            log.warning("closing a connection that sent headers of more than %d bytes", HEAD_BYTES_MAX)
            self._close_with(431, HEAD_TOO_LARGE)

    def _feed(self, data: bytes) -> None:
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as offer:
            self._feed_without_upgrade(offer, memoryview(data))

    def _feed_without_upgrade(self, offer: httptools.HttpParserUpgrade, data: memoryview) -> None:
        # Some clients offer an upgrade with each request: Java's offers HTTP/2. After the head of such a
        # request, the parser expects another protocol and stops. So it gets the same head again without the
        # `Upgrade` header, and then the rest of `data`.
        while True:
            data = data[offer.args[0] :]
            self.parser.feed_data(self._head_without_upgrade())
            try:
                self.parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as another:
                offer = another

    def _head_without_upgrade(self) -> bytes:
        method = self.parser.get_method()
        version = self.parser.get_http_version()
        if method == b"CONNECT":
            raise httptools.HttpParserError("CONNECT is for proxies")
        kept = [header for header in self.headers if header[0] != b"upgrade"]
        return b"%b %b HTTP/%b\r\n%b\r\n" % (method, self.url, version.encode(), _lines(kept))

    def _close_with(self, code: int, reason: bytes) -> None:
        """Close the connection. Send an error first, unless an earlier request is still unanswered."""
        if self._can_answer_arriving and not self._arriving_is_answered and not self._lingering:
            headers = [TEXT, (b"content-length", b"%d" % len(reason))]
            self.transport.write(self.head({"status": code, "headers": headers}, False) + reason)
        self.transport.close()

    def close_if_slow(self) -> None:
        """Close the connection if two checks in a row, SLOW_CHECK_S apart, find its request incomplete."""
        awaited = self._lingering or (self._arriving and self._can_answer_arriving)
        if not awaited or self.transport.is_closing():
            return
        if not self._late:
            self._late = True
        elif self._any_request and not self._arriving_is_answered:
            log.warning("closing a connection whose request did not arrive in time")
            self._close_with(408, TOO_SLOW)
        else:
            self.transport.close()

    def close_lingering(self) -> None:
        """Close the connection after its last answer, but first read and discard the rest of the request."""
        if not self._arriving_is_answered:
            self.transport.close()
            return
        # Data that arrives at a closed socket makes the kernel reset the connection. Then a client that is
        # still sending would never see the answer.
        self._lingering = True
        # A TLS connection cannot be half closed.
        if self.transport.can_write_eof():
            self.transport.write_eof()

    @property
    def _arriving_is_answered(self) -> bool:
        return not self._complete and self._running is self.cycle and self._running.response_complete

    @property
    def _can_answer_arriving(self) -> bool:
        """Whether an error may be sent now, as the answer to the request that is still arriving."""
        running = self._running
        if running is None or running.response_complete:
            return True
        # If an earlier request is unanswered, the client would take the error for its answer, although that
        # request may be carried out. If the answer to the arriving request has begun, it is too late for an
        # error.
        unfinished = running is self.cycle and running.more_body
        return unfinished and not isinstance(running, PlainCall) and not running.response_started

    # --- httptools' callbacks ---------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self.url = b""
        self.headers = []
        self._special = self._late = False
        self._arriving = self._any_request = True

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name in SPECIAL_HEADERS:
            self._special = True
        self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        if self._special and self.parser.should_upgrade():
            # The parser will get this head once more, without the upgrade.
            return
        if self._is_plain():
            self.cycle = cast(Any, PlainCall(self, keep_alive=self.parser.should_keep_alive()))
            self._complete = False
            return
        self._arriving = self.url not in self._open_ended
        url = self.url
        headers = self.headers
        super().on_message_begin()
        self.url = url
        for name, value in headers:
            super().on_header(name, value)
        before = self.cycle
        super().on_headers_complete()
        self._complete = False
        if before is None or before.response_complete:
            self._running = self.cycle
        cast(Any, self.cycle).transport = LingeringTransport(self)
        if self.parser.get_http_version() == "1.0":
            _without_chunks(self.cycle)

    def _is_plain(self) -> bool:
        return (
            self.url in self._plain
            and not self._special
            # A pipelined request is left to uvicorn, which queues it.
            and (self.cycle is None or self.cycle.response_complete)
            and self.parser.get_method() == b"POST"
            and self.parser.get_http_version() == "1.1"
        )

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        if self._arriving_is_answered:
            # The rest of an answered request may take long, because it costs no more than an idle connection.
            self._late = False
            return
        call = cast(Any, self.cycle)
        if not isinstance(call, PlainCall):
            super().on_body(body)
        elif not call.begun:
            if call.body:
                call.body = bytearray(call.body) if isinstance(call.body, bytes) else call.body
                # Append in place, or each of many tiny chunks would copy the whole body.
                call.body += body
            else:
                call.body = body
            if len(call.body) > BODY_BYTES_MAX:
                # The app rejects a body of this size, so it need not wait for the rest.
                self._begin(call)

    def on_message_complete(self) -> None:
        if self._special and self.parser.should_upgrade():
            return
        self._arriving = False
        self._complete = True
        if self._lingering:
            self.transport.close()
            return
        call = cast(Any, self.cycle)
        if not isinstance(call, PlainCall):
            super().on_message_complete()
        elif not call.begun:
            call.more_body = False
            self._begin(call)

    def on_response_complete(self) -> None:
        waiting = len(self.pipeline)
        following = self.pipeline[-1][0] if waiting else None
        super().on_response_complete()
        # If the queue has shrunk, uvicorn has started the next request.
        if len(self.pipeline) < waiting:
            self._running = following

    def _begin(self, call: PlainCall) -> None:
        self._running = call
        call.begun = True
        scope = {
            "type": "http",
            "method": "POST",
            "path": self.url.decode(),
            "headers": self.headers,
            "query_string": b"",
        }
        call.task = task = self.loop.create_task(call.run(self.app, scope))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    # --- the answer -------------------------------------------------------------------------------

    def head(self, start: dict[str, Any], keep_alive: bool, chunked: bool = False) -> bytes:
        """Encode the status line and headers of an answer. `start` is the ASGI message that has them."""
        default = self.server_state.default_headers
        # The default headers are a new list whenever the date changes.
        if self._common[0] is not default:
            self._common = (default, _lines(default))
        last = b"\r\n" if keep_alive else b"connection: close\r\n\r\n"
        if chunked:
            last = b"transfer-encoding: chunked\r\n" + last
        return b"".join((STATUS_LINE[start["status"]], self._common[1], _lines(start["headers"]), last))

    def plain_response_complete(self, call: PlainCall) -> None:
        self.server_state.total_requests += 1
        if not call.keep_alive:
            self.close_lingering()
        elif self.pipeline:
            self.on_response_complete()


def _without_chunks(cycle: Any) -> None:
    """Make uvicorn answer an HTTP/1.0 request without chunks, which that version does not have.

    Instead, the end of the connection ends a streaming answer.
    """
    send = cycle.send

    async def send_plainly(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.body":
            # Without this, uvicorn would reject the body as too long.
            cycle.expected_content_length = len(message["body"])
        elif all(name != b"content-length" for name, _ in message["headers"]):
            cycle.chunked_encoding = False
        await send(message)

    cycle.send = send_plainly


def _lines(headers: list[tuple[bytes, bytes]]) -> bytes:
    return b"".join([b"%b: %b\r\n" % header for header in headers])


# --- does this uvicorn fit? ---------------------------------------------------------------------------


class _EchoApp:
    plain = frozenset((b"/plain",))
    open_ended: frozenset[bytes] = frozenset()
    connections_max = 1

    async def __call__(self, scope: Scope, receive: Any, send: Any) -> None:
        body = (await receive())["body"]
        headers = [(b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})


class _RecordingTransport(asyncio.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.written = b""

    def write(self, data: Any) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False

    def close(self) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


async def try_out() -> None:
    """Raise an exception if FastProtocol does not work with the installed uvicorn.

    FastProtocol overrides internals that any release of uvicorn may change.
    """
    config = uvicorn.Config(
        _EchoApp(),
        http=FastProtocol,
        ws="none",
        lifespan="off",
        interface="asgi3",
        log_config=None,
        access_log=False,
        proxy_headers=False,
    )
    config.load()
    connection = FastProtocol(config=config, server_state=ServerState(), app_state={})
    recorder = _RecordingTransport()
    connection.connection_made(recorder)
    ways = ("/plain", "/uvicorns", "/plain", "/uvicorns")
    request = b"POST %b HTTP/1.1\r\nhost: node\r\ncontent-length: 1\r\n\r\n%d"
    for number, path in enumerate(ways):
        connection.data_received(request % (path.encode(), number))
    for _ in range(TRY_OUT_ROUNDS):
        await asyncio.sleep(0)
    connection.connection_lost(None)
    heads = recorder.written.split(b"\r\n\r\n")
    answers = [heads[0][:12], *(head[:13] for head in heads[1:])]
    expected = [b"HTTP/1.1 200", *(b"%dHTTP/1.1 200" % number for number in range(len(ways) - 1)), b"3"]
    if answers != expected:
        raise RuntimeError(f"it answered {recorder.written!r}")
