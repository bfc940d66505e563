"""Run Debian's RabbitMQ for tests, with ports, files and an Erlang port mapper of its own."""

import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Any

from amqp.exceptions import NotFound
from kombu import Connection, pools

from tests.harness import debian
from tests.harness.patience import OutOfTime
from tests.harness.ports import free_ports

_START_S = 200.0
_NO_BUSY_WAIT = "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
_PUBLISH = b"\x00\x3c\x00\x28"  # the class and the method of basic.publish
_TASK = b"\x04task"  # a header that Celery gives its tasks, and no ping

# Debian's `erl` looks below /usr. This one looks where it was unpacked.
_ERL = """#!/bin/sh
export ROOTDIR={root} BINDIR={bin} EMU=beam PROGNAME=erl
exec {bin}/erlexec "$@"
"""


@dataclass(frozen=True)
class Broker:
    url: str
    # The node leads this process group.
    pid: int
    _ctl: Path
    _environment: dict[str, str]

    def control(self, *command: str) -> None:
        subprocess.run(
            [str(self._ctl), *command], env=self._environment, check=True, timeout=120, capture_output=True
        )


@contextmanager
def running(directory: Path) -> Iterator[Broker]:
    """Run a broker with its files below `directory`, and wait until it answers."""
    with cluster(directory, 1) as (broker,):
        yield broker


@contextmanager
def cluster(directory: Path, size: int) -> Iterator[list[Broker]]:
    """Run the nodes of one broker. Each starts when the one before it answers, and joins the first."""
    lib = debian.program(*debian.RABBITMQ)
    (erts,) = (lib / "erlang").glob("erts-*")
    (server,) = (lib / "rabbitmq" / "lib").glob("rabbitmq_server-*")
    mapper, *ports = free_ports(1 + 2 * size)
    erl = directory / "bin" / "erl"
    erl.parent.mkdir(parents=True)
    erl.write_text(_ERL.format(root=lib / "erlang", bin=erts / "bin"))
    erl.chmod(0o700)
    (directory / "plugins").write_text("[].")
    (directory / "rabbitmq.conf").write_text(
        f"cluster_formation.classic_config.nodes.1 = test{ports[0]}@localhost\n"
    )
    environment = {
        **os.environ,
        "PATH": f"{erl.parent}:{os.environ['PATH']}",
        "HOME": str(directory),
        "LD_LIBRARY_PATH": str(lib / "x86_64-linux-gnu"),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(mapper),
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        "RABBITMQ_LOG_BASE": str(directory / "logs"),
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
            f"-start_epmd false -kernel inet_dist_use_interface {{127,0,0,1}} {_NO_BUSY_WAIT}"
        ),
        "RABBITMQ_CTL_ERL_ARGS": _NO_BUSY_WAIT,
    }
    started = []

    def start(command: list[str], log: Path, variables: dict[str, str]) -> int:
        with log.open("wb") as output:
            process = subprocess.Popen(command, env=variables, stdout=output, stderr=output, process_group=0)
        started.append(process)
        return process.pid

    def node(port: int, distribution: int) -> Broker:
        own = environment | {
            "RABBITMQ_NODENAME": f"test{port}@localhost",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(distribution),
        }
        log = directory / f"log-{port}"
        pid = start([str(server / "sbin" / "rabbitmq-server")], log, own)
        url = f"amqp://guest:guest@127.0.0.1:{port}//"
        _wait_until_it_answers(url, log)
        return Broker(url, pid, server / "sbin" / "rabbitmqctl", own)

    try:
        epmd = [str(erts / "bin" / "epmd"), "-port", str(mapper), "-address", "127.0.0.1"]
        start(epmd, directory / "log-epmd", environment)
        yield list(map(node, ports[:size], ports[size:]))
    finally:
        for process in reversed(started):
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(60)


class ConfirmLost:
    """A proxy that forwards the first task to the broker, but loses the broker's confirmation."""

    def __init__(self, broker: str) -> None:
        self._broker = Connection(broker)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._lost = False
        self._thread = Thread(target=self._accept, daemon=True)

    def __enter__(self) -> str:
        self._thread.start()
        return f"amqp://guest:guest@127.0.0.1:{self._listener.getsockname()[1]}//"

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while True:
                client, _ = self._listener.accept()
                Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        address = (self._broker.hostname, int(self._broker.port or 0))
        published = False
        with client, socket.create_connection(address) as server, suppress(OSError):
            while True:
                for source in select.select([client, server], [], [])[0]:
                    data = source.recv(1 << 16)
                    if not data or (published and source is server):
                        return
                    if source is client and not self._lost and _PUBLISH in data and _TASK in data:
                        published = self._lost = True
                    (server if source is client else client).sendall(data)


def delete_queue(url: str, name: str) -> None:
    """Delete a queue with its messages, also those that a killed worker has not acknowledged."""
    with Connection(url) as connection:
        connection.default_channel.queue_delete(name)
    # All apps of a process share these connections. Each declares a queue only once, so the broker would drop
    # what it sends before a worker has declared the queue again.
    for pool in pools.connections.values():
        for pooled in list(pool._resource.queue):
            if isinstance(pooled, Connection):
                pooled.declared_entities.clear()


def headers(url: str, queue: str) -> list[dict[str, Any]]:
    """Return the headers of the waiting messages, oldest first. The messages stay in the queue."""
    with Connection(url) as connection:
        channel = connection.default_channel
        try:
            waiting = list(iter(lambda: channel.basic_get(queue), None))
        except NotFound:
            return []  # the first message creates the queue
        return [message.properties["application_headers"] for message in waiting]


def _wait_until_it_answers(url: str, log: Path) -> None:
    deadline = time.monotonic() + _START_S
    while True:
        try:
            with Connection(url, connect_timeout=10) as connection:
                connection.connect()
        except OSError as error:
            if time.monotonic() > deadline:
                raise OutOfTime(f"RabbitMQ does not answer: {error}\n{log.read_text()[-2000:]}") from error
            time.sleep(0.1)
        else:
            return
