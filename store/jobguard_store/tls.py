"""Check the TLS flags, load the certificates that they name, and listen for encrypted connections.

Invariant: a forgotten flag is an error at startup. It never turns TLS off, or lets anyone in without a
certificate.
"""

import asyncio
import contextlib
import logging
import select
import socket
import ssl
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

from jobguard.etcd.tls import Certificates, UnusableCertificate, explained
from jobguard_store.errors import StartupError

log = logging.getLogger("jobguard_store.doors")

HANDSHAKE_S = 5.0
# One more handshake ends the oldest, so that clients that stay silent cannot block the port.
HANDSHAKES_MAX = 1024
ACCEPT_AGAIN_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """The certificate files for connections with clients, or for those with peers.

    If `cacert` is given, each client or peer needs a certificate that this authority has signed. If
    `allowed_cn` is given, that certificate must have this common name.
    """

    cert: str = ""
    key: str = ""
    cacert: str = ""
    allowed_cn: str = ""

    def serving(self) -> Certificates:
        """Load the certificates for accepting connections. Raises StartupError."""
        return self._certificates(AlertingContext)

    def connecting(self) -> Certificates:
        """Load the certificates for opening connections. Raises StartupError."""
        return self._certificates(None)

    def _certificates(self, server: type[ssl.SSLContext] | None) -> Certificates:
        try:
            return Certificates(
                server=server, cert=self.cert or None, key=self.key or None, cacert=self.cacert or None
            )
        except UnusableCertificate as error:
            raise StartupError(f"{error}.") from None


NO_TLS = TlsFiles()


class PeerTls:
    """The certificates for connections with peers. Creating it raises StartupError if a file is bad."""

    def __init__(self, files: TlsFiles = NO_TLS) -> None:
        self.serving = files.serving()
        self.allowed_cn = files.allowed_cn
        self._connecting = files.connecting()

    def context(self, *, tls: bool) -> ssl.SSLContext | None:
        """Return the TLS context for connecting to a peer, or None if the peer's URL is http."""
        return self._connecting.context() if tls else None

    def objection(self, stream: asyncio.BaseTransport) -> str:
        """Return why a peer must not connect, or an empty string if it may.

        The peer's certificate must have the common name that --peer-cert-allowed-cn requires.
        """
        if not self.allowed_cn:
            return ""
        shown = stream.get_extra_info("peercert") or {}
        names = [value for part in shown.get("subject", ()) for kind, value in part if kind == "commonName"]
        if self.allowed_cn in names:
            return ""
        return f"the common name of its certificate is {', '.join(names) or 'missing'}"


def tls_files(
    urls: Sequence[str],
    *,
    prefix: str,
    cert: str,
    key: str,
    cacert: str,
    client_auth: bool,
    allowed_cn: str = "",
) -> TlsFiles:
    """Check the TLS flags for clients, or those for peers, and return the files that they name.

    `prefix` is "peer-" for the flags about peers, otherwise empty. Raises StartupError if the flags do not
    fit each other or the `urls` to listen on.
    """
    listen = f"--listen-{'peer' if prefix else 'client'}-urls"
    given = {
        f"--{prefix}cert-file": cert,
        f"--{prefix}key-file": key,
        f"--{prefix}trusted-ca-file": cacert,
        f"--{prefix}client-cert-auth": client_auth,
        f"--{prefix}cert-allowed-cn": allowed_cn,
    }
    first = next((flag for flag, value in given.items() if value), None)
    if secured := next((url for url in urls if url.startswith("https:")), None):
        for flag in (f"--{prefix}cert-file", f"--{prefix}key-file"):
            if not given[flag]:
                raise StartupError(f"{listen} {secured} needs a {flag}.")
    elif first is not None:
        raise StartupError(f"{first} is given, but {listen} {','.join(urls)} is not https.")
    if not cacert and (client_auth or allowed_cn):
        flag = f"--{prefix}client-cert-auth" if client_auth else f"--{prefix}cert-allowed-cn"
        raise StartupError(
            f"{flag} needs a --{prefix}trusted-ca-file, which says whose certificates are valid."
        )
    if prefix and cacert and (plain := next((url for url in urls if not url.startswith("https:")), None)):
        raise StartupError(
            f"{listen} {plain} is not https, so peers could connect there without a certificate."
        )
    # As in etcd, a --trusted-ca-file makes certificates mandatory, even without --client-cert-auth.
    return TlsFiles(cert=cert, key=key, cacert=cacert, allowed_cn=allowed_cn)


# --- listening ----------------------------------------------------------------------------------------------


def bound(host: str, port: int) -> socket.socket:
    """Bind a socket to an address, without listening yet. Raises OSError.

    `::` stands for all addresses, also those of IPv4, and also on a host that has no IPv6.
    """
    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"
    family, kind, protocol, _, location = socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if host == "::":
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(location)
    except OSError:
        listener.close()
        raise
    return listener


