"""Serve a node over HTTP: listen on its ports, pass each request to its handler, and report errors.

Errors have the form that etcd gives them. The ports for metrics serve only the pages, not the API.
"""

import asyncio
import contextlib
import logging
import re
import resource
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from posixpath import normpath
from typing import Any, NamedTuple, NoReturn
from urllib.parse import quote, urlsplit

import uvicorn

from jobguard.etcd.tls import Certificates
from jobguard_store.addresses import address, cannot_listen
from jobguard_store.api import health, metrics
from jobguard_store.api.common_headers import CommonHeaders
from jobguard_store.api.grpc_clients import GrpcProcess
from jobguard_store.api.health import Page
from jobguard_store.api.http_exchange import (
    GRPC,
    JSON,
    TEXT,
    Disconnected,
    Exchange,
    Receive,
    Scope,
    Send,
    unless,
)
from jobguard_store.api.responses import Body
from jobguard_store.api.routes import (
    API_PREFIXES,
    NEED_NO_LOGIN,
    OPEN_ENDED,
    RPCS,
    STREAMING,
    UNARY,
    Streaming,
    Unary,
)
from jobguard_store.config import NodeConfig
from jobguard_store.counters import Calls, Counts
from jobguard_store.errors import (
    DeadlineExceeded,
    GrpcCode,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    RequestTimedOut,
    ServerStopped,
    StoreError,
)
from jobguard_store.node.access_control import GuardedNode
from jobguard_store.node.node import Node
from jobguard_store.tls import TlsListener, bound

log = logging.getLogger("jobguard_store.api")

# Clients renew their leases over idle connections. If the server closed these sooner, it could do so just
# when a renewal arrives.
KEEP_ALIVE_S = 24 * 3600
STOP_GRACE_S = 2
BACKLOG = 4096
# In each round, the event loop accepts one connection per listening socket. With a single socket, the last of
# 256 new clients would wait for 256 rounds, each of which also serves the clients before it.
ACCEPTED_AT_ONCE = 16
# Clients may not use up these open files. They are for the database, peers, listening sockets, and
# connections that are being accepted.
FILES_RESERVED = 96
# A request must arrive within one to two of these intervals.
SLOW_CHECK_S = 15.0
METRICS_REQUEST_S = 15.0
# A stream that requires a leader ends after more election timeouts than this without one.
LEADER_MISSED_MAX = 3

PAGES: dict[str, Callable[[Node, bytes], Awaitable[Page]]] = {
    "/version": health.version,
    "/health": health.health,
    **health.PROBES,
    "/metrics": metrics.metrics,
}

_PLAIN = (TEXT, (b"x-content-type-options", b"nosniff"))
_NOT_LISTED = b"Requests from web pages are refused, unless the store's flag --cors lists their origin.\n"
_TIMEOUT = re.compile(rb"([+-]?[0-9]{1,8})([HMSmun])")
_AUTHORIZATION = frozenset((b"authorization", b"grpc-metadata-authorization"))
_UNIT_S = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


