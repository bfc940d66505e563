"""Many jobs are due in the same second: when does the last body begin, and what does each run cost?

In its turn, a system has the machine to itself, with new servers and new processes.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from benchmarks.report import cell, section, table
from benchmarks.session import Session
from benchmarks.systems import (
    PARTS,
    Deployment,
    Floor,
    Jobguard,
    JobguardOnPostgresql,
    Oban,
    PlainCelery,
    Procrastinate,
    Redbeat,
    System,
    ready_before_due,
    sleep_until,
)
from benchmarks.turns import Sample, Turns, take_turns

CONCURRENCY = 8
LONGEST_S = 600.0
EARLY_S = 0.1  # Celery's own beat wakes up a little before a job is due
FLOOR, THREE_NODES, ONE_NODE = "a bare loop (the floor)", "jobguard, three nodes", "jobguard, one node"
ONE_SERVER, ON_POSTGRESQL = "Procrastinate, one server", "jobguard, one PostgreSQL server"
SYSTEMS = (
    System(FLOOR, Floor),
    System(THREE_NODES, Jobguard),
    System("Procrastinate, three servers", Procrastinate),
    System("Oban, three servers", Oban),
    System(ON_POSTGRESQL, JobguardOnPostgresql, nodes=1),
    System(ONE_SERVER, Procrastinate, nodes=1),
    System(ONE_NODE, Jobguard, nodes=1),
    System("Celery's own beat", PlainCelery),
    System("redbeat", Redbeat),
)
JOBS_FOR_ALL = 1_000  # there is no time for larger bursts on the last four


def measure(session: Session, systems: Sequence[System], jobs: int, rounds: int) -> Turns:
    chosen = [each for each in systems if jobs <= JOBS_FOR_ALL or each not in SYSTEMS[-4:]]
    return take_turns({each.name: partial(turn, session, each, jobs) for each in chosen}, rounds)


def turn(session: Session, system: System, jobs: int) -> Sample:
    (sample,) = together(session, [system], jobs)
    return sample


def together(session: Session, systems: Sequence[System], jobs: int) -> list[Sample]:
    """Let systems burst in the same second, each on its own servers."""
    with ready_before_due(session, systems, jobs, _start) as started:
        deployments = [deployment for deployment, _ in started]
        sleep_until(deployments[0].scenario.due - 0.2)
        meters = [_Meter(deployment) for deployment in deployments]
        for deployment in deployments:
            _wait_until_idle(deployment)
        samples = [meter.read() for meter in meters]
        for deployment, sample in zip(deployments, samples, strict=True):
            _check(deployment, sample["first"])
        return samples


class _Meter:
    """Measures a deployment's burst, from the moment at which it is made."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._cpu_s = deployment.cpu_s()
        self._round_trips = deployment.network.round_trips if deployment.network else 0

    def read(self) -> Sample:
        scenario = self._deployment.scenario
        cost = self._deployment.cpu_ms_since(self._cpu_s, scenario.jobs)
        if network := self._deployment.network:
            cost["round trips"] = (network.round_trips - self._round_trips) / scenario.jobs
        began = [entry.at - scenario.due for entry in scenario.entries()]
        return {"last": max(began), "first": min(began), **cost}


def _wait_until_idle(deployment: Deployment) -> None:
    scenario = deployment.scenario

    def all_began() -> bool:
        return scenario.ledger.read_bytes().count(b"\n") >= scenario.jobs

    deployment.wait(all_began, "the last body", scenario.due + LONGEST_S)
    sleep_until(max(entry.at for entry in scenario.entries()) + deployment.settle_s)
    deployment.wait(deployment.is_quiet, "the end of its work")


def _start(deployment: Deployment, until: float) -> None:
    deployment.start_worker(CONCURRENCY)
    if not deployment.workers_schedule:
        deployment.start_scheduler()
    deployment.wait(deployment.is_ready, "its processes", until)
    deployment.wait(deployment.is_quiet, "the end of its start", until)


def _check(deployment: Deployment, first_s: float) -> None:
    """A turn counts only if the system did all its work."""
    name, scenario = deployment.system.name, deployment.scenario
    if sorted(each.job for each in scenario.entries()) != list(scenario.first_wave):
        raise SystemExit(f"{name}: a job began twice.")
    if first_s < -EARLY_S:
        raise SystemExit(f"{name}: a job began {-first_s:.1f} s before it was due.")

    def all_recorded() -> bool:
        records = deployment.records()
        return not records.held and (records.succeeded is None or len(records.succeeded) == scenario.jobs)

    deployment.wait(all_recorded, "the records of all runs")


def report(bursts: Mapping[int, Turns]) -> str:
    rounds = " and ".join(f"{turns.rounds} for {jobs:,} jobs" for jobs, turns in bursts.items())
    times = [
        (
            jobs,
            name,
            f"{cell(turns.median(name, 'last'))} s",
            turns.ratio(name, FLOOR, "last"),
            None if name in (FLOOR, ONE_NODE) else turns.ratio(_our_match(name), name, "last"),
            f"{cell(turns.median(name, 'first'))} s",
        )
        for jobs, turns in bursts.items()
        for name in turns.samples
    ]
    costs = [
        (jobs, name, *(turns.median(name, part) for part in ("all", *PARTS)))
        for jobs, turns in bursts.items()
        for name in turns.samples
    ]
    return section(
        "Many jobs that are due at once",
        "Each job has a crontab for the same minute, and a body that only writes down the time. One worker "
        f"runs {CONCURRENCY} at a time: Celery in pool processes, Procrastinate and Oban as coroutines. "
        "Celery's broker is Redis, which writes nothing to disk. Three servers are a PostgreSQL primary and "
        "two standbys, of which one must confirm each commit. PostgreSQL and jobguard's nodes sync every "
        f"commit. The floor, Celery's own beat and redbeat record no runs. Rounds: {rounds}.",
        table(("jobs", "", "last body begins after", "÷ the floor", "jobguard ÷ this", "first body"), times),
        "Below 1, jobguard is faster. One server is compared with one node, and all others with three nodes. "
        "The next table has the CPU time for each run, in ms. It includes the work that a system does after "
        "the last body, until it is idle.",
        table(("jobs", "", "in all", "beat", "worker's main process", "pool", "store", "broker"), costs),
    )


def _our_match(name: str) -> str:
    return ONE_NODE if name in (ONE_SERVER, ON_POSTGRESQL) else THREE_NODES
