"""A server that answers with the given bytes."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from jobguard.etcd.http import Endpoint


@contextmanager
def answering(*pieces: bytes, close: bool = True) -> Iterator[Endpoint]:
    """Run a server that answers any request with these pieces, each in a packet of its own."""
    listener = socket.create_server(("127.0.0.1", 0))
    done = threading.Event()

    def serve() -> None:
        peer, _ = listener.accept()
        with peer:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.recv(65536)
            for piece in pieces:
                peer.sendall(piece)
            if not close:
                done.wait(60)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield Endpoint.parse(f"http://127.0.0.1:{listener.getsockname()[1]}")
    finally:
        done.set()
        thread.join()
        listener.close()
