"""A real HTTP receiver on loopback, which a test can take away for a while."""

import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.harness.ports import free_ports
lazy from tests.harness.certificates import Pair


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: dict[str, str]  # with names in lower case
    body: bytes
    at: float = field(default_factory=time.time, compare=False)


@dataclass
class Receiver:
    """Collects requests, and answers them with `status` and `body`, or with 400 if they contain `refuses`."""

    port: int
    status: int = 200
    body: bytes = b""
    refuses: bytes = b""
    location: str = ""
    retry_after: str = ""
    free: threading.Semaphore | None = None  # if set, each answer waits for it
    certificate: Pair | None = None
    requests: list[Request] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"{'https' if self.certificate else 'http'}://127.0.0.1:{self.port}"

    @contextmanager
    def listening(self) -> Iterator[None]:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def answer(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                headers = {name.lower(): value for name, value in self.headers.items()}
                receiver.requests.append(Request(self.command, self.path, headers, body))
                if receiver.free:
                    receiver.free.acquire(timeout=60)
                self.send_response(400 if receiver.refuses and receiver.refuses in body else receiver.status)
                if receiver.retry_after:
                    self.send_header("Retry-After", receiver.retry_after)
                if receiver.location:
                    self.send_header("Location", receiver.location)
                self.send_header("Content-Length", str(len(receiver.body)))
                # The caller of a receiver that hangs may have given up.
                with suppress(ConnectionError):
                    self.end_headers()
                    self.wfile.write(receiver.body)

            do_GET = do_POST = answer

            def log_message(self, format: str, *args: object) -> None:
                """Say nothing."""

        server = ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        if self.certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.certificate.cert, self.certificate.key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
            server.server_close()


@contextmanager
def receiver() -> Iterator[Receiver]:
    (port,) = free_ports(1)
    made = Receiver(port)
    with made.listening():
        yield made
