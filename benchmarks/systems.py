"""The systems that are compared: how each one is started, and what it says about its runs.

Each runs through its own command, with its defaults, and logs only warnings.
"""

import json
import math
import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar

from redis import Redis

from benchmarks import postgresql
from benchmarks.apps.scenario import Scenario
from benchmarks.network import Network, delayed
from benchmarks.other_builds import OBAN, PROCRASTINATE, OtherBuild, Peer
from benchmarks.session import PATIENCE_S, Session, child, cpu_s, output_of, own_cpu_s
from jobguard import Client, holders
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Open, Verdict
from tests.harness import redis_broker, stores

ROOT = Path(__file__).resolve().parent.parent
PARTS = "beat", "worker", "pool", "store", "broker"  # the worker is its main process
POLL_S = 0.1
QUIET_S, QUIET_SHARE = 0.3, 0.2  # an idle system takes less of a core than this, for so long
Process = subprocess.Popen[bytes]


@dataclass(frozen=True)
class System:
    name: str
    kind: type[Deployment]
    nodes: int = 3  # of the store or the database
    reruns: bool = False
    build: OtherBuild | None = None
    delay_s: float = 0.0  # of each round trip to the database
    planted_ms: float = 0.0


@dataclass(frozen=True)
class Records:
    """What a system itself says about the run of each job."""

    held: Collection[int]  # waiting or running, so it may still be done
    succeeded: Collection[int] | None = None  # None if the system keeps no history
    given_up: Mapping[int, float] = field(default_factory=dict)  # since which Unix time


class TooLate(SystemExit):
    """Something was not ready in time."""


