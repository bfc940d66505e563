"""Run a Redis-compatible server for tests, which may pause or kill it."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import redis

from tests.harness import redis_program
from tests.harness.missing import HAS_PROC, MissingProgram
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import free_ports, own_ports
from tests.harness.stores import eventually


@dataclass(frozen=True)
class Broker:
    url: str
    pid: int


class Server:
    """A server on loopback with its files in `directory`. It saves nothing, unless `config` says so.

    With the lines of a `sentinel`'s configuration, it is a sentinel.
    """

    def __init__(
        self, directory: Path, port: int, config: dict[str, object] | None = None, sentinel: str = ""
    ) -> None:
        self._sentinel = sentinel
        self._directory = directory
        self._port = port
        self._config = {"port": port, "bind": "127.0.0.1", "save": "", **(config or {})}
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> int:
        """Start the server, wait until it answers, and return its pid."""
        options = [word for name, value in self._config.items() for word in (f"--{name}", str(value))]
        self._directory.mkdir(parents=True, exist_ok=True)
        if self._sentinel:
            (self._directory / "sentinel.conf").write_text(self._sentinel)
            options = ["sentinel.conf", "--sentinel", *options]
        log = self._directory / "redis.log"
        password = str(self._config.get("requirepass", ""))
        with log.open("ab") as output:
            command = [redis_program.program(), *options]
            process = subprocess.Popen(command, cwd=self._directory, stdout=output, stderr=output)
        self._process = process

        def answers() -> bool:
            assert process.poll() is None, log.read_text()
            try:
                with redis.Redis.from_url(f"redis://:{password}@127.0.0.1:{self._port}") as connection:
                    return bool(connection.ping())
            except redis.ConnectionError, redis.TimeoutError:
                return False

        eventually(answers, PATIENCE_S, "the broker's start")
        return process.pid

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(PATIENCE_S)


@contextmanager
def running(directory: Path, config: dict[str, object] | None = None, port: int = 0) -> Iterator[Broker]:
    """Run a server with its files below `directory`, by default on a free port."""
    port = port or free_ports(1)[0]
    server = Server(directory, port, config)
    try:
        yield Broker(f"redis://127.0.0.1:{port}/0", server.start())
    finally:
        server.kill()


def clients_of_other_processes(broker: redis.Redis) -> list[dict[str, str]]:
    ours = own_ports()
    return [client for client in broker.client_list() if int(client["addr"].rpartition(":")[2]) not in ours]


def is_running(pid: int) -> bool:
    """Whether the process exists and is not a zombie."""
    if not HAS_PROC:
        raise MissingProgram("This machine has no /proc")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False
