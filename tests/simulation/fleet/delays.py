"""Measure in virtual time how soon beats and workers react to an event, with the default settings.

A delay depends on where the event falls between two rounds of periodic work, so most events are tried at
several moments. `python -m tests.simulation.fleet.delays` prints a line of JSON for each try. test_delays.py
has the limits.
"""

import gc
import json
import os
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tests.harness.folders import fastest
from tests.simulation.fleet import standard_library

standard_library.install()

from celery import Celery  # noqa: E402

from jobguard import Client, observe, schedules  # noqa: E402
from jobguard.celery.task.stopping import RunAborted, Watchdog  # noqa: E402
from jobguard.runs.keys import Keys  # noqa: E402
from tests.celery.scenarios import app as project  # noqa: E402
from tests.celery.scenarios.steps import ANN, NEVER, Play, kill_its_process  # noqa: E402
from tests.simulation.fleet import broker, fleet, store  # noqa: E402
from tests.simulation.fleet.kernel import Host, Kernel  # noqa: E402
from tests.simulation.fleet.processes import SimProcess  # noqa: E402

_MOMENTS_S = (3.05, 4.4, 5.75)  # after the start; a worker renews its lease every five seconds
_PATIENCE_S = 60.0


class Site:
    """Beats and workers on a host each. Its other methods are for a simulated operator's process."""

    def __init__(self, folder: Path, seed: int, *, beats: int, workers: int, kind: str) -> None:
        self.kernel, self.folder = Kernel(seed), folder
        self.system = standard_library.begin(self.kernel)
        self.store = store.Store(self.kernel)
        store.Connection.network = store.Network(self.store)
        self.broker = broker.Transport.broker = broker.Broker(self.kernel, kind)
        self.bodies: list[SimProcess] = []  # the process of each body that has begun
        self.aborts = 0
        self.client: Client  # the operator's
        self.beats = [self._start(fleet.start_beat, f"beat{number}") for number in range(beats)]
        self.workers = [self._start(fleet.start_worker, f"worker{number}") for number in range(workers)]

    def _start(self, start: Callable[..., SimProcess], name: str) -> SimProcess:
        return start(self.system, Host(name), name, self.make_app)

    def make_app(self) -> Celery:
        return fleet.make_app({"beat_scheduler": "jobguard"}, self._add_tasks)

    def _add_tasks(self, app: Celery) -> None:
        def work(deaf: bool = False) -> None:
            assert self.system.running
            self.bodies.append(self.system.running)
            while True:
                try:
                    time.sleep(600)
                except RunAborted:
                    self.aborts += 1
                    if not deaf:
                        raise

        app.task(name="work", shared=False)(work)
        app.task(name="locked", shared=False, jobguard={"lock": []})(work)

    def wait_for(self, condition: Callable[[], Any]) -> float:
        """Return the seconds until the condition is true."""
        began = self.kernel.now
        while not condition():
            assert self.kernel.now < began + _PATIENCE_S, "it did not happen"
            time.sleep(0.02)
        return self.kernel.now - began

    def kill(self, pid: int) -> None:
        self.system.processes[pid].signal(signal.SIGKILL)

    def add(self, **definition: Any) -> None:
        schedules.add(self.client, "job", schedules.Definition(task="work", **definition), actor=ANN)

    def start_run(self, *, deaf: bool = False, held: str = "") -> Play:
        """Start a run that may be repeated, and wait until its body has begun or it is held."""
        self.add(at=NEVER, args=[deaf], policy={"on_lost": {"rerun": 1}})
        if held:
            (self.folder / f"job, {held}").touch()
        run = Play(self, "job", schedules.trigger(self.client, "job", actor=ANN), held)
        if held:
            run.wait_until_held()
        else:
            self.wait_for(lambda: self.bodies)
        time.sleep(self.kernel.random.random())  # or the beat would always have just had its round
        return run

    def next_message(self, queue: str = "celery") -> float:
        """Return the seconds until a message is added to a queue that no worker reads."""
        before = len(self.broker.queues.get(queue, ()))
        return self.wait_for(lambda: len(self.broker.queues.get(queue, ())) > before)


def takeover(signum: int, site: Site) -> float:
    """Return the seconds until the other beat publishes."""
    site.add(every_seconds=0.1)
    site.next_message()
    seat = site.client.election("beat").leader()
    leader, publishers = site.system.processes[seat.contender.pid], set()
    site.broker.on_publish = lambda _: publishers.add(site.system.running)
    leader.signal(signum)
    return site.wait_for(lambda: publishers - {leader})


def outage(seconds: float, site: Site) -> float:
    """Return the seconds from the store's return until the only beat publishes."""
    site.add(every_seconds=0.1)
    site.next_message()
    site.store.shut_down()
    time.sleep(seconds)
    site.store.start_again()
    return site.next_message()


def addition(site: Site) -> float:
    site.add(every_seconds=0.1)
    return site.next_message()


def change(site: Site) -> float:
    addition(site)
    moved = schedules.Definition(task="work", every_seconds=0.1, options={"queue": "other"})
    schedules.change(site.client, "job", moved, actor=ANN)
    return site.next_message("other")


def removal(site: Site) -> float:
    """Return the seconds until the last message."""
    addition(site)
    schedules.remove(site.client, "job", actor=ANN)
    published = [site.kernel.now]
    site.broker.on_publish = lambda _: published.append(site.kernel.now)
    time.sleep(5)
    return published[-1] - published[0]


def death_before_body(moment: str, site: Site) -> float:
    kill_its_process(site.start_run(held=moment))
    return site.wait_for(lambda: site.bodies)


