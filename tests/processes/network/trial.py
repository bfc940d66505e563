"""Cause one fault under three new nodes, three applications, a beat and a worker, and record what happens."""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import jobguard
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.celery import ledger
from tests.harness import forked, redis_broker
from tests.harness.beats import Beats, beats
from tests.harness.patience import PATIENCE_S, OutOfTime
from tests.harness.stores import Cluster, Node, eventually, leader_of, make
from tests.harness.workers import Bench
from tests.processes.changes import flag
from tests.processes.chaos import different_hashes
from tests.processes.network.judge import Event, Record
from tests.processes.network.switch import Switch

NODES = ("s1", "s2", "s3")
# A lock's default TTL is 15 s.
FAULT_S = 25.0
# A node's return may disturb the cluster, too. The clients run until a lock would have expired after it.
AFTERMATH_S = 15.0
JOBS = {"work": 3.0}


@dataclass(frozen=True, slots=True)
class Outage:
    """The expected effect of a fault. Clients of the `hit` nodes wait, and `down` nodes are unhealthy."""

    hit: Sequence[Node]
    down: Sequence[Node]


Fault = Callable[[Switch, Sequence[Node]], Outage]
"""A fault gets the nodes with the leader first."""


def leader_loses_power(switch: Switch, nodes: Sequence[Node]) -> Outage:
    return _lose_power(switch, nodes[0])


def follower_loses_power(switch: Switch, nodes: Sequence[Node]) -> Outage:
    return _lose_power(switch, nodes[1])


def leader_is_cut_off_from_peers(switch: Switch, nodes: Sequence[Node]) -> Outage:
    leader, *followers = (switch.hosts[node.name].address for node in nodes)
    switch.drop_between(*((leader, follower) for follower in followers))
    return Outage(hit=nodes[:1], down=nodes[:1])


def firewall_forgets_connections(switch: Switch, nodes: Sequence[Node]) -> Outage:
    switch.drop_between(*(ends for node in nodes for ends in switch.hosts[node.name].connections()))
    return Outage(hit=nodes, down=())


FAULTS = (
    leader_loses_power,
    follower_loses_power,
    leader_is_cut_off_from_peers,
    firewall_forgets_connections,
)


def _lose_power(switch: Switch, node: Node) -> Outage:
    # The packets vanish first, so no FIN or RST of the killed process arrives.
    address = switch.hosts[node.name].address
    switch.drop_between(*((address, host.address) for host in switch.hosts.values()))
    node.kill()
    return Outage(hit=[node], down=[node])


def run(fault: Fault, switch: Switch, folder: Path) -> Record:
    """Cause the fault, end it, and collect the record. The logs and the nodes' data go into `folder`."""
    with _cluster(switch, folder) as cluster:
        leader = leader_of(cluster.nodes)
        nodes = sorted(cluster.nodes, key=lambda node: node is not leader)
        with _celery(nodes, folder) as bench:
            with _applications(nodes, bench):
                assert leader.leads(), "the leader changed before the fault: is the machine overloaded?"
                dropped_before = switch.dropped_packets()
                began = time.monotonic()
                outage = fault(switch, nodes)
                time.sleep(FAULT_S)
                ended = time.monotonic()
                problems = _wrong_health(nodes, outage)
                _heal(switch, cluster)
                time.sleep(AFTERMATH_S)
            verdicts, unfinished = _verdicts(bench)
            problems += unfinished
            problems += _tracebacks(folder)
            problems += different_hashes(cluster, bench.client.range("any").revision)
            with closing(jobguard.Config("network", bench.client)) as config:
                stored = frozenset(config)
            return Record(
                fault=fault.__name__.replace("_", " "),
                began=began,
                ended=ended,
                dropped_packets=switch.dropped_packets() - dropped_before,
                clients=NODES,
                hit=tuple(node.name for node in outage.hit),
                events=tuple(_events(folder)),
                stored=stored,
                starts=tuple(start["nominal"] for start in bench.journal()),
                verdicts=tuple(str(done.verdict) for done in verdicts for _ in range(done.count)),
                problems=tuple(problems),
            )


def _wrong_health(nodes: Sequence[Node], outage: Outage) -> list[str]:
    down = [node.name for node in nodes if not node.healthy()]
    expected = [node.name for node in outage.down]
    return [] if down == expected else [f"the nodes {down} were down, instead of {expected}"]


