"""Beats and workers of two hosts under attack, and a ledger of what they did: each effect once.

Place in the house   make chaos-celery, test_ledger -> ledger -> stores, broker, ledger_app
Takes                a duration; a seed, from which the faults follow
Gives                Report: faults, occurrences, verdicts, and every violation found
Never                tunes a fault to the product: what is found is fixed there
"""

import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
import kombu
import redis

from jobguard import schedules
from jobguard.client import Client
from jobguard.demo.outbox import reading
from jobguard.errors import JobguardError
from jobguard.operate.audited import Actor as Operator
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import Cursor
from tests.celery.ledger_outbox import JOBS, STEPS, Effect, all_effects, metadata
from tests.celery.ledger_plants import PLANTS
from tests.harness import postgres, postgres_faults, releases
from tests.harness.actors import Actor
from tests.harness.celery_command import CELERY
from tests.harness.ports import free_ports
from tests.harness.progress_lines import Minutes
from tests.harness.redis_broker import Server
from tests.harness.stores import CHAOS_STORES, Cluster, eventually, leader_of, running

TTL_S = 3.0
RAN_MIN = 0.1
"""More than this share of the runs must have run. A failover that loses writes may cost the others."""
BACKLOG_MAX = 100  # copies of copies would drown whatever else there is to do
CALM_S = 130.0  # without a fault, and nothing ends: a message that was lost twice is sent again after 120 s
DATABASE_CALM_S = 8.0  # after a failover, the database serves nothing for five seconds
CURTAIN = Operator(by="the ledger", via="test", reason="the trouble is over")
APP = (*CELERY, "-A", "tests.celery.ledger_app")
FLAGS = ("--heartbeat-interval", "50", "--election-timeout", "500")


@dataclass
class Report:
    seed: int
    seconds: float
    store: str
    release: str | None = None
    faults: Counter[str] = field(default_factory=Counter)
    verdicts: Counter[str] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)
    attempts: int = 0
    effects: int = 0
    copies: int = 0
    calm_s: float = 0.0
    errors: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        faults = ", ".join(f"{count} × {name}" for name, count in sorted(self.faults.items()))
        verdicts = ", ".join(f"{count} {name}" for name, count in sorted(self.verdicts.items()))
        release = f" --release={self.release}" if self.release else ""
        return "\n".join(
            [
                f"seed         {self.seed}",
                f"faults       {self.faults.total()} in {self.seconds:.0f} s: {faults}",
                f"copies       {self.copies} of messages",
                f"occurrences  {self.verdicts.total()}: {verdicts}",
                *(f"  {count} {reason}" for reason, count in self.reasons.most_common()),
                f"attempts     {self.attempts} started, {self.effects} effects",
                *(f"  {error}" for error in self.errors[:20]),
                f"calm         {self.calm_s:.0f} s until all had ended",
                f"violations   {len(self.violations)}",
                *(f"  {violation}" for violation in self.violations[:20]),
                f"again        make chaos-celery SECONDS={self.seconds:.0f} "
                f'ARGS="--seed={self.seed} --store={self.store}{release}"',
            ]
        )


# --- the cast -------------------------------------------------------------------------------------


@dataclass
class Host:
    beat: Actor
    worker: Actor

    @property
    def actors(self) -> tuple[Actor, Actor]:
        return self.beat, self.worker


class Broker:
    """A server that keeps what it was given over a kill, as far as its last second."""

    def __init__(self, folder: Path) -> None:
        (self._port,) = free_ports(1)
        self._server = Server(folder, self._port, {"appendonly": "yes", "appendfsync": "everysec"})
        self._seen: list[bytes] = []

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self._port}/0"

    def start(self) -> None:
        self._server.start()

    def stop(self) -> None:
        self._server.kill(signal.SIGTERM)

    def kill(self) -> None:
        self._server.kill()

    def copy_messages(self, dice: random.Random) -> int:
        """Deliver some messages once more: those that wait, those that run, and some of long ago."""
        with redis.Redis.from_url(self.url) as connection:
            if connection.llen("celery") > BACKLOG_MAX:
                return 0
            waiting: list[bytes] = connection.lrange("celery", 0, 20)  # type: ignore[assignment]
            running: list[bytes] = connection.hvals("unacked")  # type: ignore[assignment]
            fresh = [*waiting, *(json.dumps(json.loads(each)[0]).encode() for each in running)]
            self._seen = [*self._seen, *fresh][-200:]
            chosen = [each for each in (*fresh, *self._seen[:20]) if dice.random() < 0.2][:4]
            for each in chosen:
                connection.lpush("celery", _retagged(each, dice) if dice.random() < 0.7 else each)
        return len(chosen)