class Api:
    """The ASGI app that answers clients' HTTP requests. Uvicorn runs it on the node's own event loop."""

    # The fast path takes these paths, because they can be answered once their body is complete. A keepalive
    # is a stream by its protocol, but clients send one request in it.
    plain = frozenset(
        path.encode() for path in (*UNARY, *(f"{prefix}/lease/keepalive" for prefix in API_PREFIXES))
    )
    open_ended = frozenset(path.encode() for path in OPEN_ENDED)

    def __init__(self, node: Node, election_s: float, grpc: GrpcProcess) -> None:
        self.grpc = grpc
        self.connections_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - FILES_RESERVED
        # Pages and leader checks use the node without access control.
        self._node = node
        self._anonymous = GuardedNode(node)
        self._election_s = election_s
        self._counts = node.counts
        # Pages get counts of their own, so that the metrics leave them out.
        self._page_counts = Counts()
        # A method can have several paths, which then share one count.
        self._calls = {path: node.counts.calls.setdefault(rpc, Calls()) for path, rpc in RPCS.items()}
        self._streams: set[asyncio.Task[Any]] = set()
        self._stopping = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (origin := _origin_of(scope)) is not None:
            if not _is_listed(origin, self._node.config.cors):
                await Exchange(receive, send, self._page_counts).answer(403, _PLAIN, _NOT_LISTED)
                return
            send = _readable_by(origin, send)
        path = scope["path"]
        if scope["method"] == "POST":
            if unary := UNARY.get(path):
                await self._unary(unary, scope, Exchange(receive, send, self._counts))
                return
            if streaming := STREAMING.get(path):
                await self._streaming(streaming, scope, Exchange(receive, send, self._counts))
                return
        await self._other(scope, Exchange(receive, send, self._page_counts))

    async def _unary(self, handler: Unary, scope: Scope, exchange: Exchange) -> None:
        calls = self._calls[scope["path"]]
        calls.started += 1
        code = GrpcCode.CANCELED
        try:
            options = _call_options(scope)
            body = await exchange.body()
            if options is None:
                answer = await handler(self._anonymous, body)
            else:
                answer = await self._with_options(handler, body, options)
        except (StoreError, OutcomeUnknown) as error:
            code = error.code
            await exchange.refuse(error)
        except Disconnected:
            pass
        except asyncio.CancelledError:
            if not self._stopping:
                raise
            code = GrpcCode.UNAVAILABLE
            # The error must leave the outcome open, because the request may still be committed.
            await exchange.refuse(RequestTimedOut())
        else:
            code = GrpcCode.OK
            await exchange.answer(200, (JSON, GRPC), answer, self._node.give_way)
        finally:
            calls.handled[code] += 1

    async def _with_options(self, handler: Unary, body: bytes, options: CallOptions) -> Body:
        if options.requires_leader and not self._node.has_leader:
            raise NoLeader
        token = None if handler in NEED_NO_LOGIN else options.token
        try:
            async with asyncio.timeout(options.timeout_s):
                return await handler(await self._guarded(token), body)
        except TimeoutError:
            raise DeadlineExceeded from None

    async def _guarded(self, token: str | None) -> GuardedNode:
        """Return a view of the node that allows only what the user of `token` may do."""
        if token is None:
            return self._anonymous
        guarded = GuardedNode(self._node, token)
        await guarded.arrive()
        return guarded

    async def _streaming(self, handler: Streaming, scope: Scope, exchange: Exchange) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._streams.add(task)
        calls = self._calls[scope["path"]]
        calls.started += 1
        code = GrpcCode.CANCELED
        try:
            if self._stopping:
                raise ServerStopped
            options = _call_options(scope)
            if options is None:
                await handler(self._anonymous, exchange)
            else:
                async with asyncio.timeout(options.timeout_s):
                    node = await self._guarded(options.token)
                    if not options.requires_leader:
                        await handler(node, exchange)
                    elif self._node.has_leader:
                        await unless(self._leader_lost(), handler(node, exchange))
                    else:
                        raise NoLeader
            code = GrpcCode.OK
        except TimeoutError:
            code = GrpcCode.DEADLINE_EXCEEDED
            await exchange.refuse(DeadlineExceeded())
        except (StoreError, OutcomeUnknown) as error:
            code = error.code
            await exchange.refuse(error)
        except Disconnected:
            pass
        except asyncio.CancelledError:
            if not self._stopping:
                raise
            task.uncancel()
            code = GrpcCode.UNAVAILABLE
            # A client that reads nothing gets no error. After STOP_GRACE_S uvicorn cancels this once more.
            with contextlib.suppress(asyncio.CancelledError):
                await exchange.refuse(ServerStopped())
        finally:
            self._streams.discard(task)
            calls.handled[code] += 1

    async def _leader_lost(self) -> NoReturn:
        """Wait until this member has known no leader for several election timeouts, then raise NoLeader."""
        missed = 0
        while missed <= LEADER_MISSED_MAX:
            await asyncio.sleep(self._election_s)
            missed = 0 if self._node.has_leader else missed + 1
        raise NoLeader

    async def _other(self, scope: Scope, exchange: Exchange) -> None:
        """Answer a request that is not an API call: a page, a CORS preflight, or a wrong path or method."""
        method = scope["method"]
        path = scope["path"]
        if method == "OPTIONS":
            await exchange.answer(200, (), b"")
        elif page := PAGES.get(path):
            if method == "GET":
                code, kind, body = await page(self._node, scope["query_string"])
                await exchange.answer(code, (kind,), body)
            else:
                await exchange.answer(405, (*_PLAIN, (b"allow", b"GET")), b"Method Not Allowed\n")
        elif path in UNARY or path in STREAMING:
            await exchange.answer(405, _PLAIN, b"Method Not Allowed\n")
        elif (clean := _clean_path(path)) != path:
            query = b"?" + scope["query_string"] if scope["query_string"] else b""
            await exchange.answer(301, [(b"location", quote(clean).encode() + query)], b"")
        elif path.startswith(tuple(prefix + "/" for prefix in API_PREFIXES)):
            await exchange.answer(404, _PLAIN, b"Not Found\n")
        else:
            await exchange.answer(404, _PLAIN, b"404 page not found\n")

    async def end_streams(self) -> None:
        """End all streaming requests with an error that makes their clients continue at another node."""
        self._stopping = True
        streams = list(self._streams)
        for task in streams:
            task.cancel()
        if streams:
            await asyncio.wait(streams, timeout=STOP_GRACE_S)