def death_in_body(site: Site, *, of_worker: bool = False, after_s: float = 0.0) -> float:
    """Return the seconds until the rerun begins."""
    time.sleep(after_s)
    site.start_run()
    (process,) = site.bodies
    site.kill(process.parent.pid if of_worker else process.pid)
    return site.wait_for(lambda: len(site.bodies) == 2)


def restart_after_death(site: Site) -> float:
    """Return the seconds until a run that gets no rerun has its verdict."""
    site.add(at=NEVER)
    schedules.trigger(site.client, "job", actor=ANN)
    site.wait_for(lambda: site.bodies)
    (worker,) = site.workers
    site.kill(worker.pid)
    fleet.start_worker(site.system, worker.host, worker.name, site.make_app)
    return site.wait_for(lambda: site.client.prefix(Keys().prefix("done")).kvs)


def death_with_lock(site: Site) -> float:
    """Return the seconds until the task's key is free."""
    site.make_app().send_task("locked")
    site.wait_for(lambda: site.bodies)
    assert observe.locks(site.client).items
    site.kill(site.bodies[0].pid)
    return site.wait_for(lambda: not observe.locks(site.client).items)


def lease_ends(site: Site, *, hangs: bool, deaf: bool, holds_gil: bool = False) -> float:
    """Return when the body's process ends, in seconds after the end of its lease in the store."""
    if holds_gil:  # so the process's own watchdog cannot run
        Watchdog._look = lambda *_: None
    run = site.start_run(deaf=deaf)
    (process,), (worker,) = site.bodies, site.workers
    lease = site.client.get(Keys().active(run.occurrence)).lease
    if hangs:
        worker.stopped_until = site.kernel.now + _PATIENCE_S
    else:
        worker.host.reaches_store = False
    site.wait_for(lambda: not process.alive)
    assert holds_gil or site.aborts, "it was asked first"
    assert lease in site.store._expires, "the lease ended first"
    return site.kernel.now - site.store._expires[lease]


def stop_without_store(site: Site) -> float:
    """Return the seconds until beats and workers have ended."""
    site.store.shut_down()
    processes = [*site.beats, *site.workers]
    for each in processes:
        each.host.reaches_broker = False
        each.signal(signal.SIGTERM)
    return site.wait_for(lambda: not any(each.alive for each in processes))


class Event(NamedTuple):
    measure: Callable[[Site], float]
    beats: int = 1
    workers: int = 0
    tries: int = len(_MOMENTS_S)
    moments_s: Sequence[float] = _MOMENTS_S
    broker: str = broker.REDIS


EVENTS = {
    "the leading beat is killed": Event(partial(takeover, signal.SIGKILL), beats=2),
    "the leading beat is stopped": Event(partial(takeover, signal.SIGTERM), beats=2),
    "the store is back after 5 s": Event(partial(outage, 5)),
    "the store is back after 20 s": Event(partial(outage, 20)),
    "a schedule is added": Event(addition),
    "a schedule is changed": Event(change, tries=1),
    "a schedule is removed": Event(removal, tries=1),
    "a pool process is killed before its claim": Event(
        partial(death_before_body, project.RECEIVED), workers=1
    ),
    "a pool process is killed after its claim": Event(partial(death_before_body, project.CLAIMED), workers=1),
    "a pool process is killed in a body": Event(death_in_body, workers=1),
    "a pool process is killed with a lock": Event(death_with_lock, beats=0, workers=1),
    "a worker is killed": Event(partial(death_in_body, of_worker=True, after_s=15), workers=2),
    "a worker is killed just after the beat's start": Event(
        partial(death_in_body, of_worker=True), workers=2
    ),
    "a worker is killed, and restarts on its host": Event(restart_after_death, workers=1),
    "a worker hangs": Event(partial(lease_ends, hangs=True, deaf=False), workers=1, tries=1),
    "a worker hangs, and a body ignores RunAborted": Event(
        partial(lease_ends, hangs=True, deaf=True), workers=1, tries=1
    ),
    "a worker is cut off": Event(partial(lease_ends, hangs=False, deaf=False), workers=1, tries=1),
    "a worker is cut off, and a body holds the GIL": Event(
        partial(lease_ends, hangs=False, deaf=True, holds_gil=True), workers=1, tries=1
    ),
    "beats and a worker are stopped without store and broker": Event(stop_without_store, beats=2, workers=1),
}


def try_once(event: Event, number: int, folder: Path) -> float:
    """Measure one delay in this process, which can measure no other afterwards."""
    tempfile.tempdir = str(folder)
    project.hold_at_moments(folder)
    site = Site(folder, number, beats=event.beats, workers=event.workers, kind=event.broker)
    measured = []

    def operate() -> None:
        time.sleep(event.moments_s[number])
        site.client = Client([store.URL])
        measured.append(event.measure(site))

    site.system.start(Host("operator"), "operator", operate)
    while not measured:
        site.kernel.run(site.kernel.now + 0.1)
        if site.system.crashes:
            raise site.system.crashes[0][2]
    return measured[0]


def main(events: Mapping[str, Event] = EVENTS) -> None:
    standard_library.install_datetime("celery", "kombu", "jobguard", "billiard", "vine")
    fleet.install()
    gc.collect()
    gc.freeze()
    tries = [(name, number) for name, event in events.items() for number in range(event.tries)]
    for name, number in tries:
        with tempfile.TemporaryDirectory(prefix="fleet-", dir=fastest()) as folder:
            if os.fork() == 0:
                try:
                    told = {"seconds": try_once(events[name], number, Path(folder))}
                except BaseException:  # noqa: BLE001 - it is printed
                    told = {"error": traceback.format_exc()}
                print(json.dumps({"event": name, **told}), flush=True)
                os._exit(0)
            os.wait()


if __name__ == "__main__":
    main()
