"""Talk to a node over a bare socket."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from tests.harness.patience import ANSWER_S
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside


@contextmanager
def connected(inside: Inside) -> Iterator[tuple[socket.socket, Any]]:
    """Connect to the node. Yields the client's socket, and the node's protocol for it."""
    with closing(link_to(inside)) as link:
        ours = link.getsockname()
        found = eventually(
            lambda: [connection for connection in open_connections(inside) if connection.client == ours],
            what="its connection",
        )
        yield link, found[0]


def link_to(inside: Inside) -> socket.socket:
    host, _, port = inside.url.removeprefix("http://").partition(":")
    return socket.create_connection((host, int(port)), timeout=ANSWER_S)


def open_connections(inside: Inside) -> list[Any]:
    return inside.see(lambda: list(inside.server._server.server_state.connections))


def request(path: str, message: object) -> bytes:
    body = json.dumps(message).encode()
    return b"POST %b HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (path.encode(), len(body), body)
