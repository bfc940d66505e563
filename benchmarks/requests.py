"""Compare jobguard's store with etcd: plain requests to the leader, sent by wrk (requests.lua)."""

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.plan import Plan
from benchmarks.report import section, table
from benchmarks.session import PATIENCE_S, Session, cpu_s, output_of
from benchmarks.turns import Sample, Turns, take_turns
from tests.harness import debian
from tests.harness.stores import CALM, KINDS, Cluster, leader_of, running

SCRIPT = Path(__file__).with_name("requests.lua")
LOADS = ("put", 1), ("put", 64), ("range", 64)  # with the connections. The range reads what was put.


def measure(session: Session, plan: Plan) -> dict[tuple[str, int], Turns]:
    with session.new_folder() as folder, ExitStack() as stack:
        clusters = [stack.enter_context(running(kind, folder / kind, 3, CALM)) for kind in KINDS]
        for cluster in clusters:  # to warm up, and to put the keys
            _turn(cluster, "put", 64, plan.request_s)
        os.sync()
        return {
            load: take_turns(
                {each.kind: partial(_turn, each, *load, plan.request_s) for each in clusters}, plan.rounds
            )
            for load in LOADS
        }


def _turn(cluster: Cluster, request: str, connections: int, seconds: int) -> Sample:
    wrk, url = debian.program(*debian.WRK) / "bin" / "wrk", leader_of(cluster.nodes).url
    options = "--threads=1", f"--connections={connections}", f"--duration={seconds}s", f"--script={SCRIPT}"
    pids = [node.process.pid for node in cluster.nodes if node.process]
    before = sum(map(cpu_s, pids))
    output = output_of(
        [wrk, *options, f"--timeout={PATIENCE_S:.0f}s", url, "--", request], env=debian.environment("wrk")
    )
    taken_s = sum(map(cpu_s, pids)) - before
    answers, duration_us, errors = map(int, output.partition("RESULT")[2].split())
    if not answers and not errors and seconds < PATIENCE_S:  # the machine was frozen
        return _turn(cluster, request, connections, 2 * seconds)
    if errors or not answers:
        raise SystemExit(f"{cluster.kind} gave {answers} answers, and {errors} requests failed:\n{output}")
    return {"rate": answers / duration_us * 1e6, "cpu": taken_s / answers * 1e6}


def report(loads: dict[tuple[str, int], Turns]) -> str:
    rows = [
        (
            *load,
            *(turns.median(kind, "rate") for kind in KINDS),
            turns.ratio("jobguard", "etcd-now", "rate"),
            *(turns.median(kind, "cpu") for kind in KINDS),
        )
        for load, turns in loads.items()
    ]
    heads = "", "connections", "jobguard /s", "etcd /s", "jobguard ÷ etcd", "jobguard µs", "etcd µs"
    return section(
        "Requests",
        "jobguard also runs on etcd. Here three nodes of each store answer `wrk` through the JSON gateway. "
        "Puts are synced, and ranges are linearizable. The last two columns are the CPU time of all nodes "
        f"for each request. Rounds: {max(turns.rounds for turns in loads.values())}.",
        table(heads, rows),
    )