def _retagged(message: bytes, dice: random.Random) -> bytes:
    """With a delivery tag of its own, as a second publication has it."""
    envelope = json.loads(message)
    envelope["properties"]["delivery_tag"] = f"copy-{dice.getrandbits(64):x}"
    return json.dumps(envelope).encode()


# --- the trouble ----------------------------------------------------------------------------------


@dataclass
class Trouble:
    """One fault at a time begins; what is undone later is noted with its moment."""

    hosts: Sequence[Host]
    broker: Broker
    store: Cluster
    dice: random.Random
    faults: Counter[str]
    _later: list[tuple[float, Callable[[], None]]] = field(default_factory=list)
    _stopped: set[str] = field(default_factory=set)
    _database_faults: list[postgres_faults.Fault] = field(default_factory=list)  # those that come next
    _database_is_hit: bool = False

    def begin(self) -> None:
        kinds: list[Callable[[], str]] = [
            *[self._kill_child] * 3,
            *[self._kill_worker] * 2,
            *[self._kill_beat] * 2,
            self._kill_host,
            *[self._stop_worker] * 2,
            self._stop_child,
            self._stop_host,
            self._restart_broker,
        ]
        if self.store.kind != "postgres":
            kinds.append(self._kill_store_leader)
        elif not self._database_is_hit:
            kinds = [self._hit_database]
        self.faults[self.dice.choice(kinds)()] += 1

    def go_on(self) -> None:
        """Undo what is due, and start again who is gone."""
        now = time.monotonic()
        due = [undo for at, undo in self._later if at <= now]
        self._later = [each for each in self._later if each[0] > now]
        for undo in due:
            undo()
        for host in self.hosts:
            for actor in host.actors:
                actor.ensure()

    def end(self) -> None:
        while self._later:
            self._later.pop(0)[1]()
        self.go_on()

    def _in(self, seconds: float, undo: Callable[[], None]) -> None:
        self._later.append((time.monotonic() + seconds, undo))

    def _host(self) -> Host:
        return self.dice.choice(self.hosts)

    def _kill_child(self) -> str:
        children = self._host().worker.children()
        if children:
            with suppress(ProcessLookupError):
                os.kill(self.dice.choice(children), signal.SIGKILL)
        return "kill child"

    def _kill_worker(self) -> str:
        self._host().worker.send(signal.SIGKILL)
        return "kill worker"

    def _kill_beat(self) -> str:
        self._host().beat.send(signal.SIGKILL)
        return "kill beat"

    def _kill_host(self) -> str:
        for actor in self._host().actors:
            actor.send(signal.SIGKILL)
        return "kill host"

    def _pause(self, pids: Iterable[int]) -> None:
        """For longer than a lease, or not quite."""
        paused = list(pids)
        for pid in paused:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)

        def wake() -> None:
            for pid in paused:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

        self._in(self.dice.uniform(0.5, 1.8) * TTL_S, wake)

    def _stop_worker(self) -> str:
        self._pause([self._host().worker.pid])
        return "stop worker"

    def _stop_child(self) -> str:
        self._pause(self._host().worker.children()[:1])
        return "stop child"

    def _stop_host(self) -> str:
        host = self._host()
        self._pause([host.beat.pid, host.worker.pid, *host.worker.children()])
        return "stop host"

    def _restart_broker(self) -> str:
        (self.broker.kill if self.dice.random() < 0.5 else self.broker.stop)()
        time.sleep(self.dice.uniform(0, 1))
        self.broker.start()
        if kombu.VERSION < (5, 4):
            # With this kombu, even a plain worker may stop consuming after it has reconnected to Redis.
            for host in self.hosts:
                host.worker.send(signal.SIGKILL)
        return "restart broker"

    def _kill_store_leader(self) -> str:
        if not all(node.process is not None and node.healthy() for node in self.store.nodes):
            return "store is short of a node"
        leader = leader_of(self.store.nodes)
        leader.kill()
        self._in(self.dice.uniform(0.5, 3), leader.start)
        return "kill store leader"

    def _hit_database(self) -> str:
        """Cause each of its faults in turn, one at a time."""
        (server,) = self.store.nodes
        assert isinstance(server, postgres.Postgres)
        if not self._database_faults:
            self._database_faults = [*postgres_faults.lossless(server), postgres_faults.lagging_failover]
        fault = self._database_faults.pop(0)
        end, self._database_is_hit = fault(server), True

        def recover() -> None:
            end()
            self._in(DATABASE_CALM_S, lambda: setattr(self, "_database_is_hit", False))

        self._in(self.dice.uniform(0.5, 1.8) * TTL_S, recover)
        return postgres_faults.name_of(fault)


