"""Run real stores for tests: jobguard's own and real etcd, with one node or several.

A test can kill, pause and restart each node. Every process is stopped by its own id.
"""

import json
import os
import shutil
import signal
import ssl
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import Any, Literal, get_args

from tests.harness import debian, forked
from tests.harness.certificates import Tls
from tests.harness.folders import ON_DISK
from tests.harness.gateway import Gateway
from tests.harness.patience import ANSWER_S, OutOfTime
from tests.harness.ports import free_ports

# "etcd34" and "etcd-now" are Debian's builds. "etcd" is 3.5.1, and is only for tests/parity, which says why.
# "in-memory" is the store of users' isolated tests.
Kind = Literal["jobguard", "etcd", "etcd34", "etcd-now", "postgres", "in-memory"]
KINDS: tuple[Kind, ...] = ("jobguard", "etcd-now")
# The client promises to work also with etcd 3.4.
CLIENTS_KINDS: tuple[Kind, ...] = (*KINDS, "etcd34", "postgres", "in-memory")
CHAOS_STORES = ("jobguard", "postgres", "pgbouncer")
# With "postgres" or "pgbouncer", the plugin's tests use that in place of our store: see `make test-postgres`.
IN_PLACE_OF_OURS = os.environ.get("JOBGUARD_TEST_STORE", "")
assert IN_PLACE_OF_OURS in ("", "postgres", "pgbouncer"), "JOBGUARD_TEST_STORE is postgres or pgbouncer"

# For clusters whose elections are not the subject of a test: a leader that pauses for a second stays the
# leader.
CALM = ("--election-timeout", "2000")

BIN = Path(sys.executable).parent


def kinds_of(test: object) -> set[str]:
    """Return the kinds of store among the parameters of a collected test."""
    parameters = test.callspec.params.values() if hasattr(test, "callspec") else ()
    return {each for each in parameters if isinstance(each, str) and each in get_args(Kind)}


def eventually[T](condition: Callable[[], T], within: float = ANSWER_S, what: str = "the condition") -> T:
    """Call `condition` until its answer is truthy, and return that. Fail after `within` seconds.

    The tests spend most of their time here, and each question takes CPU time from those that run alongside.
    So it asks every 10 ms at first and every 100 ms later, and less often if the question is expensive.
    """
    begun, used = time.monotonic(), time.thread_time()
    while not (answer := condition()):
        waited = time.monotonic() - begun
        if waited >= within:
            raise OutOfTime(f"{what} did not come true within {within} s")
        time.sleep(max(min(0.01 + waited / 25, 0.1), min(20 * (time.thread_time() - used), 0.25)))
        used = time.thread_time()
    return answer


@dataclass
class Node:
    """A process of a store."""

    name: str
    url: str
    command: list[str]
    log: Path
    tls: Tls | None = None
    process: forked.Process | None = None
    own_session: bool = False

    def start(self) -> None:
        """Start the process, or start it again with the data it left."""
        assert self.process is None
        with self.log.open("ab") as log:
            self.process = forked.start(self.command, log, own_session=self.own_session)

    def kill(self, signal_number: int = signal.SIGKILL) -> None:
        """End the process, by default with SIGKILL."""
        if self.process is not None:
            self.process.send_signal(signal_number)
            self.process.send_signal(signal.SIGCONT)
            self.process.wait(timeout=60)
            self.process = None

    def pause(self) -> None:
        """Stop the process with SIGSTOP, so connections stay open and get no answers."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    def healthy(self) -> bool:
        """Whether the node answers a linearizable read."""
        assert self.process is None or self.process.poll() is None, f"{self.name} ended:\n{self.tail()}"
        try:
            with urllib.request.urlopen(f"{self.url}/health", timeout=5, context=self.context) as answer:
                return bool(json.load(answer)["health"] == "true")
        except urllib.error.HTTPError as refusal:
            refusal.close()
            return False
        except OSError, HTTPException:
            return False

    def knows_its_version(self) -> bool:
        """Whether the cluster has agreed on a version. An etcd serves requests before that."""
        with self.gateway() as gateway:
            return bool(gateway.get("/version").json["etcdcluster"] != "not_decided")

    def status(self) -> Any:
        with self.gateway() as gateway:
            return gateway.ok("/v3/maintenance/status")

    def leads(self) -> bool:
        status = self.status()
        return bool(status.get("leader") == status["header"]["member_id"])

    def wait_until_ready(self, within: float = 60.0) -> None:
        eventually(self.healthy, within, f"health of {self.name}")

    def gateway(self) -> Gateway:
        return Gateway(self.url, context=self.context)

    @property
    def context(self) -> ssl.SSLContext | None:
        return None if self.tls is None else self.tls.context

    def said(self) -> str:
        """Return the node's whole log."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def tail(self) -> str:
        return "\n".join(self.said().splitlines()[-30:])