def _tracebacks(folder: Path) -> list[str]:
    """Name the nodes and applications in which a thread has crashed."""
    logs = [*folder.glob("s?.log"), *folder.glob("application-*.log")]
    return [f"{log.name} has a traceback" for log in logs if "Traceback" in log.read_text()]


def _heal(switch: Switch, cluster: Cluster) -> None:
    switch.heal()
    for node in cluster.nodes:
        if node.process is None:
            node.start()
    cluster.wait_healthy()


@contextmanager
def _cluster(switch: Switch, folder: Path) -> Iterator[Cluster]:
    cluster = make("jobguard", folder, len(NODES))
    peers = {name: f"http://{switch.hosts[name].address}:2380" for name in NODES}
    try:
        for node in cluster.nodes:
            host = switch.hosts[node.name]
            node.url = f"http://{host.address}:2379"
            flag(node, "--listen-client-urls", node.url)
            flag(node, "--advertise-client-urls", node.url)
            flag(node, "--listen-peer-urls", peers[node.name])
            flag(node, "--initial-advertise-peer-urls", peers[node.name])
            flag(node, "--initial-cluster", ",".join(f"{name}={url}" for name, url in peers.items()))
            node.command = [*host.namespace.enter, *node.command]
            node.start()
        cluster.wait_healthy()
        yield cluster
    finally:
        cluster.stop()


@contextmanager
def _celery(nodes: Sequence[Node], folder: Path) -> Iterator[Bench]:
    """Run a worker that starts at the leader, and a beat that starts at the first follower."""
    app = {"TEST_GUARD": "1", "TEST_TTL": "15", "TEST_SCHEDULE": json.dumps(JOBS)}
    with (
        redis_broker.running(folder / "broker") as broker,
        closing(Bench(folder, nodes[0], broker.url)) as bench,
        beats(bench) as schedulers,
    ):
        bench.worker(app="tests.celery.beat_app", ready=True, TEST_STORE=_endpoints(nodes, 0), **app)
        schedulers.start(TEST_STORE=_endpoints(nodes, 1), **app)
        eventually(bench.journal, PATIENCE_S, "the first run")
        yield bench


@contextmanager
def _applications(nodes: Sequence[Node], bench: Bench) -> Iterator[None]:
    """Run an application for each node. Wait until each holds its lock, and its neighbour queues for it."""

    def are_ready() -> bool:
        return sum(len(queue.waiters) for queue in jobguard.holders(bench.client)) == len(nodes)

    program = [sys.executable, str(Path(__file__).with_name("application.py"))]
    with ExitStack() as stack:
        for index, node in enumerate(nodes):
            log = stack.enter_context((bench.directory / f"application-{node.name}.log").open("ab"))
            command = [*program, node.name, nodes[index - 1].name, _endpoints(nodes, index)]
            process = stack.enter_context(forked.start(command, log))
            stack.callback(process.kill)
        eventually(are_ready, PATIENCE_S, "a holder and a contender for each lock")
        yield


def _endpoints(nodes: Sequence[Node], first: int) -> str:
    return ",".join(node.url for node in [*nodes[first:], *nodes[:first]])


def _events(folder: Path) -> Iterator[Event]:
    for log in folder.glob("application-*.log"):
        for line in log.read_text().splitlines():
            if line.startswith("{"):
                yield Event(**json.loads(line))


def _verdicts(bench: Bench) -> tuple[list[Done], list[str]]:
    """Wait until a new run has run, and all earlier runs have verdicts. Return those, and what is missing."""
    now = datetime.now(UTC)

    def read() -> list[Done]:
        return [decode(kv.value, Done) for kv in bench.client.prefix(bench.keys.prefix("done")).kvs]

    def unfinished(verdicts: Sequence[Done]) -> list[str]:
        if not any(done.verdict is Verdict.RAN and done.nominal > now for done in verdicts):
            return ["the job did not run again after the fault"]
        open_runs = [run for run in Beats(bench).opened() if run.nominal <= now]
        return [*(f"{run} has no verdict" for run in open_runs), *ledger.missing(verdicts, JOBS)]

    with suppress(OutOfTime):
        eventually(lambda: not unfinished(read()), ledger.CALM_S)
    verdicts = read()
    return verdicts, unfinished(verdicts)
