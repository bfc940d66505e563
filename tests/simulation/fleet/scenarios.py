"""Play the scenarios of tests/celery/scenarios in virtual time.

`python -m tests.simulation.fleet.scenarios redis` (or `amqp`) plays all, or those whose names have the
text that follows. Prints a line of JSON for each: its name, how its run ended, and the log if that was wrong.
"""

import gc
import json
import logging
import os
import re
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from dataclasses import astuple
from pathlib import Path
from typing import Any

from tests.harness.folders import fastest
from tests.simulation.fleet import standard_library

standard_library.install()

from celery import Celery  # noqa: E402

from jobguard import Client  # noqa: E402
from jobguard.celery.task.pool import shared_files  # noqa: E402
from tests.celery.scenarios import app as project  # noqa: E402
from tests.celery.scenarios import steps  # noqa: E402
from tests.celery.scenarios.scenarios import SIMULATED  # noqa: E402
from tests.celery.scenarios.steps import Play, Scenario, play  # noqa: E402
from tests.simulation.fleet import broker, fleet, store  # noqa: E402
from tests.simulation.fleet.kernel import Host, Kernel  # noqa: E402
from tests.simulation.fleet.processes import SimProcess  # noqa: E402

_LONGEST_S = 300.0
_AFTERWARDS_S = 8.0  # in which nothing more may happen


class Simulated:
    """A worker, a beat and a caller, on a host each. See `Place`."""

    def __init__(self, kind: str, ttl_s: int, folder: Path) -> None:
        self.kernel = Kernel(seed=1)
        self.system = standard_library.begin(self.kernel)
        self.store = store.Store(self.kernel)
        store.Connection.network = store.Network(self.store)
        broker.Transport.broker = broker.Broker(self.kernel, kind, visibility_s=3600.0)
        self.on_rabbitmq = kind == broker.RABBITMQ
        self.folder = folder
        self.settings = {**project.SETTINGS, "jobguard_session_ttl": ttl_s}
        self.log = Log()
        self.standing: set[SimProcess] = set()  # processes that stand still until they are resumed
        self.hosts = {name: Host(name) for name in ("worker", "beat", "caller")}
        self.start_worker()
        self._start_beat()

    def _start_beat(self) -> None:
        self.beat = fleet.start_beat(self.system, self.hosts["beat"], "beat", self._make_app)

    def start_worker(self) -> None:
        self.worker = fleet.start_worker(self.system, self.hosts["worker"], "worker", self._make_app)

    def _make_app(self) -> Celery:
        return fleet.make_app(self.settings, lambda app: project.prepare(app, self.folder))

    def play(self, scenario: Scenario) -> Play:
        """Let a caller play the scenario, and time go on until nothing more happens."""
        played: list[Play] = []

        def call() -> None:
            self.app, self.client = self._make_app(), Client([store.URL])
            played.append(play(scenario, self))

        self.system.start(self.hosts["caller"], "caller", call)
        while not played and not self.system.crashes and self.kernel.now < _LONGEST_S:
            self.kernel.run(self.kernel.now + 1.0)
        if self.system.crashes:
            raise self.system.crashes[0][2]
        self.kernel.run(self.kernel.now + _AFTERWARDS_S)
        return played[0]

    # --- what scenarios ask for ---

    def publish(self, task: str, **options: Any) -> None:
        self.app.send_task(task, **options)

    def received(self, task_id: str) -> int:
        return self.log.received.count(task_id)

    def together(self, strike: Callable[[], None]) -> None:
        strike()

    def directory_of(self, pid: int) -> shared_files.WorkerDirectory:
        return next(each for each in shared_files._opened.values() if pid in each.reports())

    def kill(self, pid: int) -> None:
        self.system.processes[pid].signal(signal.SIGKILL)

    def kill_beat(self) -> None:
        self.beat.signal(signal.SIGKILL)
        self._start_beat()

    def suspend_beat(self) -> None:
        self.standing.add(self.beat)
        self._stand_still()

    def resume_beat(self) -> None:
        self.standing.discard(self.beat)

    def kill_worker(self) -> None:
        self.worker.signal(signal.SIGKILL)

    def stop_worker(self) -> None:
        self.worker.signal(signal.SIGTERM)

    def suspend_worker(self) -> None:
        """Let the main process stand still. Its pool processes go on."""
        self.standing.add(self.worker)
        self._stand_still()

    def _stand_still(self) -> None:
        again = self.kernel.now + 0.1
        for process in self.standing:
            process.stopped_until = again
        if self.standing:
            self.kernel.call_at(again, self._stand_still)

    def resume_worker(self) -> None:
        self.standing.discard(self.worker)

    def cut_worker_off_from_store(self) -> None:
        self.hosts["worker"].reaches_store = False

    def reconnect_worker(self) -> None:
        self.hosts["worker"].reaches_store = True


class Log(logging.Handler):
    """What all processes logged, and the task ids of the messages that workers received."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: list[str] = []
        self.received: list[str] = []
        self.setFormatter(logging.Formatter("%(message)s"))
        root = logging.getLogger()
        root.handlers = [self]
        root.setLevel(logging.INFO)

    def emit(self, record: logging.LogRecord) -> None:
        system = standard_library.system
        assert system is not None
        name = system.running.name if system.running else ""
        text = self.format(record)
        self.lines.append(f"{system.kernel.now:9.3f} {name:10} {text}")
        self.received += re.findall(r"\[([^]]+)\] received", text)


def run(kind: str, ttl_s: int, scenario: Scenario) -> dict[str, object]:
    """Play one scenario in this process, which can play no other afterwards."""
    folder = Path(tempfile.mkdtemp(prefix="fleet-", dir=fastest()))
    tempfile.tempdir = str(folder)
    project.hold_at_moments(folder)
    place = Simulated(kind, ttl_s, folder)
    try:
        ending = play_ending(place, scenario)
    except Exception:  # noqa: BLE001 - it is told
        ending = None
        place.log.lines.append(traceback.format_exc())
    finally:
        shutil.rmtree(folder)
    as_expected = ending == list(astuple(scenario.ending(on_rabbitmq=place.on_rabbitmq)))
    log = [] if as_expected else place.log.lines
    return {"scenario": scenario.name, "ending": ending, "log": log}


def play_ending(place: Simulated, scenario: Scenario) -> list[Any]:
    played, seen = place.play(scenario), []
    place.system.start(place.hosts["caller"], "reader", lambda: seen.append(played.ending()))
    place.kernel.run(place.kernel.now + 1.0)
    return list(astuple(seen[0]))


def main() -> None:
    standard_library.install_datetime("celery", "kombu", "jobguard", "billiard", "vine")
    fleet.install()
    steps.directory_of = lambda _: [*shared_files._opened.values()][-1]  # a simulated process has no /proc
    gc.collect()
    gc.freeze()
    kind, chosen = (*sys.argv[1:], "")[:2]
    for ttl_s, groups in SIMULATED.items():
        for scenario in (each for group in groups for each in group if chosen in each.name):
            if os.fork() == 0:
                sys.stdout.write(json.dumps(run(kind, ttl_s, scenario)) + "\n")
                sys.stdout.flush()
                os._exit(0)
            os.wait()


if __name__ == "__main__":
    main()