def leader_of(stores: Sequence[Node]) -> Node:
    """Wait for a leader among the nodes, which must all run, and return it."""
    return eventually(lambda: [store for store in stores if store.leads()], what="a leader")[0]


@dataclass
class Cluster:
    kind: Kind
    nodes: list[Node] = field(default_factory=list)

    @property
    def endpoints(self) -> list[str]:
        return [node.url for node in self.nodes]

    def wait_healthy(self, within: float = 60.0) -> None:
        for node in self.nodes:
            if node.process is not None:
                node.wait_until_ready(within)

    def crash(self) -> None:
        """Kill the only node."""
        (node,) = self.nodes
        node.kill()

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()


@contextmanager
def running(
    kind: Kind,
    directory: Path,
    nodes: int = 1,
    extra: Sequence[str] = (),
    tls: Tls | None = None,
    program: Sequence[str] = (),
    shared: bool = False,
) -> Iterator[Cluster]:
    """Run a store of `nodes` processes with its data below `directory`, and wait until it is healthy.

    Linux divides CPU time evenly between sessions, and each process of PostgreSQL has one. So a store that is
    `shared` by many tests and their workers gets one, too. Otherwise it may be silent for a whole lease.
    """
    if kind == "postgres":
        from tests.harness.postgres import server  # which needs this module

        with server(directory, pooled=IN_PLACE_OF_OURS == "pgbouncer") as node:
            yield Cluster(kind, [node])
        return
    cluster = make(kind, directory, nodes, extra, tls, program)
    try:
        for node in cluster.nodes:
            node.own_session = shared
            node.start()
        cluster.wait_healthy()
        yield cluster
    finally:
        cluster.stop()
        for log in directory.glob("*/member/wal"):  # 128 MiB for each real etcd
            shutil.rmtree(log)


@contextmanager
def etcd(
    size: int = 1, kind: Kind = "etcd", extra: Sequence[str] = (), shared: bool = False
) -> Iterator[list[Node]]:
    """Run a real etcd to compare answers with. It does not sync its disk, so it is fast but survives no
    crash. A `shared` one is in memory if possible, because a busy disk would stall it all the same.

    Pause only the kind "etcd-now". etcd 3.5.1 ends if a client closes its connection during a transaction
    that only reads (etcd-io/etcd#14110).
    """
    with (
        tempfile.TemporaryDirectory(prefix="jobguard-test-", dir=None if shared else ON_DISK) as directory,
        running(kind, Path(directory), size, ["--unsafe-no-fsync", *extra], shared=shared) as cluster,
    ):
        for node in cluster.nodes:
            eventually(node.knows_its_version, 60, f"the cluster's version at {node.name}")
        yield cluster.nodes


@contextmanager
def nodes(size: int = 1, extra: Sequence[str] = ()) -> Iterator[list[Node]]:
    """Run nodes of jobguard's own store in a temporary folder."""
    with (
        tempfile.TemporaryDirectory(prefix="jobguard-test-") as directory,
        running("jobguard", Path(directory), size, extra) as cluster,
    ):
        yield cluster.nodes


def make(
    kind: Kind,
    directory: Path,
    nodes: int = 1,
    extra: Sequence[str] = (),
    tls: Tls | None = None,
    program: Sequence[str] = (),
) -> Cluster:
    """Make a cluster without starting it. `extra` are additional flags for every process.

    `program` starts a node of another build than today's.
    """
    scheme, secured = ("http", []) if tls is None else ("https", tls.flags)
    directory.mkdir(parents=True, exist_ok=True)
    ports = free_ports(2 * nodes)
    names = [f"s{number + 1}" for number in range(nodes)]
    clients = [f"{scheme}://127.0.0.1:{port}" for port in ports[:nodes]]
    peers = [f"{scheme}://127.0.0.1:{port}" for port in ports[nodes:]]
    together = ",".join(f"{name}={peer}" for name, peer in zip(names, peers, strict=True))
    return Cluster(
        kind,
        [
            Node(
                name=name,
                url=client,
                command=[
                    *(program or _program(kind)),
                    *("--name", name),
                    *("--data-dir", str(directory / name)),
                    *("--listen-client-urls", client),
                    *("--advertise-client-urls", client),
                    *("--listen-peer-urls", peer),
                    *("--initial-advertise-peer-urls", peer),
                    *("--initial-cluster", together, *secured, *extra),
                ],
                log=directory / f"{name}.log",
                tls=tls,
            )
            for name, client, peer in zip(names, clients, peers, strict=True)
        ],
    )


def _program(kind: Kind) -> list[str]:
    match kind:
        case "jobguard":
            return [sys.executable, "-m", "jobguard_store"]
        case "etcd":
            program = BIN / "etcd"
        case "etcd34":
            program = debian.program(*debian.ETCD_3_4)
        case "etcd-now":
            program = debian.program(*debian.ETCD_NOW)
    cheap = ("--log-level", "warn", "--bcrypt-cost", "4")
    return [str(program), *cheap, "--initial-cluster-token", str(os.getpid())]
