"""One history of a fleet: beats and workers on some hosts, a broker, a store, and trouble that ends in time.

A history depends only on its seed and on the code.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence

import billiard.util

from tests.simulation.fleet import broker, fleet, standard_library, store
from tests.simulation.fleet.alarms import Observer
from tests.simulation.fleet.callers import Callers
from tests.simulation.fleet.clock_changes import check_clock_changes
from tests.simulation.fleet.deploys import Deploys, check_schedule
from tests.simulation.fleet.ending import History, check_ending
from tests.simulation.fleet.faults import Faults
from tests.simulation.fleet.kernel import Host, Kernel
from tests.simulation.fleet.late_outcomes import check_finished_work
from tests.simulation.fleet.ledger import Broken, Ledger
from tests.simulation.fleet.leftovers import check_leftovers
from tests.simulation.fleet.operators import check_acts
from tests.simulation.fleet.partings import ALIKE, family, part
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.project import Project
from tests.simulation.fleet.subtasks import Subtasks
from tests.simulation.fleet.summaries import check_summaries
from tests.simulation.fleet.temper import ANY, Temper

TROUBLE_S = 85.0
SETTLE_S = 80.0
LINES_KEPT = 400
_RESTART_S = 5.0


class World:
    """The history of a seed, or of several as long as they are alike."""

    def __init__(self, seeds: Sequence[int], temper: Temper = ANY) -> None:
        self.seeds, self.temper = seeds, temper
        self.kernel = Kernel(family(seeds[0]))
        self.system = standard_library.begin(self.kernel)
        self.store = store.Store(self.kernel)
        self.network = store.Connection.network = store.Network(self.store)
        kind = self.kernel.random.choice((broker.REDIS, broker.RABBITMQ))
        kind = temper.broker or kind
        visibility_s = self.kernel.random.choice((30.0, 300.0))
        self.broker = broker.Transport.broker = broker.Broker(self.kernel, kind, visibility_s)
        if kind == broker.RABBITMQ:
            self.broker.delivery_limit = self.kernel.random.choice((None, None, 3))
        self.hosts = [Host(f"h{number}") for number in (1, 2)]
        self.ledger = Ledger()
        Broken.noted.clear()
        scheduler = temper.schedulers[family(seeds[0]) % len(temper.schedulers)]
        self.project = Project(self.kernel.random, self.ledger, temper, scheduler)
        self.deploys = Deploys(self)
        self.history = History(self)
        self.callers = Callers(self, until=TROUBLE_S)
        self.subtasks = Subtasks(self)
        self.observer = Observer(self)
        self.log = Log()

    def run(self) -> None:
        for host in self.hosts:
            self._keep_running(self.project.start_beat, host, f"beat-{host.name}")
            self._keep_running(fleet.start_worker, host, f"worker-{host.name}")
            self.callers.start(host)
        start, *later = ALIKE
        self.kernel.run(start)
        self._part(start)
        self.faults = Faults(self, until=TROUBLE_S)
        for moment in later:
            self._run_until(moment)
            self._part(moment)
            self.faults.choose()
        self._run_until(TROUBLE_S)
        self.project.tasks.calm = True
        self._run_until(TROUBLE_S + SETTLE_S)
        self.verdicts = check_ending(self)
        check_finished_work(self)
        check_acts(self)
        check_schedule(self)
        check_clock_changes(self)
        self.callers.check()
        self.subtasks.check()
        check_leftovers(self)
        check_summaries(self)

    def _part(self, moment: float) -> None:
        """Go on with those of our histories that are still alike after this moment."""
        alike = next((number for later, number in ALIKE.items() if later > moment), 1)
        self.seeds = part(self.seeds, alike)
        standard_library.draw_anew(f"{self.seeds[0] // alike} at {moment}")

    def _run_until(self, end: float) -> None:
        while self.kernel.now < end:
            self.kernel.run(min(self.kernel.now + 1.0, end))
            if self.system.crashes:
                process, thread, error = self.system.crashes[0]
                raise RuntimeError(f"{process.name}, {thread}: {error!r}") from error
            self.observer.look()
            if Broken.noted:
                raise Broken(Broken.noted[0])
            if self.log.mistakes:
                raise RuntimeError(self.log.mistakes[0])

    def _keep_running(self, start: Callable[..., SimProcess], host: Host, name: str) -> None:
        """Start a process, and start it again a moment after it has ended, as a supervisor does."""
        process = start(self.system, host, name, lambda: self.deploys.make_app(name))
        self.deploys.note_start(name, process)

        def again() -> None:
            when = self.kernel.now + self.kernel.random.uniform(0, _RESTART_S)
            self.kernel.call_at(when, lambda: self._keep_running(start, host, name))

        process.on_exit.append(again)


# Loggers that tell of an error in a signal's receiver, in a callback of the pool, and in the event loop.
_OF_OUR_CALLBACKS = {"celery.utils.dispatch.signal", "celery.worker", "multiprocessing"}


class Log(logging.Handler):
    """The last lines of all processes, and every error with a traceback that comes from jobguard's code."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: deque[str] = deque(maxlen=LINES_KEPT)
        self.mistakes: list[str] = []
        self.setFormatter(logging.Formatter("%(message)s"))
        root = logging.getLogger()
        root.handlers = [self]
        root.setLevel(logging.INFO)
        billiard.util.get_logger().handlers = [self]

    def emit(self, record: logging.LogRecord) -> None:
        system = standard_library.system
        assert system is not None
        process = system.running
        text = f"{system.kernel.now:9.3f} {process.name if process else '':12} {record.levelname[0]} "
        self.lines.append(text + self.format(record))
        if record.exc_info and (record.name.startswith("jobguard") or record.name in _OF_OUR_CALLBACKS):
            self.mistakes.append(self.format(record))
