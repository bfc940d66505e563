"""A run in trouble ends in the simulated fleet as it does with real workers, on Redis and on RabbitMQ."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass, field, replace
from typing import Any

import celery
import pytest
from celery import Celery

from jobguard import Client
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from tests.celery.scenarios.scenarios import ALONE, GROUPS, SIMULATED, WORKER_HANGS
from tests.celery.scenarios.steps import PATIENCE_S, Ending, Play, Scenario, play
from tests.harness.beats import Beats, beats
from tests.harness.forked import ROOT
from tests.harness.proxy import Proxy, proxied
from tests.harness.workers import WORLDS, Bench, directory_of

pytestmark = pytest.mark.slow

APP = "tests.celery.scenarios.app"
Groups = dict[int, tuple[tuple[Scenario, ...], ...]]  # by the TTL of their leases
AT_ONCE = 4  # so many scenarios that concern no whole worker


def in_a_real_pool(scenario: Scenario) -> Scenario:
    """Before 5.5, Celery overlooks the last result of a process that died while the main process hung."""
    if scenario in WORKER_HANGS and celery.VERSION < (5, 5):
        return replace(scenario, ends=replace(scenario.ends, answer="WorkerLostError"))
    return scenario


def expected(groups: Groups, *, on_rabbitmq: bool, is_real: bool = False) -> dict[str, Ending]:
    scenarios = (each for played in groups.values() for group in played for each in group)
    if is_real:
        scenarios = (in_a_real_pool(each) for each in scenarios)
    return {each.name: each.ending(on_rabbitmq=on_rabbitmq) for each in scenarios}


@pytest.mark.release
@pytest.mark.parametrize("broker", ["redis", "amqp"])
def test_simulated(broker: str) -> None:
    command = [sys.executable, "-m", "tests.simulation.fleet.scenarios", broker]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    told = [json.loads(line) for line in done.stdout.splitlines()]
    asked = {
        name: [*astuple(each)] for name, each in expected(SIMULATED, on_rabbitmq=broker == "amqp").items()
    }
    ended = {each["scenario"]: each["ending"] for each in told}
    assert ended == asked, "\n".join(line for each in told for line in each["log"])


@WORLDS
def test_real(bench: Bench) -> None:
    with ExitStack() as stack:
        app = stack.enter_context(bench.caller())
        places = [stack.enter_context(real(bench, ttl_s, app)) for ttl_s in GROUPS]
        with ThreadPoolExecutor(len(places)) as pool:
            played = [each for found in pool.map(play_all, places) for each in found]
        ended = {each.job: each.ending() for each in played}  # only now, when nothing more may happen
    asked = expected(GROUPS, on_rabbitmq=bench.on_rabbitmq, is_real=True)
    assert ended.keys() == asked.keys()
    if wrong := [each for each in played if ended[each.job] != asked[each.job]]:
        told = "; ".join(f"{each.job!r}: {ended[each.job]}, not {asked[each.job]}" for each in wrong)
        pytest.fail("\n".join([told, *(line for each in wrong for line in logged(each))]), pytrace=False)


def logged(run: Play) -> Iterator[str]:
    """Yield what beats and workers have logged about a run, and about their own troubles."""
    about = [f"{run.job} of ", *map(run.id_of, range(1, 5)), " lease ", "store does"]
    for log in sorted(run.place.folder.glob("*.log")):
        lines = log.read_text(errors="replace").splitlines()
        yield from (f"{log.stem} {line}" for line in lines if any(each in line for each in about))


@dataclass
class Real:
    """Real processes. See `Place`."""

    bench: Bench
    stage: Beats
    proxy: Proxy  # between the workers and the store
    app: Celery
    client: Client
    ttl_s: int
    players: threading.Barrier = field(default_factory=lambda: threading.Barrier(1))

    def __post_init__(self) -> None:
        self.folder = self.bench.directory
        self.on_rabbitmq = self.bench.on_rabbitmq
        self.start_worker()
        self.start_beat()

    @property
    def environment(self) -> dict[str, str]:
        queue, ttl_s = self.bench.namespace, str(self.ttl_s)
        return {"TEST_FOLDER": str(self.folder), "TEST_QUEUE": queue, "TEST_TTL": ttl_s}

    def name_of_worker(self, number: int) -> str:
        return f"w{number}@{self.bench.namespace.replace(' ', '-')}"

    def start_worker(self) -> None:
        options = ("-n", self.name_of_worker(len(self.bench.workers)), "-c", str(2 * AT_ONCE))
        self.bench.worker(*options, app=APP, ready=False, TEST_STORE=self.proxy.url, **self.environment)

    def start_beat(self) -> None:
        self.stage.start(APP, **self.environment)

    def publish(self, task: str, **options: Any) -> None:
        self.bench._publish(task, (), queue=self.bench.namespace, **options)

    def received(self, task_id: str) -> int:
        return sum(worker.log.count(f"[{task_id}] received") for worker in self.bench.workers)

    def together(self, strike: Callable[[], None]) -> None:
        if self.players.wait(PATIENCE_S) == 0:
            strike()
        self.players.wait(PATIENCE_S)

    def directory_of(self, pid: int) -> WorkerDirectory:
        return directory_of(pid)

    def let_the_main_process_catch_up(self) -> None:
        """Until it has heard who has accepted a task, it would pass the task on, or return its message."""
        latest = self.name_of_worker(len(self.bench.workers) - 1)
        assert self.app.control.ping([latest], timeout=PATIENCE_S)

    def kill(self, pid: int) -> None:
        self.let_the_main_process_catch_up()
        os.kill(pid, signal.SIGKILL)

    def kill_beat(self) -> None:
        self.stage.beats[-1].kill()
        self.start_beat()

    def suspend_beat(self) -> None:
        os.kill(self.stage.beats[-1].process.pid, signal.SIGSTOP)

    def resume_beat(self) -> None:
        os.kill(self.stage.beats[-1].process.pid, signal.SIGCONT)

    def kill_worker(self) -> None:
        self.bench.workers[-1].kill()

    def stop_worker(self) -> None:
        self.let_the_main_process_catch_up()
        self.bench.workers[-1].process.terminate()

    def suspend_worker(self) -> None:
        os.kill(self.bench.workers[-1].process.pid, signal.SIGSTOP)

    def resume_worker(self) -> None:
        os.kill(self.bench.workers[-1].process.pid, signal.SIGCONT)

    def cut_worker_off_from_store(self) -> None:
        self.proxy.freeze()

    def reconnect_worker(self) -> None:
        self.proxy.thaw()


@contextmanager
def real(bench: Bench, ttl_s: int, app: Celery) -> Iterator[Real]:
    """Start a worker and a beat, with a namespace and a queue of their own."""
    name, directory = f"{bench.namespace} {ttl_s}", bench.directory / f"{ttl_s}"
    directory.mkdir()
    own = Bench(directory, bench.store, bench.broker, namespace=name, backend=bench.backend)
    with (
        proxied(bench.store.url) as proxy,
        beats(own) as stage,
        Client([bench.store.url], namespace=name, timeout=30) as client,
    ):
        try:
            yield Real(own, stage, proxy, app, client, ttl_s)
        finally:
            own.close()


def play_all(place: Real) -> list[Play]:
    played = []
    for group in GROUPS[place.ttl_s]:
        at_once = AT_ONCE if group is ALONE else len(group)
        place.players = threading.Barrier(at_once)
        with ThreadPoolExecutor(at_once) as pool:
            playing = [pool.submit(play, in_a_real_pool(scenario), place) for scenario in group]
        if errors := [error for each in playing if isinstance(error := each.exception(), Exception)]:
            raise ExceptionGroup("scenarios that could not be played", errors)
        played += [each.result() for each in playing]
    return played
