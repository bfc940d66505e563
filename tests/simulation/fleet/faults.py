"""Faults that strike a simulated fleet at random moments, until its time of trouble is over."""

import logging
import signal
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from jobguard.jobs.times import CLOCK_LIMIT_S
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.simulation.fleet.backups import Backups
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.operators import Operators
from tests.simulation.fleet.processes import SimProcess
from tests.simulation.fleet.records import records
from tests.simulation.fleet.steps import Steps

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

logger = logging.getLogger(__name__)

_WRONG_CLOCK_S = 40


class Faults:
    """Strikes again and again. Everything that it breaks is repaired after some time.

    `choose` chooses the kinds. So most histories have only a few of them, and some have one kind often.
    """

    def __init__(self, world: World, until: float) -> None:
        self.world, self.until = world, until
        self.random, self.kernel = world.kernel.random, world.kernel
        self.seen: Counter[str] = Counter()
        self._clocks_set: list[tuple[float, float]] = []  # when, and how far ahead
        self.steps = Steps(self.random, until)
        operators = self.operators = Operators(world)
        deploys = world.deploys
        self.backups = Backups(world, until)
        self.kernel.call_at(until, deploys.finish)
        self._all_kinds: list[Callable[[], None]] = [
            self.kill,
            self.die_at_a_step,
            self.stand_still_at_a_step,
            self.stop_warmly,
            self.suspend,
            self.pause_worker,
            self.cut_off_from_store,
            self.cut_off_from_broker,
            self.cut_off_host,
            self.replace_workers_in_outage,
            self.lose_answers,
            self.lose_quorum,
            self.restart_store,
            self.set_clock,
            self.lose_messages,
            self.lose_confirmations,
            self.delay_messages,
            self.delay_replies,
            self.lose_results,
            operators.pause,
            operators.resume,
            operators.trigger,
            operators.backfill,
            operators.release,
            operators.add_schedule,
            operators.change_schedule,
            operators.remove_schedule,
            operators.set_config,
            deploys.roll_out,
            deploys.roll_back,
            deploys.start_old_beat,
            deploys.start_unguarded_worker,
            deploys.start_worker_of_staging,
            deploys.start_stock_beat,
            self.backups.restore_backup,
        ]
        self.seen.update(dict.fromkeys((kind.__name__ for kind in self._all_kinds), 0))
        self.choose()
        first_s = self.random.expovariate(1 / self._pause_s) % (until - self.kernel.now)  # none is without
        self.kernel.call_at(self.kernel.now + first_s, self._strike)

    def choose(self) -> None:
        """Choose which kinds strike from now on, and how often."""
        kinds, temper = self._all_kinds, self.world.temper
        self._pause_s = self.random.choice((2.0, 5.0, 15.0, 40.0))
        self._kinds = self.random.sample(kinds, self.random.choice((1, 2, 2, 4, 4, 8, 8, len(kinds))))
        if temper.faults:
            self._kinds = [kind for kind in kinds if kind.__name__ in temper.faults]
        self._pause_s = temper.pause_s or self._pause_s

    def _next(self) -> None:
        when = self.kernel.now + self.random.expovariate(1 / self._pause_s)
        if when < self.until:
            self.kernel.call_at(when, self._strike)

    def _strike(self) -> None:
        if any(each.alive for each in self.world.system.processes.values()):
            kind = self.random.choice(self._kinds)
            self.seen[kind.__name__] += 1
            logger.info("--- %s", kind.__name__)
            kind()
        self._next()

    def _after(self, longest_s: float, repair: Callable[[], None]) -> None:
        """Repair it after a while, and at the end of the trouble at the latest."""
        when = self.kernel.now + self.random.uniform(0.0, longest_s)
        self.kernel.call_at(min(when, self.until), repair)

    def _some_process(self) -> SimProcess:
        """Return any process, or in half of the cases one that runs a task's body, or its worker."""
        at_work = [each.process for each in self.world.ledger.bodies if each.alive]
        if at_work and self.random.random() < 0.5:
            process = self.random.choice(at_work)
            worker = process.parent
            return worker if worker and worker.alive and self.random.random() < 0.3 else process
        return self.random.choice([each for each in self.world.system.processes.values() if each.alive])

    def _some_host(self) -> Host:
        return self.random.choice(self.world.hosts)

    # --- processes and hosts ---

    def kill(self) -> None:
        self._some_process().signal(signal.SIGKILL)

    def die_at_a_step(self) -> None:
        self.steps.doom(named=self.world.temper.step)

    def stand_still_at_a_step(self) -> None:
        self.steps.doom(self.random.uniform(1, 16))

    def stop_warmly(self) -> None:
        process = self._some_process()
        if process.parent is None:
            process.signal(signal.SIGTERM)

    def suspend(self) -> None:
        """Let a process, or all of a host, stand still for up to twice a lease's TTL."""
        process, until = self._some_process(), min(self.kernel.now + self.random.uniform(0, 16), self.until)
        whole = self.random.random() < 0.3
        logger.info("--- %s%s stands still until %.3f", process.name, " with its host" * whole, until)
        if whole:
            process.host.suspend(self.kernel.now, until)
        for each in self.world.system.processes.values():
            if each is process or (whole and each.host is process.host):
                each.stopped_until = max(each.stopped_until, until)

    def pause_worker(self) -> None:
        """Pause a worker with its pool for about as long as it can survive, so that its watchdogs race."""
        process = self._some_process()
        worker = process.parent or process
        until = min(self.kernel.now + self.random.uniform(3, 8), self.until)
        logger.info("--- %s is paused with its pool until %.3f", worker.name, until)
        for each in self.world.system.processes.values():
            if worker in (each, each.parent):
                each.stopped_until = max(each.stopped_until, until)

    @property
    def clocks_ahead_s(self) -> float:
        """How early a beat may plan a run. With a clock that is further ahead, it does not lead."""
        return CLOCK_LIMIT_S + 2 if self.seen["set_clock"] else 0.0

    def furthest_clock_s(self, at: float) -> float:
        """Return how far the clock of any host can have been ahead at this time. A worker has no limit."""
        return max([0.0, *(ahead for since, ahead in self._clocks_set if 0 <= at - since <= _WRONG_CLOCK_S)])

    def set_clock(self) -> None:
        """Let a host's clock jump, as when it is set by hand, or by NTP after the host was suspended."""
        host = self._some_host()
        host.clock_ahead_s = self.random.choice((-1, 1)) * self.random.choice((0.5, 3, 9, 12, 60))
        logger.info("--- the clock of %s is %+.1f s ahead", host.name, host.clock_ahead_s)
        self._clocks_set.append((self.kernel.now, host.clock_ahead_s))
        self._after(_WRONG_CLOCK_S, lambda: setattr(host, "clock_ahead_s", 0.0))

    # --- the store ---

    def cut_off_from_store(self) -> None:
        host = self._some_host()
        host.reaches_store = False
        self.overlook_unguarded_workers()
        self._after(20, lambda: setattr(host, "reaches_store", True))

    def cut_off_host(self) -> None:
        """Take a host off the network for so long that a beat gives up the runs of its worker."""
        host = self._some_host()
        host.reaches_store = host.reaches_broker = False
        self.overlook_unguarded_workers()

        def reconnect() -> None:
            host.reaches_store = host.reaches_broker = True

        self._after(50, reconnect)

    def replace_workers_in_outage(self) -> None:
        self.restart_store()
        for process in self.world.system.processes.values():
            if process.parent is None and process.name.startswith("worker"):
                process.signal(signal.SIGTERM)

    def lose_answers(self) -> None:
        network = self.world.network
        network.loses_answer, network.loses_request = 0.2, 0.1
        network.lossy_until = self.world.kernel.now + 10

        def repair() -> None:
            network.loses_answer = network.loses_request = 0.0

        self._after(10, repair)

    def lose_quorum(self) -> None:
        store = self.world.store
        store.quorum = False
        self.overlook_unguarded_workers()
        self.world.deploys.note_hidden_workers()

        def elect() -> None:
            store.quorum = not store.is_down
            self.world.deploys.note_hidden_workers()

        self._after(20, elect)

    def restart_store(self) -> None:
        """Refuse all connections for up to several TTLs, as a store of one node does."""
        store, deploys = self.world.store, self.world.deploys
        if store.is_down:
            return
        store.shut_down()
        self.overlook_unguarded_workers()
        deploys.note_hidden_workers()

        def start() -> None:
            store.start_again()
            deploys.note_hidden_workers()

        self._after(40, start)

    # --- the broker ---

    def cut_off_from_broker(self) -> None:
        host = self._some_host()
        host.reaches_broker = False
        self.overlook_unguarded_workers()
        self._after(20, lambda: setattr(host, "reaches_broker", True))

    def overlook_unguarded_workers(self) -> None:
        """Expect no more than what is noted: a beat that cannot ask a worker, or note it, overlooks it."""
        opened = [decode(each.value, Open) for each in records(self.world.store.machine, "open")]
        noted = {(each.occurrence, each.n, each.r) for each in opened if each.unguarded}
        ledger = self.world.ledger
        ledger.unguarded = {start: worker for start, worker in ledger.unguarded.items() if start in noted}

    def lose_messages(self) -> None:
        """Lose what is published, as in a failover: the new primary has not got all of it."""
        self._for_a_while("loses_message", 0.5, 5)

    def lose_confirmations(self) -> None:
        """Take messages without an answer, so that they are published twice."""
        self._for_a_while("loses_answer", 0.5, 10)

    def delay_messages(self) -> None:
        """Let messages come late and out of order, because they were first with a consumer that died."""
        self._for_a_while("delays_message", 0.5, 20)

    def delay_replies(self) -> None:
        """Let the replies to remote control be late, from one host or from all."""
        self.world.broker.slow_host = self.random.choice((None, self._some_host()))
        self._for_a_while("reply_transit_s", self.random.uniform(1, 4), 40)

    def lose_results(self) -> None:
        """Cut all hosts off from Celery's result backend."""
        broker = self.world.broker
        broker.has_results = False
        self._after(15, lambda: setattr(broker, "has_results", True))

    def _for_a_while(self, name: str, value: float, longest_s: float) -> None:
        broker = self.world.broker
        setattr(broker, name, value)
        self._after(longest_s, lambda: setattr(broker, name, 0.0))