def _clean_path(path: str) -> str:
    """Remove `.`, `..`, and the double slashes that clients send if their base URL ends with a slash."""
    clean = "/" + normpath(path).lstrip("/")
    return clean + "/" if path.endswith("/") and clean != "/" else clean


class CallOptions(NamedTuple):
    """Options that a client sets for one call, in HTTP headers."""

    timeout_s: float | None
    requires_leader: bool
    token: str | None


def _call_options(scope: Scope) -> CallOptions | None:
    """Read a call's options from its headers, if there are any. Raises InvalidRequest, DeadlineExceeded."""
    timeout_s: float | None = None
    token: bytes | None = None
    authorization: bytes | None = None
    requires_leader = False
    for name, value in scope["headers"]:
        if name == b"grpc-timeout" and value:
            match = _TIMEOUT.fullmatch(value)
            if match is None:
                raise InvalidRequest(f"invalid grpc-timeout: {value.decode(errors='replace')}")
            timeout_s = int(match[1]) * _UNIT_S[match[2]] or None
            if timeout_s is not None and timeout_s < 0:
                raise DeadlineExceeded
        elif name == b"grpc-metadata-hasleader":
            requires_leader = value == b"true"
        elif name in _AUTHORIZATION:
            authorization = value if authorization is None else authorization
        elif name == b"grpc-metadata-token":
            token = value if token is None else token
    # As in etcd, the first of several tokens counts, and Grpc-Metadata-Token before all authorization
    # headers.
    token = authorization if token is None else token
    if token is not None:
        text = token.strip(b" \t").decode("latin-1").removeprefix("Bearer ")
        return CallOptions(timeout_s, requires_leader, text)
    if timeout_s is None and not requires_leader:
        return None
    return CallOptions(timeout_s, requires_leader, None)


# --- requests from web pages --------------------------------------------------------------------------------
# A web page must not call the store through a visitor's browser, unless --cors lists its origin. A browser
# sends a plain POST to any address without asking first, also to 127.0.0.1. But it always adds the header
# Origin, which other clients do not send. The store serves no pages, so no origin is its own.


def _origin_of(scope: Scope) -> bytes | None:
    for name, value in scope["headers"]:
        if name == b"origin":
            return bytes(value.strip())
    return None


def _is_listed(origin: bytes, listed: Collection[str]) -> bool:
    return "*" in listed or origin.decode("latin-1").lower() in listed


def _readable_by(origin: bytes, send: Send) -> Send:
    """Return a `send` that lets the page from `origin` read the answer."""
    allowing = [
        (b"access-control-allow-origin", origin),
        (b"access-control-allow-methods", b"POST, GET, OPTIONS, PUT, DELETE"),
        (b"access-control-allow-headers", b"accept, content-type, authorization"),
        (b"vary", b"origin"),
    ]

    async def send_allowed(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], *allowing]}
        await send(message)

    return send_allowed


# --- listening ----------------------------------------------------------------------------------------------


class ClientPorts(NamedTuple):
    """The sockets for clients. They are bound, but `serve` makes them listen."""

    plain: list[socket.socket]
    secured: list[socket.socket]
    certificates: Certificates

    def close(self) -> None:
        for listener in (*self.plain, *self.secured):
            listener.close()


class _Uvicorn(uvicorn.Server):
    """Uvicorn's server for plain HTTP, with our own listeners for TLS added."""

    def __init__(self, config: uvicorn.Config, ports: ClientPorts, node: Node) -> None:
        super().__init__(config)
        self.listening = asyncio.Event()
        self.stopping = asyncio.Event()
        self.server_state = CommonHeaders(node)
        self._ports = ports

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup([plain.dup() for plain in sockets or () for _ in range(ACCEPTED_AT_ONCE)])
        for secured in self._ports.secured:
            listener: Any = TlsListener(secured, self._ports.certificates, self.protocol, backlog=BACKLOG)
            self.servers.append(listener)
        self.listening.set()

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol of a new connection that asyncio's own servers did not accept."""
        protocol: Any = self.config.http_protocol_class
        connection: asyncio.Protocol = protocol(
            config=self.config, server_state=self.server_state, app_state=self.lifespan.state
        )
        return connection

    async def main_loop(self) -> None:
        # Uvicorn's own loop would wake an idle node ten times a second.
        await self.stopping.wait()

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        # Skip uvicorn's signal handlers, because `jobguard_store.__main__` has installed its own.
        yield


class Server:
    def __init__(self, api: Api, server: _Uvicorn, running: asyncio.Task[None]) -> None:
        self._api = api
        self._server = server
        self._running = running
        self._slow_checks = asyncio.create_task(_close_slow_requests(server))

    async def stop(self) -> None:
        """End all streams, stop accepting connections, and give running calls a moment."""
        self._slow_checks.cancel()
        await self._api.end_streams()
        self._server.stopping.set()
        await self._running
        await self._api.grpc.stop()