def _has_hung_up(connection: socket.socket) -> bool:
    poll = select.poll()
    # Only Linux reports a close that follows unread data.
    poll.register(connection, getattr(select, "POLLRDHUP", 0))
    return bool(poll.poll(0))


class TlsListener:
    """A server for TLS connections. Creating it raises OSError if it cannot listen.

    Unlike asyncio's own server, it uses the newest TLS context for each handshake. So a replaced certificate
    or authority takes effect with the next connection, and no earlier session is resumed.

    Invariant: a client that does not finish its handshake delays no other, and is disconnected after
    HANDSHAKE_S.
    """

    def __init__(
        self,
        listener: socket.socket,
        certificates: Certificates,
        protocol: Callable[[], asyncio.BaseProtocol],
        *,
        backlog: int = 100,
        handshakes_max: int = HANDSHAKES_MAX,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._certificates = certificates
        self._protocol = protocol
        self._handshakes_max = handshakes_max
        # This dict is a set that keeps the order in which the handshakes began.
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._waiting: list[tuple[socket.socket, str]] = []
        self._closed = False
        listener.setblocking(False)
        listener.listen(backlog)
        self._listen()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._listener)
            self._listener.close()
        while self._waiting:
            self._waiting.pop()[0].close()
        for handshake in self._handshakes:
            handshake.cancel()

    async def wait_closed(self) -> None:
        """Do nothing. Uvicorn calls this on every server that it stops."""

    def _listen(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        while len(self._waiting) < self._handshakes_max:
            try:
                connection, remote = self._listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                # Probably too many files are open. Without a pause, this would be a busy loop.
                log.warning("cannot accept a connection: %s", error.strerror)
                self._loop.remove_reader(self._listener)
                self._loop.call_later(ACCEPT_AGAIN_S, self._listen)
                return
            if not self._waiting:
                self._loop.call_soon(self._begin_newest)
            self._waiting.append((connection, f"{remote[0]}:{remote[1]}"))

    def _begin_newest(self) -> None:
        """Begin one handshake in each round of the event loop.

        In a crowd, the oldest caller is about to hang up. Serving it first would waste every handshake.
        """
        if not self._waiting:
            return
        connection, remote = self._waiting.pop()
        if self._waiting:
            self._loop.call_soon(self._begin_newest)
        if _has_hung_up(connection):
            log.info("a connection from %s ended before its handshake", remote)
            connection.close()
            return
        connection.setblocking(False)
        if len(self._handshakes) >= self._handshakes_max:
            next(iter(self._handshakes)).cancel()
        handshake = self._loop.create_task(self._shake_hands(connection, remote))
        self._handshakes[handshake] = None
        handshake.add_done_callback(partial(self._ended, connection))

    def _ended(self, connection: socket.socket, handshake: asyncio.Task[None]) -> None:
        del self._handshakes[handshake]
        # The task may have been cancelled before it started, so it cannot close the connection itself.
        if handshake.cancelled():
            connection.close()

    async def _shake_hands(self, connection: socket.socket, remote: str) -> None:
        _handshake_socket.set(connection)
        try:
            await self._loop.connect_accepted_socket(
                self._protocol,
                connection,
                ssl=self._certificates.context(),
                ssl_handshake_timeout=HANDSHAKE_S,
            )
        except ssl.SSLError as error:
            log.warning("refused a connection from %s: %s", remote, explained(error))
            connection.close()
        except OSError as error:
            # The client took too long, or left as the probes of load balancers do.
            log.info("a connection from %s ended before its handshake: %s", remote, error)
            connection.close()


# --- the alert of a failed handshake ------------------------------------------------------------------------
# asyncio and uvloop close the connection without sending the alert that OpenSSL has written. Then a client
# whose certificate is rejected would take the node for dead. It also would not know that its request was not
# read: in TLS 1.3, it has sent the request before the server checks the certificate.

_handshake_socket: ContextVar[socket.socket] = ContextVar("handshake_socket")
"""The socket of the handshake that the current task makes; the task must set it before."""


class _Handshake(ssl.SSLObject):
    connection: socket.socket
    outgoing: ssl.MemoryBIO

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except ssl.SSLError:
            # The client may have left, or may not read.
            with contextlib.suppress(OSError):
                self.connection.send(self.outgoing.read())
            raise


class AlertingContext(ssl.SSLContext):
    """A server's TLS context that sends the TLS alert to the client if a handshake fails."""

    sslobject_class = _Handshake

    def __init__(self, protocol: int) -> None:
        # Clients that offer HTTP/1.1 get it. gRPC clients offer only h2, and newer ones disconnect if it is
        # not chosen.
        self.set_alpn_protocols(["http/1.1", "h2"])

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        handshake = super().wrap_bio(incoming, outgoing, server_side, server_hostname, session)
        assert isinstance(handshake, _Handshake)
        handshake.connection = _handshake_socket.get()
        handshake.outgoing = outgoing
        return handshake
