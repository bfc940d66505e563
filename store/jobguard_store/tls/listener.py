"""Listen for TLS connections, and hand each to its protocol once the handshake has succeeded.

Unlike asyncio's own server, this one uses the newest TLS context for each handshake. So a replaced
certificate or authority takes effect with the next connection, and no earlier session is resumed.

Invariant: a client that does not finish its handshake delays no other, and is disconnected after HANDSHAKE_S.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial

from jobguard.etcd.tls import Certificates, explained
from jobguard_store.tls.send_handshake_alert import handshake_socket

log = logging.getLogger("jobguard_store.doors")

HANDSHAKE_S = 5.0
HANDSHAKES_MAX = 1024  # one more ends the oldest, so clients that stay silent cannot block the port
ACCEPT_AGAIN_S = 1.0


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


class TlsListener:
    """A server for TLS connections. Creating it raises OSError if it cannot listen."""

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
        self._handshakes: dict[asyncio.Task[None], None] = {}  # in the order in which they began
        self._closed = False
        listener.setblocking(False)
        listener.listen(backlog)
        self._listen()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._listener)
            self._listener.close()
        for handshake in self._handshakes:
            handshake.cancel()

    async def wait_closed(self) -> None:
        """Do nothing. Uvicorn calls this on every server that it stops."""

    def _listen(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        try:
            connection, remote = self._listener.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except (
            OSError
        ) as error:  # probably too many open files; without a pause this would run in a busy loop
            log.warning("cannot accept a connection: %s", error.strerror)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(ACCEPT_AGAIN_S, self._listen)
            return
        connection.setblocking(False)
        if len(self._handshakes) >= self._handshakes_max:
            next(iter(self._handshakes)).cancel()
        handshake = self._loop.create_task(self._shake_hands(connection, f"{remote[0]}:{remote[1]}"))
        self._handshakes[handshake] = None
        handshake.add_done_callback(partial(self._ended, connection))

    def _ended(self, connection: socket.socket, handshake: asyncio.Task[None]) -> None:
        del self._handshakes[handshake]
        if (
            handshake.cancelled()
        ):  # perhaps before the task started, so that only this can close the connection
            connection.close()

    async def _shake_hands(self, connection: socket.socket, remote: str) -> None:
        handshake_socket.set(connection)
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
        except OSError as error:  # it took too long or left, as the probes of load balancers do
            log.info("a connection from %s ended before its handshake: %s", remote, error)
            connection.close()
