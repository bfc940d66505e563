"""What each kind of event does to a project, in a `Place`: among simulated processes or real ones."""

import math
import time
from collections.abc import Callable
from typing import Protocol

from tests.simulation.days.day import Day, Job, Kind

GRACE_S = 30.0  # from SIGTERM to SIGKILL, as in Kubernetes
START_S = 3.0  # that a new process needs
_ORDINARY_S = 15.0


class Place(Protocol):
    """A project's beats and workers, with their broker, store and database. Nothing here waits for long."""

    workers: list[str]  # that were not told to stop

    def send(self, work_s: float) -> None:
        """Call an ordinary task."""

    def start_worker(self) -> None: ...
    def stop_worker(self, name: str) -> None: ...
    def kill_worker(self, name: str) -> None: ...
    def restart_beats(self, jobs: tuple[Job, ...], *, rolling: bool) -> None: ...
    def stop_store(self, *, silent: bool) -> None: ...
    def start_store(self) -> None: ...
    def stop_broker(self, *, forgets: bool) -> None: ...
    def start_broker(self) -> None: ...
    def stop_database(self, *, with_results: bool) -> None: ...
    def start_database(self) -> None: ...


def happen(day: Day, place: Place) -> None:
    """Let the day's event happen, from now on."""
    _EVENTS[day.event.kind](day, place)


def _fill_queue(day: Day, place: Place, seconds: float) -> None:
    """Send ordinary tasks that keep all processes busy for about so long."""
    rounds = max(round(seconds / _ORDINARY_S), 1)
    for _ in range(rounds * day.project.workers * day.project.concurrency):
        place.send(seconds / rounds)


def _busy_queue(day: Day, place: Place) -> None:
    _fill_queue(day, place, day.event.lasts_s * 0.8)  # the jobs need some time, too


def _overload(day: Day, place: Place) -> None:
    """Keep the queue more than a minute long."""
    _fill_queue(day, place, 5 * _ORDINARY_S)
    for _ in range(int(day.event.lasts_s / _ORDINARY_S)):
        time.sleep(_ORDINARY_S)
        _fill_queue(day, place, _ORDINARY_S)


def _no_workers(day: Day, place: Place) -> None:
    for name in list(place.workers):
        place.stop_worker(name)
    time.sleep(day.event.lasts_s)
    for _ in range(day.project.workers):
        place.start_worker()


def _deploy(day: Day, place: Place) -> None:
    """Replace all processes, while the old workers are busy with long tasks and may have prefetched runs."""
    event, old = day.event, list(place.workers)
    for _ in range(day.project.concurrency):
        place.send(event.lasts_s)
    time.sleep(event.lasts_s / 4)
    for name in old:
        place.start_worker()
        time.sleep(START_S)
        place.stop_worker(name)
    place.restart_beats(day.project.jobs, rolling=True)
    if event.harsh:
        time.sleep(min(GRACE_S, event.lasts_s / 4))
        for name in old:
            place.kill_worker(name)


def _store(day: Day, place: Place) -> None:
    """Restart the store, while users go on calling ordinary tasks."""
    place.stop_store(silent=day.event.harsh)
    calls = math.ceil(day.event.lasts_s / 10)
    for _ in range(calls):
        time.sleep(day.event.lasts_s / calls)
        place.send(0.3)
    place.start_store()


def _broker(day: Day, place: Place) -> None:
    place.stop_broker(forgets=day.event.harsh)
    time.sleep(day.event.lasts_s)
    place.start_broker()


def _database(day: Day, place: Place) -> None:
    place.stop_database(with_results=day.event.harsh)
    time.sleep(day.event.lasts_s)
    place.start_database()


_EVENTS: dict[Kind, Callable[[Day, Place], None]] = {
    Kind.CALM: lambda day, place: None,
    Kind.BUSY_QUEUE: _busy_queue,
    Kind.OVERLOAD: _overload,
    Kind.NO_WORKERS: _no_workers,
    Kind.DEPLOY: _deploy,
    Kind.STORE: _store,
    Kind.BROKER: _broker,
    Kind.DATABASE: _database,
    Kind.EDIT: lambda day, place: place.restart_beats(day.event.jobs, rolling=False),
}