# --- the run --------------------------------------------------------------------------------------


def run(
    seconds: float,
    seed: int,
    folder: Path,
    plant: str | None = None,
    *,
    kind: str = "jobguard",
    release: str | None = None,
    faults_min: int = 0,
    copies_min: int = 0,
) -> Report:
    """Trouble for `seconds`, calm until every occurrence has its verdict, then the judgement.

    On a slow host the trouble goes on until there were as many faults, and copies of messages.
    `plant`: a bug from ledger_plants that the cast shall have, and the judgement find.
    `release`: the build that the second host runs.
    """
    report = Report(seed, seconds, kind, release)
    dice = random.Random(seed)
    broker = Broker(folder / "broker")
    with ExitStack() as stack:
        if kind == "jobguard":
            store = stack.enter_context(running("jobguard", folder / "store", 3, FLAGS))
        else:
            server = stack.enter_context(postgres.server(folder / "store", pooled=kind == "pgbouncer"))
            store = Cluster("postgres", [server])
        broker.start()
        stack.callback(broker.stop)
        environment = {**_environment(folder, store, broker), "TEST_PLANT": plant or ""}
        second = environment | releases.variables(release) if release else environment
        hosts = [_host("h1", folder, environment), _host("h2", folder, second)]
        for host in hosts:
            for actor in host.actors:
                stack.callback(actor.kill)
                actor.ensure()
        client = stack.enter_context(Client(store.endpoints, namespace="ledger", timeout=10))
        ledger = Ledger(client, folder)
        ledger.wait_for(10)
        trouble = Trouble(hosts, broker, store, dice, report.faults)
        _rage(trouble, broker, report, seconds, faults_min, copies_min)
        last, calm = datetime.now(UTC), time.monotonic()
        ledger.wait_for_all(last, trouble.go_on)
        report.calm_s = time.monotonic() - calm
        ledger.judge(last, report)
    return report


def _environment(folder: Path, store: Cluster, broker: Broker) -> dict[str, str]:
    return {
        **os.environ,
        "PYTHONUNBUFFERED": "1",
        "TEST_BROKER": broker.url,
        "TEST_STORE": ",".join(store.endpoints),
        "TEST_NAMESPACE": "ledger",
        "TEST_JOURNAL": str(folder / "starts"),
        "TEST_OUTBOX": str(folder / "outbox.db"),
    }


def _host(name: str, folder: Path, environment: dict[str, str]) -> Host:
    own = folder / name
    own.mkdir()
    environment = {**environment, "TMPDIR": str(own)}
    worker = ["worker", "-n", f"{name}@test", "-c", "3", "-l", "INFO", "--without-gossip", "--without-mingle"]
    return Host(
        Actor(f"beat of {name}", [*APP, "beat", "-l", "INFO", "--pidfile="], environment, own / "beat.log"),
        Actor(f"worker of {name}", [*APP, *worker], environment, own / "worker.log"),
    )