class Deployment(ABC):
    """One system at work, on empty servers. Its processes end when `stack` is closed."""

    peer: ClassVar[Peer | None] = None
    workers_schedule: ClassVar[bool] = False  # so it needs no separate scheduler
    has_standby: ClassVar[bool] = False  # whether a second scheduler may wait beside the first
    load_s_per_job: ClassVar[float] = 0.0007  # a first guess
    settle_s: ClassVar[float] = 0.0  # after the last body, until it has begun all work that it postpones

    def __init__(self, system: System, session: Session, stack: ExitStack) -> None:
        self.system, self.stack = system, stack
        self.folder = stack.enter_context(session.new_folder())
        self.log = self.folder / "log"
        self.log.touch()
        stack.push(self._show_log)
        self.processes: list[Process] = []  # the schedulers and workers that should be alive
        self.pids: dict[str, list[int]] = {}  # by part
        self.network: Network | None = None
        self.scenario = Scenario(
            folder=str(self.folder), server="", reruns=system.reruns, planted_ms=system.planted_ms
        )
        self.scenario.ledger.touch()
        self.start_servers(session)

    @abstractmethod
    def start_servers(self, session: Session) -> None: ...

    @abstractmethod
    def start_scheduler(self) -> Process: ...

    @abstractmethod
    def start_worker(self, concurrency: int) -> Process: ...

    @abstractmethod
    def is_ready(self) -> bool:
        """Whether all schedulers and workers have finished starting."""

    def leads(self, scheduler: Process) -> bool:
        """Whether this scheduler is the active one. That is true if the system has no steady leader."""
        return True

    @abstractmethod
    def records(self) -> Records: ...

    def start_database(self, session: Session) -> str:
        """Start PostgreSQL, and return the URL at which the system reaches it."""
        servers = postgresql.running(session.folder / "postgresql", self.folder, self.system.nodes)
        self.database = self.stack.enter_context(servers)
        self.pids["store"] = self.database.pids
        if not self.system.delay_s:
            return self.database.url
        self.network = self.stack.enter_context(delayed(self.database.url, self.system.delay_s))
        return self.network.url

    def configure(self, **changes: Any) -> None:
        """Change the scenario for the processes that are started from now on."""
        self.scenario = replace(self.scenario, **changes)

    def kill(self, process: Process) -> None:
        """Kill a process with its pool, as if its host had died."""
        self.processes.remove(process)
        os.killpg(process.pid, signal.SIGKILL)

    def wait(self, condition: Callable[[], object], what: str, until: float | None = None) -> None:
        until = until or time.time() + PATIENCE_S
        while not condition():
            self.check_processes()
            if time.time() > until:
                raise TooLate(f"{self.system.name}: waited too long for {what}.")
            time.sleep(POLL_S)

    def check_processes(self) -> None:
        if ended := [each for each in self.processes if each.poll() is not None]:
            raise SystemExit(f"{self.system.name}: a process ended with exit code {ended[0].returncode}.")

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU time of each part so far."""
        taken = {part: sum(map(cpu_s, pids)) for part, pids in self.pids.items()}
        if "worker" in taken and not self.peer:
            main = sum(map(own_cpu_s, self.pids["worker"]))
            taken |= {"worker": main, "pool": taken["worker"] - main}
        return taken

    def cpu_ms_since(self, before: Mapping[str, float], runs: int) -> dict[str, float]:
        """Return the CPU time for each run, by part and in all."""
        taken = {part: (now - before[part]) / runs * 1000 for part, now in self.cpu_s().items()}
        return {**taken, "all": sum(taken.values())}

    def share_of_a_core(self, seconds: float) -> float:
        before = sum(self.cpu_s().values())
        time.sleep(seconds)
        return (sum(self.cpu_s().values()) - before) / seconds

    def is_quiet(self) -> bool:
        return self.share_of_a_core(QUIET_S) < QUIET_SHARE

    def _start(self, part: str, *command: str | Path) -> Process:
        process = self.stack.enter_context(child(command, self.log, **self._options()))
        self.processes.append(process)
        self.pids.setdefault(part, []).append(process.pid)
        return process

    def _options(self) -> dict[str, Any]:
        path = [self.system.build.folder, ROOT] if self.system.build else [ROOT]
        ours = {name: value for name, value in os.environ.items() if not name.startswith("JOBGUARD_")}
        ours |= {"PYTHONPATH": os.pathsep.join(map(str, path)), "TZ": "UTC"}
        ours["TMPDIR"] = str(self.folder)  # a worker that is killed leaves its files behind
        return {"cwd": self.folder, "env": ours | self.scenario.environment()}

    def _show_log(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        interrupted = isinstance(error, KeyboardInterrupt) or getattr(error, "code", None) == 143
        if error and not interrupted and (log := self.log.read_text(errors="replace")):
            print(f"The log of {self.system.name} ends with:\n{log[-3000:]}", file=sys.stderr)


# --- Celery ---------------------------------------------------------------------------------------


class PlainCelery(Deployment):
    APP = "benchmarks.apps.celery_app"
    COMMAND = sys.executable, "-m", "celery", "-A", APP

    def start_servers(self, session: Session) -> None:
        broker = self.stack.enter_context(redis_broker.running(self.folder / "broker"))
        self.broker = self.stack.enter_context(Redis.from_url(broker.url, socket_timeout=None))
        self.pids["broker"] = [broker.pid]
        self.configure(server=broker.url.removesuffix("/0"))

    def start_scheduler(self) -> Process:
        return self._start("beat", *self.COMMAND, "beat", "--loglevel=WARNING")

    def start_worker(self, concurrency: int, *more: str) -> Process:
        options = f"--concurrency={concurrency}", f"--hostname={len(self.processes)}@%h", "--loglevel=WARNING"
        return self._start("worker", *self.COMMAND, "worker", *options, *more)

    def is_ready(self) -> bool:
        return all((self.folder / f"ready-{each.pid}").exists() for each in self.processes)

    def records(self) -> Records:
        """The broker holds messages until they are acknowledged. A beat that comes back catches up."""
        messages = [json.loads(each) for each in self.broker.lrange("celery", 0, -1)]
        messages += [json.loads(each)[0] for each in self.broker.hvals("unacked")]
        unsent = set(self.scenario.second_wave) - {entry.job for entry in self.scenario.entries()}
        return Records(held={_number(each["headers"]["argsrepr"]) for each in messages} | unsent)


class Floor(PlainCelery):
    def start_scheduler(self) -> Process:
        return self._start("beat", sys.executable, "-m", self.APP)


class Redbeat(PlainCelery):
    has_standby = True

    def start_servers(self, session: Session) -> None:
        super().start_servers(session)
        self.configure(scheduler="redbeat.RedBeatScheduler")

    def leads(self, scheduler: Process) -> bool:
        """Its lock does not name the holder, but the first beat keeps it."""
        return bool(self.broker.exists("redbeat::lock"))


class Jobguard(PlainCelery):
    has_standby = True
    load_s_per_job = 0.002
    settle_s = 6.0  # in a burst, a beat waits five seconds before it sums up new verdicts

    def start_servers(self, session: Session) -> None:
        super().start_servers(session)
        endpoints = self.start_store(session)
        self.client = self.stack.enter_context(Client(endpoints, timeout=60))
        self.keys = Keys(self.client.namespace)
        self.configure(scheduler="jobguard", store=endpoints)

    def start_store(self, session: Session) -> list[str]:
        program = self.system.build.program if self.system.build else ()
        nodes = stores.running("jobguard", self.folder / "store", self.system.nodes, program=program)
        cluster = self.stack.enter_context(nodes)
        self.pids["store"] = [node.process.pid for node in cluster.nodes if node.process]
        # Put the leader last, so that clients begin at a follower in every turn.
        leader = stores.leader_of(cluster.nodes)
        return sorted(cluster.endpoints, key=lambda url: url == leader.url)

    def is_ready(self) -> bool:
        beats = sum(each.pid in self.pids.get("beat", ()) for each in self.processes)
        in_line = sum(1 + len(queue.waiters) for queue in holders(self.client, kind="election"))
        last = max((f"job {job}" for job in self.scenario.first_wave), default=None)
        installed = last is None or self.client.get(self.keys.schedule(last))
        return super().is_ready() and in_line == beats and bool(installed)

    def leads(self, scheduler: Process) -> bool:
        return [each.holder.contender.pid for each in holders(self.client, kind="election")] == [
            scheduler.pid
        ]

    def records(self) -> Records:
        opened = [decode(kv.value, Open) for kv in self.client.prefix(self.keys.prefix("open")).kvs]
        done = [decode(kv.value, Done) for kv in self.client.prefix(self.keys.prefix("done")).kvs]
        # Such a run is reported as lost. It stays open only for an outcome, and will not start again.
        done += [run.presumed_lost.done for run in opened if run.presumed_lost]
        return Records(
            held={_number(run.job) for run in opened if not run.presumed_lost},
            succeeded={_number(run.job) for run in done if run.verdict == Verdict.RAN},
            given_up={
                _number(run.job): run.finished.timestamp() for run in done if run.verdict != Verdict.RAN
            },
        )


# --- on PostgreSQL --------------------------------------------------------------------------------


class JobguardOnPostgresql(Jobguard):
    def start_store(self, session: Session) -> list[str]:
        return [self.start_database(session)]


class OnPostgresql(Deployment):
    """Each worker can schedule. A separate scheduler is a worker for a queue that gets no jobs."""

    workers_schedule = True
    WORKERS: ClassVar[str]  # the table with a row for each live process
    RUNS: ClassVar[str]  # selects each run's job, whether it is held, and whether it has succeeded

    def start_servers(self, session: Session) -> None:
        self.url = self.start_database(session)
        self.configure(server=self.url)
        output_of(self._create_tables(), **self._options())

    def start_scheduler(self) -> Process:
        return self._start("beat", *self._worker("unused", 1))

    def start_worker(self, concurrency: int) -> Process:
        return self._start("worker", *self._worker("default", concurrency))

    def is_ready(self) -> bool:
        return len(self.database.rows(f"SELECT 1 FROM {self.WORKERS}")) == len(self.processes)

    def records(self) -> Records:
        runs = self.database.rows(self.RUNS)
        return Records(
            held={_number(job) for job, held, _ in runs if held},
            succeeded={_number(job) for job, _, succeeded in runs if succeeded},
        )

    @abstractmethod
    def _create_tables(self) -> Sequence[str | Path]: ...

    @abstractmethod
    def _worker(self, queue: str, concurrency: int) -> Sequence[str | Path]: ...


class Procrastinate(OnPostgresql):
    peer = PROCRASTINATE
    APP = "benchmarks.apps.procrastinate_app.app"
    COMMAND = PROCRASTINATE.python, "-m", "procrastinate", f"--app={APP}", "--log-level=warning"
    WORKERS = "procrastinate_workers"
    RUNS = """SELECT args->>'job', status IN ('todo', 'doing'), status = 'succeeded'
        FROM procrastinate_jobs WHERE task_name = 'body'"""

    def _create_tables(self) -> Sequence[str | Path]:
        return *self.COMMAND, "schema", "--apply"

    def _worker(self, queue: str, concurrency: int) -> Sequence[str | Path]:
        only = [] if queue == "default" else [f"--queues={queue}"]
        return *self.COMMAND, "worker", f"--concurrency={concurrency}", *only


class Oban(OnPostgresql):
    peer = OBAN
    COMMAND = OBAN.python, "-m", "oban"
    WORKERS = "oban_producers"
    RUNS = """SELECT worker, state NOT IN ('completed', 'discarded', 'cancelled'), state = 'completed'
        FROM oban_jobs"""

    def _create_tables(self) -> Sequence[str | Path]:
        return *self.COMMAND, "install", f"--dsn={self.url}"

    def _worker(self, queue: str, concurrency: int) -> Sequence[str | Path]:
        options = f"--queues={queue}:{concurrency}", "--cron-modules=benchmarks.apps.oban_app"
        return *self.COMMAND, "start", f"--dsn={self.url}", "--log-level=WARNING", *options


def _number(name: str) -> int:
    """Return the job that a system calls "job 7", "[7]" or "Job7"."""
    return int("".join(filter(str.isdigit, name)))


# --- starting in time -----------------------------------------------------------------------------


def installed(systems: Sequence[System]) -> Sequence[System]:
    """Install the peers among these systems, and return all of them."""
    for each in systems:
        if each.kind.peer:
            each.kind.peer.install()
    return systems


@contextmanager
def ready_before_due[T](
    session: Session, systems: Sequence[System], jobs: int, start: Callable[[Deployment, float], T]
) -> Iterator[list[tuple[Deployment, T]]]:
    """Deploy systems with jobs that are due as soon as they are ready. Return them with `start`'s results.

    `start` starts a system's processes, and waits for them until the given Unix time at most. They must know
    beforehand when the jobs are due. So that is a guess, and if it was too early, everything starts again.
    """
    case = frozenset(systems), jobs
    start_s = session.start_s.get(case, sum(5 + jobs * each.kind.load_s_per_job for each in systems))
    for _ in range(5):
        with ExitStack() as stack:
            deployments = [each.kind(each, session, stack) for each in systems]
            os.sync()  # so that no system waits for what was written before its turn
            began = time.time()
            due = math.ceil(began + start_s + 1)
            for each in deployments:
                each.configure(due=due, jobs=jobs)
            try:
                started = [(each, start(each, due - 1)) for each in deployments]
                if time.time() > due - 1:
                    raise TooLate
            except TooLate:
                print(f"The start took more than {start_s:.0f} s. Starting again.", file=sys.stderr)
                start_s *= 2
                continue
            session.start_s[case] = 1.25 * (time.time() - began) + 0.5
            yield started
            return
    raise SystemExit(f"{systems[0].name} was not ready within {start_s / 2:.0f} s.")


def sleep_until(unix_time: float) -> None:
    time.sleep(max(unix_time - time.time(), 0))