async def _close_slow_requests(server: uvicorn.Server) -> None:
    while True:
        await asyncio.sleep(SLOW_CHECK_S)
        for connection in tuple(server.server_state.connections):
            # Only connections of the fast path have this method.
            if check := getattr(connection, "close_if_slow", None):
                check()


def bind(config: NodeConfig) -> ClientPorts:
    """Bind a socket for each of `config.listen_client_urls`. Raises StartupError."""
    ports = ClientPorts([], [], config.client_tls.serving())
    try:
        for url in config.listen_client_urls:
            where = address(url)
            (ports.secured if where.tls else ports.plain).append(bound(where.host, where.port))
    except OSError as error:
        ports.close()
        raise cannot_listen("--listen-client-urls", url, error) from None
    return ports


async def _protocol(node: Node) -> Any:
    """Return FastProtocol. If it fails with this uvicorn, note that on the node, and return uvicorn's own."""
    try:
        from jobguard_store.api import fast_path

        # On a loop of its own, because an error in a task that it leaves behind would end this process.
        await asyncio.to_thread(asyncio.run, fast_path.try_out())
    except Exception as error:  # noqa: BLE001 - an unknown uvicorn may raise anything
        log.warning(
            "uvicorn %s is not supported here (%s: %s). This node serves no gRPC clients, such as etcdctl."
            " It serves the others, but needs more CPU for each request and never closes incomplete ones:"
            " install a newer jobguard or an older uvicorn",
            uvicorn.__version__,
            type(error).__name__,
            error,
        )
        node.unsupported_uvicorn = uvicorn.__version__
        return "auto"
    return fast_path.FastProtocol


async def serve(node: Node, config: NodeConfig, ports: ClientPorts) -> Server:
    """Serve clients at `ports`. Raises StartupError if another process began to listen there after `bind`."""
    # This comes first, because the API copies what it notes on the node.
    protocol = await _protocol(node)
    api = Api(node, config.election_s, GrpcProcess(config.data_dir))
    server = _Uvicorn(
        uvicorn.Config(
            api,
            http=protocol,
            ws="none",
            lifespan="off",
            loop="none",
            interface="asgi3",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            backlog=BACKLOG,
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=STOP_GRACE_S,
        ),
        ports,
        node,
    )
    api.grpc.serve_api = server.protocol
    running = asyncio.create_task(server.serve(ports.plain))
    listening = asyncio.create_task(server.listening.wait())
    await asyncio.wait([running, listening], return_when=asyncio.FIRST_COMPLETED)
    if running.done():
        listening.cancel()
        try:
            await running
        except OSError as error:
            urls = ", ".join(config.listen_client_urls)
            raise cannot_listen("--listen-client-urls", urls, error) from None
    return Server(api, server, running)


class MetricsPorts:
    """Serves /metrics, /health and /version on ports of their own, for --listen-metrics-urls.

    Monitoring needs no client certificate there, and works even if clients use up all connections.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._servers: list[asyncio.Server] = []

    async def listen(self, urls: tuple[str, ...]) -> None:
        """Listen at all `urls`. If one of them fails, close all and raise StartupError."""
        for url in urls:
            where = address(url)
            try:
                self._servers.append(await asyncio.start_server(self._answer, where.host, where.port))
            except OSError as error:
                self.stop()
                raise cannot_listen("--listen-metrics-urls", url, error) from None

    def stop(self) -> None:
        for server in self._servers:
            server.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(METRICS_REQUEST_S):
                head = await reader.readuntil(b"\r\n\r\n")
                method, target, *_ = head.split(maxsplit=2)
                code, kind, body = await self._page(method, urlsplit(target))
                writer.write(
                    b"HTTP/1.1 %d %b\r\n%b: %b\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b"
                    % (code, HTTPStatus(code).phrase.encode(), *kind, len(body), body)
                )
                await writer.drain()
        except OSError, EOFError, TimeoutError, ValueError, asyncio.LimitOverrunError:
            # The client left, was too slow, or did not send an HTTP request.
            pass
        finally:
            writer.close()

    async def _page(self, method: bytes, target: tuple[bytes, bytes, bytes, bytes, bytes]) -> Page:
        page = PAGES.get(target[2].decode("latin-1"))
        if page is None:
            return HTTPStatus.NOT_FOUND, TEXT, b"404 page not found\n"
        if method != b"GET":
            return HTTPStatus.METHOD_NOT_ALLOWED, TEXT, b"Method Not Allowed\n"
        return await page(self._node, target[3])
