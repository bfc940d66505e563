"""Start, kill and stop the processes of the demonstration, by the commands that a user would type.

These are three store nodes, two beats, two workers, the web UI and a broker.

Invariant: only processes that were started here are signalled, each by its own process group.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import urlopen

from jobguard.demo.broker import broker_command

STORES = ("store1", "store2", "store3")
BEATS = ("beat1", "beat2")
WORKERS = ("worker1", "worker2")
STOP_SECONDS = 15.0


class DemoError(Exception):
    """The demo cannot continue. The text names the process at fault, and quotes the end of its log."""


@dataclass(slots=True)
class DemoProcess:
    name: str
    command: Sequence[str]
    environment: dict[str, str]
    log: Path
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        # A session of its own has two effects. Ctrl-C reaches only the demonstration, which then stops its
        # processes in order. And a kill of the group includes pool processes, as the loss of a host would.
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                env={**os.environ, **self.environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.name} was never started"
        return self.process.pid

    def runs(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def signal_group(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def stop(self, deadline: float) -> None:
        """Wait for the process to end, at most until `deadline`. Kill what is left of its process group."""
        # The caller has sent SIGTERM before.
        if self.process is None:
            return
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(max(0.1, deadline - time.monotonic()))
        self.signal_group(signal.SIGKILL)
        self.process.wait()

    def end_of_log(self, lines: int = 12) -> str:
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return "\n".join(f"    {line}" for line in text.splitlines()[-lines:]) or "    (its log is empty)"


@dataclass(slots=True, kw_only=True)
class DemoSystem:
    """All processes of one demonstration, with a folder for their data and logs."""

    folder: Path
    broker: str | None = None
    period_seconds: float = 10.0
    session_ttl: int = 5
    processes: dict[str, DemoProcess] = field(default_factory=dict)
    endpoints: dict[str, str] = field(default_factory=dict)
    web_url: str = ""
    web_token: str = ""

    def __post_init__(self) -> None:
        ports = free_ports(8)
        clients = ports[:3]
        peers = ports[3:6]
        (web, broker_port) = ports[6:]
        cluster = ",".join(f"{n}=http://127.0.0.1:{p}" for n, p in zip(STORES, peers, strict=True))
        self.endpoints = {
            store: f"http://127.0.0.1:{port}" for store, port in zip(STORES, clients, strict=True)
        }
        self.web_url = f"http://127.0.0.1:{web}"
        if self.broker is None:
            self._add("broker", broker_command(broker_port, self.folder))
            self.broker = f"redis://127.0.0.1:{broker_port}/0"
        for store, client, peer in zip(STORES, clients, peers, strict=True):
            self._add(
                store,
                _module(
                    "jobguard_store",
                    *("--name", store),
                    *("--data-dir", str(self.folder / f"{store}.jobguard")),
                    *("--listen-client-urls", f"http://127.0.0.1:{client}"),
                    *("--listen-peer-urls", f"http://127.0.0.1:{peer}"),
                    *("--initial-cluster", cluster),
                ),
            )
        for beat in BEATS:
            self._add(beat, _celery("beat", "--loglevel", "INFO", "--schedule", str(self.folder / beat)))
        for worker in WORKERS:
            self._add(
                worker,
                _celery("worker", "--loglevel", "INFO", "--hostname", f"{worker}@%h", "--concurrency", "2"),
            )
        self._add(
            "web",
            _module(
                "gunicorn",
                *("--bind", f"127.0.0.1:{web}", "--threads", "16", "--no-control-socket"),
                "jobguard_webui:create_app()",
            ),
        )

    def start(self) -> Iterator[str]:
        """Start all processes, and yield a line about each. At the end, the store and the web UI answer."""
        self.folder.mkdir(parents=True, exist_ok=True)
        if "broker" in self.processes:
            yield self._launched("broker", str(self.broker))
        self._await_port("broker", str(self.broker))
        for store in STORES:
            yield self._launched(store, self.endpoints[store])
        for store in STORES:
            self._await_url(store, f"{self.endpoints[store]}/health")
        for name in (*WORKERS, *BEATS, "web"):
            yield self._launched(name, f"log in {self.processes[name].log}")
        self._await_url("web", f"{self.web_url}/livez")

    def _launched(self, name: str, details: str) -> str:
        self.launch(name)
        return f"{name:9} pid {self.processes[name].pid:<8} {details}"

    def kill(self, name: str) -> None:
        """Kill a process and its pool processes at once, as if its host had lost power."""
        killed = self.processes[name]
        killed.signal_group(signal.SIGKILL)
        assert killed.process is not None
        killed.process.wait()

    def require_all(self, absent: Sequence[str] = ()) -> None:
        """Raise DemoError if a process has ended by itself, unless it is in `absent`."""
        for name, child in self.processes.items():
            if name not in absent and child.process is not None and not child.runs():
                raise DemoError(
                    f"{name} ended by itself with status {child.process.returncode}:\n{child.end_of_log()}"
                )

    def name_of(self, pid: int) -> str | None:
        """Return the name of the process with this pid, or of the worker that a pool process belongs to."""
        try:
            session = os.getsid(pid)
        except ProcessLookupError:
            return None
        return next(
            (n for n, child in self.processes.items() if child.process and child.pid == session), None
        )

    @property
    def pids(self) -> str:
        return ", ".join(f"{name} {process.pid}" for name, process in self.processes.items())

    @property
    def client_environment(self) -> dict[str, str]:
        return {"JOBGUARD_ENDPOINTS": ",".join(self.endpoints.values()), "JOBGUARD_NAMESPACE": "demo"}

    def _add(self, name: str, command: Sequence[str]) -> None:
        environment = {
            **self.client_environment,
            # The user's shell may switch jobguard off.
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_SESSION_TTL": str(self.session_ttl),
            "JOBGUARD_DEMO_NAME": name,
            "JOBGUARD_DEMO_BROKER": str(self.broker),
            "JOBGUARD_DEMO_OUTBOX": str(self.folder / "outbox.sqlite"),
            "JOBGUARD_DEMO_PERIOD": str(self.period_seconds),
            "JOBGUARD_WEB_TOKEN": self.web_token,
            "PYTHONUNBUFFERED": "1",
        }
        self.processes[name] = DemoProcess(name, command, environment, self.folder / f"{name}.log")

    def launch(self, name: str) -> None:
        try:
            self.processes[name].start()
        except OSError as error:
            raise DemoError(f"{name} could not be started: {error}") from error

    def _await_port(self, name: str, url: str) -> None:
        parts = urlsplit(url)
        address = (
            parts.hostname or "127.0.0.1",
            parts.port or (5672 if parts.scheme.startswith("amqp") else 6379),
        )

        def connects() -> bool:
            with closing(socket.create_connection(address, timeout=1.0)):
                return True

        self._await(name, connects, f"{url} to accept connections")

    def _await_url(self, name: str, url: str) -> None:
        def answers() -> bool:
            try:
                with urlopen(url, timeout=2.0) as answer:
                    return bool(answer.status == 200)
            except HTTPError as refusal:
                refusal.close()
                raise

        self._await(name, answers, f"{url} to answer")

    def _await(self, name: str, condition: Callable[[], bool], what: str, seconds: float = 60.0) -> None:
        deadline = time.monotonic() + seconds
        while True:
            try:
                if condition():
                    return
            except OSError:
                pass
            self.require_all()
            if time.monotonic() > deadline:
                log = self.processes[name].end_of_log() if name in self.processes else ""
                raise DemoError(f"waited {seconds:.0f} s for {what}; the log of {name} ends with:\n{log}")
            time.sleep(0.1)


def _stop_in_order(processes: Mapping[str, DemoProcess]) -> None:
    deadline = time.monotonic() + STOP_SECONDS
    clients = [name for name in processes if name not in (*STORES, "broker")]
    for names in (clients, STORES, ("broker",)):
        group = [processes[name] for name in names if name in processes]
        for process in group:
            if process.runs():
                # Only the main process gets the signal, because it stops its pool processes it
                os.kill(process.pid, signal.SIGTERM)
        for process in group:
            process.stop(deadline)


@contextmanager
def stopped_at_the_end(processes: Mapping[str, DemoProcess]) -> Iterator[None]:
    """Stop the processes when the `with` block ends, also after an error or a signal."""
    # SIGTERM and SIGHUP end the demonstration as Ctrl-C does.
    also = (signal.SIGTERM, signal.SIGHUP)
    previous = {number: signal.signal(number, signal.default_int_handler) for number in also}
    try:
        yield
    finally:
        for number in (signal.SIGINT, *also):
            # A second Ctrl-C must not leave processes behind.
            signal.signal(number, signal.SIG_IGN)
        _stop_in_order(processes)
        for number, handler in {**previous, signal.SIGINT: signal.default_int_handler}.items():
            signal.signal(number, handler)


def free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [bound.getsockname()[1] for bound in sockets]
    finally:
        for listener in sockets:
            listener.close()


def _module(name: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", name, *arguments]


def _celery(*arguments: str) -> list[str]:
    return _module("celery", "--app", "jobguard.demo.app", *arguments)