def _rage(
    trouble: Trouble, broker: Broker, report: Report, seconds: float, faults_min: int, copies_min: int
) -> None:
    until = time.monotonic() + seconds
    next_fault, minutes = time.monotonic(), Minutes()

    def needs_faults() -> bool:
        return time.monotonic() < until or report.faults.total() < faults_min

    # Messages are copied only while the backlog is short. On a slow host, it shrinks only without new faults.
    while needs_faults() or report.copies < copies_min:
        minutes.tell(lambda: f"{report.faults.total()} faults, {report.copies} copies of messages")
        if time.monotonic() >= next_fault and needs_faults():
            trouble.begin()
            next_fault = time.monotonic() + trouble.dice.uniform(0.3, 2.0)
        with suppress(redis.RedisError):
            report.copies += broker.copy_messages(trouble.dice)
        time.sleep(0.2)
        trouble.go_on()
    trouble.end()


# --- the judgement --------------------------------------------------------------------------------


@dataclass
class Ledger:
    client: Client
    folder: Path

    def __post_init__(self) -> None:
        self._keys = Keys(self.client.namespace)
        self._planned = [*JOBS]

    def wait_for(self, count: int) -> None:
        """Until so many have ended: the cast is on stage."""
        eventually(lambda: len(self._dones()) >= count, CALM_S, "the end of the first occurrences")

    def wait_for_all(self, last: datetime, meanwhile: Callable[[], None]) -> None:
        """Until whatever was due by `last` is planned and has ended, or nothing ends any more."""
        left: list[str] | None = None
        deadline = time.monotonic() + CALM_S
        while left != []:
            meanwhile()
            with suppress(JobguardError):
                waiting = ["what is not planned"]
                if self._planned_until() >= last:
                    self._plan_no_more()
                    waiting = self._open(last)
                if waiting != left:
                    left, deadline = waiting, time.monotonic() + CALM_S
            if time.monotonic() > deadline:
                return  # the judgement names what is left
            time.sleep(0.2)

    def _plan_no_more(self) -> None:
        """A host that cannot keep up would be given ever more, and end nothing of before."""
        while self._planned:
            schedules.pause(self.client, self._planned[-1], actor=CURTAIN)
            self._planned.pop()

    def _dones(self) -> list[Done]:
        return [decode(kv.value, Done) for kv in self.client.prefix(self._keys.prefix("done")).kvs]

    def _cursors(self) -> dict[str, datetime]:
        found = self.client.prefix(self._keys.prefix("cursors")).kvs
        return {self._keys.parts(kv.key)[1]: decode(kv.value, Cursor).nominal for kv in found}

    def _planned_until(self) -> datetime:
        cursors = self._cursors()
        return min(cursors[name] + timedelta(seconds=period) for name, period in JOBS.items())

    def _open(self, last: datetime) -> list[str]:
        found = self.client.prefix(self._keys.prefix("open"), keys_only=True).kvs
        each = [self._keys.occurrence(kv.key) for kv in found]
        return [f"{o.job} {o.stamp}" for o in each if o.nominal <= last]

    def judge(self, last: datetime, report: Report) -> None:
        dones = [done for done in self._dones() if done.job in JOBS and done.nominal <= last]
        report.verdicts.update(str(done.verdict) for done in dones for _ in range(done.count))
        report.reasons = reasons(dones)
        report.violations += too_little_ran(dones)
        failed = [done for done in dones if done.verdict is Verdict.FAILED]
        report.errors += [f"{name_of(done)}: {done.error or done.reason}" for done in failed]
        report.violations += [f"{each} has no verdict" for each in self._open(last)]
        report.violations += missing(dones, JOBS)
        with reading(self.folder / "outbox.db") as tx:
            metadata.create_all(tx)
            effects = all_effects(tx)
        starts = [json.loads(line) for line in (self.folder / "starts").read_text().splitlines()]
        report.attempts, report.effects = len(starts), len(effects)
        report.violations += wrong_effects(dones, effects)
        report.violations += wrong_starts(starts)


