"""A proxy between client and store that can lose answers, freeze, or cut connections."""

import math
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock
from urllib.parse import urlsplit

_UPKEEP_FIRST = b"\0\0\0\6upkeep"  # PostgreSQL has done nothing, and the client sends its request again


class Proxy:
    """Forwards one request at a time per connection, and lists their paths in `seen`."""

    def __init__(self, target: str) -> None:
        parts = urlsplit(target)
        self._target = (parts.hostname, parts.port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(None)
        self.url = target.replace(f":{parts.port}", f":{self._listener.getsockname()[1]}")
        self.seen: list[str] = []
        self._lose = 0
        self._thawed = threading.Event()
        self._thawed.set()
        self._sockets: list[socket.socket] = [self._listener]
        self._changing = threading.Lock()
        self._closed = False
        self._start(self._accept)

    def lose(self, answers: int) -> None:
        """Drop the answers to the next requests, which the store still gets."""
        with self._changing:
            self._lose = answers

    def freeze(self) -> None:
        """Forward nothing, but keep all connections open."""
        self._thawed.clear()

    def thaw(self) -> None:
        self._thawed.set()

    def cut(self) -> None:
        """Break all connections."""
        for each in self._sockets[1:]:
            _break(each)

    def close(self) -> None:
        self._thawed.set()
        with self._changing:
            self._closed = True
        for each in self._sockets:
            _break(each)
            each.close()

    def _start(self, work: object, *args: object) -> None:
        threading.Thread(target=work, args=args, daemon=True).start()  # type: ignore[arg-type]

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:  # closed
                return
            server = socket.create_connection(self._target, timeout=None)
            client.settimeout(None)  # the process may have another default
            with self._changing:
                if self._closed:  # the client connected just before the listener closed
                    client.close()
                    server.close()
                    return
                self._sockets += [client, server]
            self._start(self._serve, client, server)

    def _serve(self, client: socket.socket, server: socket.socket) -> None:
        losing = threading.Event()
        unanswered: list[str] = []
        self._start(self._answers, client, server, losing, unanswered)
        try:
            while request := client.recv(65536):
                self._thawed.wait()
                if path := _path(request):
                    self.seen.append(path)
                    unanswered.append(path)
                    with self._changing:
                        if self._lose:
                            self._lose -= 1
                            losing.set()
                server.sendall(request)
        except OSError:
            pass
        finally:
            _break(server)

    def _answers(
        self, client: socket.socket, server: socket.socket, losing: threading.Event, unanswered: list[str]
    ) -> None:
        try:
            while answer := server.recv(65536):
                self._thawed.wait()
                if unanswered and (path := unanswered.pop()) and _UPKEEP_FIRST in answer:
                    self._take_back(path, losing)
                if losing.is_set():
                    break
                client.sendall(answer)
        except OSError:
            pass
        finally:
            _break(client)
            _break(server)

    def _take_back(self, path: str, losing: threading.Event) -> None:
        """Do not count a request, and lose the answer to its repetition instead."""
        with self._changing:
            if places := [place for place, each in enumerate(self.seen) if each == path]:
                del self.seen[places[-1]]
            self._lose += losing.is_set()
            losing.clear()


def _path(request: bytes) -> str:
    """Return the path of a request that begins here. The polls of a watch in PostgreSQL do not count."""
    if request.startswith(b"POST "):
        return request.split(b" ")[1].decode()
    found = re.search(rb"SELECT set_config\('jobguard.answer', jobguard.answer\('(?!watch)(\w+)'", request)
    kind = found[1].decode() if found else ""
    return (
        kind and f"/v3/{'lease' if kind in ('grant', 'revoke', 'keepalive', 'timetolive') else 'kv'}/{kind}"
    )


def _break(each: socket.socket) -> None:
    try:
        each.shutdown(socket.SHUT_RDWR)
    except OSError:
        return


@contextmanager
def proxied(target: str) -> Iterator[Proxy]:
    proxy = Proxy(target)
    try:
        # A poll does not show which request it stands for, so this process sends none meanwhile.
        with mock.patch("jobguard.postgres.repeats.STILL_S", math.inf):
            yield proxy
    finally:
        proxy.close()
