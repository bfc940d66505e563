"""A proxy on loopback that delays all data, as the way to another host does, and counts the round trips."""

import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit


class Network:
    """Clients connect to `url`. Each answer that follows a client's data counts as a round trip."""

    def __init__(self, target: str, delay_s: float) -> None:
        self.round_trips = self.answered_bytes = 0
        self._delay_s, self._port = delay_s, urlsplit(target).port or 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = target.replace(f":{self._port}", f":{self._listener.getsockname()[1]}")
        self._selector = selectors.SelectSelector()  # the others round a timeout up to milliseconds
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._on_the_way: deque[tuple[float, socket.socket, bytes]] = deque()
        self._asked: set[socket.socket] = set()  # the server's ends that owe an answer

    def serve(self, until: threading.Event) -> None:
        while not until.is_set():
            pause_s = self._on_the_way[0][0] - time.monotonic() if self._on_the_way else 0.1
            for key, _ in self._selector.select(max(pause_s, 0.0)):
                self._receive(*key.data) if key.data else self._accept()
            while self._on_the_way and self._on_the_way[0][0] <= time.monotonic():
                _, receiver, data = self._on_the_way.popleft()
                with suppress(OSError):  # it has closed its end, and its reader notices that
                    receiver.sendall(data) if data else receiver.shutdown(socket.SHUT_RDWR)
        for key in self._selector.get_map().values():
            (key.data[0] if key.data else self._listener).close()

    def _accept(self) -> None:
        client, server = self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._port))
        for sender, receiver in ((client, server), (server, client)):
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(sender, selectors.EVENT_READ, (sender, receiver, sender is client))

    def _receive(self, sender: socket.socket, receiver: socket.socket, from_client: bool) -> None:
        try:
            data = sender.recv(1 << 16)
        except OSError:
            data = b""
        if not data:
            self._selector.unregister(sender)
            sender.close()
        elif from_client:
            self._asked.add(receiver)
        elif sender in self._asked:
            self._asked.remove(sender)
            self.round_trips += 1
        self.answered_bytes += 0 if from_client else len(data)
        self._on_the_way.append((time.monotonic() + self._delay_s / 2, receiver, data))


@contextmanager
def delayed(target: str, delay_s: float) -> Iterator[Network]:
    network, until = Network(target, delay_s), threading.Event()
    thread = threading.Thread(target=network.serve, args=(until,))
    thread.start()
    try:
        yield network
    finally:
        until.set()
        thread.join()