def name_of(done: Done) -> str:
    return f"{done.job} {done.nominal.isoformat()}"


def reasons(dones: Sequence[Done]) -> Counter[str]:
    """Count the runs that did not run, by their verdict and its ground."""
    others = (done for done in dones if done.verdict is not Verdict.RAN)
    return Counter(f"{done.verdict}: {done.read_reason()[0]}" for done in others for _ in range(done.count))


def too_little_ran(dones: Sequence[Done]) -> list[str]:
    """A run that never starts cannot have an effect twice, so it proves nothing."""
    ran, due = sum(done.verdict is Verdict.RAN for done in dones), sum(done.count for done in dones)
    return [f"only {ran} of {due} runs ran, which proves too little"] if ran <= RAN_MIN * due else []


def missing(dones: Sequence[Done], periods: dict[str, float]) -> list[str]:
    """Nominal times between the first and the last of a job that nothing was ever said about."""
    by_job: dict[str, list[Done]] = defaultdict(list)
    for done in dones:
        by_job[done.job].append(done)
    found = []
    for job, own in by_job.items():
        own.sort(key=lambda done: done.nominal)
        each = own[0].nominal
        for done in own:
            while each < done.nominal:
                found.append(f"{job} {each.isoformat()} is missing")
                each += timedelta(seconds=periods[job])
            each = (done.until or done.nominal) + timedelta(seconds=periods[job])
    return found


def wrong_effects(dones: Sequence[Done], effects: Sequence[Effect]) -> list[str]:
    """Of what ran, each effect once; of anything else, none twice; and tokens in the order of attempts."""
    found = []
    counted = Counter((effect.occurrence, effect.step) for effect in effects)
    found += [
        f"{occurrence}: {step} happened {n} times" for (occurrence, step), n in counted.items() if n > 1
    ]
    for done in dones:
        if done.verdict is Verdict.RAN:
            lacks = [step for step in STEPS if not counted[name_of(done), step]]
            found += [f"{name_of(done)} ran, and {step} did not happen" for step in lacks]
    by_occurrence: dict[str, list[Effect]] = defaultdict(list)
    for effect in effects:
        by_occurrence[effect.occurrence].append(effect)
    for occurrence, own in by_occurrence.items():
        if [each.token for each in own] != sorted(each.token for each in own):
            found.append(f"{occurrence}: an earlier holder wrote after a later one")
    return found


def wrong_starts(starts: Sequence[dict[str, Any]]) -> list[str]:
    """No attempt is started twice: a body that begins has a claim of its own."""
    counted = Counter((start["occurrence"], start["n"]) for start in starts)
    return [
        f"{occurrence} attempt {n} started {times} times"
        for (occurrence, n), times in counted.items()
        if times > 1
    ]


@click.command()
@click.option("--seconds", type=float, default=60.0)
@click.option("--seed", type=int)
@click.option("--plant", type=click.Choice(sorted(PLANTS)), help="A bug that it must find.")
@click.option("--keep", type=click.Path(path_type=Path), help="Where logs, stores, journal and outbox stay.")
@click.option("--store", type=click.Choice(CHAOS_STORES), default="jobguard", show_default=True)
@click.option("--release", type=click.Choice([releases.LATEST]), help="The build of one of the hosts.")
def main(
    seconds: float, seed: int | None, plant: str | None, keep: Path | None, store: str, release: str | None
) -> None:
    """Beats and workers of two hosts in trouble; exits with 1 on any violation, or if little ran."""
    chosen = random.randrange(1 << 32) if seed is None else seed
    print(f"seed         {chosen}", flush=True)
    folder = keep or Path(tempfile.mkdtemp(prefix="jobguard-ledger-"))
    folder.mkdir(parents=True, exist_ok=True)
    report = run(seconds, chosen, folder, plant, kind=store, release=release)
    print(report)
    if report.violations:
        print(f"logs, stores  {folder}: what happened to a key is in its history")
        sys.exit(1)
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
