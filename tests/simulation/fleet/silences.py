"""Pause workers and delay their replies in virtual time, and measure for how long healthy tasks then run.

Each event is tried at moments all over the lease's cycle, with the default settings. A task that is never
stopped runs for an infinite time. `python -m tests.simulation.fleet.silences` prints a line of JSON for each
try, and test_silences.py judges them.
"""

import logging
import math
import sys
import time
from functools import partial

from tests.simulation.fleet import delays
from tests.simulation.fleet.delays import Event, Site

# isort: split
from jobguard import observe, schedules
from tests.celery.scenarios.steps import ANN, NEVER
from tests.simulation.fleet import broker

_OUTAGE_S = 40.0
_AFTERWARDS_S = 25.0
# Workers learn within five seconds which beats there are. They renew their leases as often.
_CYCLE_S = [8 + step / 2 for step in range(10)]
_FINE_CYCLE_S = [8 + step / 5 for step in range(25)]


def _start_tasks(site: Site) -> None:
    """Give each worker a run that would be rerun, and the first a call with a lock. This takes two cycles."""
    began = site.kernel.now
    site.add(at=NEVER, policy={"on_lost": {"rerun": 1}, "overlap": "allow"})
    site.make_app().send_task("locked")
    site.wait_for(lambda: site.bodies)
    for worker in site.workers:
        # The other workers must not take this message.
        for other in set(site.workers) - {worker}:
            other.stopped_until = site.kernel.now + 2
        schedules.trigger(site.client, "job", actor=ANN)
        time.sleep(2.5)
    assert [process.parent for process in site.bodies[1:]] == site.workers
    time.sleep(began + 10 - site.kernel.now)


def _until_a_task_is_stopped(site: Site, longest_s: float) -> float:
    began = site.kernel.now
    bodies = list(site.bodies)
    while site.kernel.now < began + longest_s:
        if site.aborts or site.bodies != bodies or not all(process.alive for process in bodies):
            return site.kernel.now - began
        time.sleep(0.1)
    return math.inf


def pause(seconds: float, site: Site) -> float:
    _start_tasks(site)
    (worker,) = site.workers
    for process in site.system.processes.values():
        if worker in (process, process.parent):
            process.stopped_until = site.kernel.now + seconds
    return _until_a_task_is_stopped(site, seconds + _AFTERWARDS_S)


def pause_without_store(site: Site) -> float:
    """Return when a deaf task's process ends, in seconds after the end of its lease in the store."""
    site.start_run(deaf=True)
    (body,) = site.bodies
    (worker,) = site.workers
    expires_at = min(site.store._expires.values(), key=lambda at: abs(at - worker.renewed_at[-1] - 15))
    worker.host.reaches_store = False
    worker.stopped_until = body.stopped_until = expires_at - 1.0
    site.wait_for(lambda: not body.alive)
    return site.kernel.now - expires_at


def outage(late_s: float, site: Site, *, only_one_is_slow: bool = False) -> float:
    _start_tasks(site)
    site.broker.reply_transit_s = late_s
    site.broker.slow_host = site.workers[0].host if only_one_is_slow else None
    site.store.shut_down()
    site.kernel.call_at(site.kernel.now + _OUTAGE_S, site.store.start_again)
    return _until_a_task_is_stopped(site, _OUTAGE_S + _AFTERWARDS_S)


def outage_with_a_mute_worker(site: Site) -> float:
    """Return when the prompt worker's task is stopped. The other worker's replies take half a minute."""
    _start_tasks(site)
    mute, prompt = site.workers
    site.broker.reply_transit_s = 30.0
    site.broker.slow_host = mute.host
    healthy = [process for process in site.bodies if process.parent is prompt]
    lines = _Lines()
    site.store.shut_down()
    time.sleep(_OUTAGE_S)
    assert any("no promise to start no rerun has come from the beat on beat0" in line for line in lines.all)
    return math.inf if all(process.alive for process in healthy) else _OUTAGE_S


def cut_off(late_s: float, site: Site) -> float:
    """Cut a worker off from the store while its job's next runs are due, which must wait."""
    site.add(every_seconds=5)
    site.wait_for(lambda: site.bodies)
    site.broker.reply_transit_s = late_s
    site.workers[0].host.reaches_store = False
    stopped_s = _until_a_task_is_stopped(site, _OUTAGE_S + _AFTERWARDS_S)
    verdicts = {run.verdict for run in observe.runs(site.client, job="job").items}
    assert "lost" not in verdicts, "the beat has given the run up"
    return stopped_s


def death_in_outage(site: Site) -> float:
    """Kill one of two busy workers in an outage. Return the seconds from the store's return to the rerun."""
    _start_tasks(site)
    site.store.shut_down()
    time.sleep(_OUTAGE_S / 2)
    site.kill(site.workers[0].pid)
    time.sleep(_OUTAGE_S / 2)
    site.store.start_again()
    return site.wait_for(lambda: len(site.bodies) > 3)


class _Lines(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.all: list[str] = []
        logging.getLogger().addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.all.append(record.getMessage())


def _all_over(moments_s: list[float], *args: object, **kwargs: object) -> Event:
    return Event(*args, tries=len(moments_s), moments_s=moments_s, **kwargs)


EVENTS = {
    "a worker is paused for 8.5 s": _all_over(_FINE_CYCLE_S, partial(pause, 8.5), workers=1),
    "a paused worker wakes without the store": _all_over(_CYCLE_S[::3], pause_without_store, workers=1),
    "replies are 3 s late in an outage": _all_over(_CYCLE_S, partial(outage, 3.0), beats=2, workers=1),
    "replies are 3 s late in an outage, on RabbitMQ": _all_over(
        _CYCLE_S[::2], partial(outage, 3.0), beats=2, workers=1, broker=broker.RABBITMQ
    ),
    "one worker's replies are 3 s late in an outage": _all_over(
        _CYCLE_S[::4], partial(outage, 3.0, only_one_is_slow=True), workers=2
    ),
    "another worker's replies are far too late": _all_over(
        _CYCLE_S[::5], outage_with_a_mute_worker, workers=2
    ),
    "a cut-off worker's replies are 3 s late": _all_over(_CYCLE_S[::3], partial(cut_off, 3.0), workers=1),
    "a worker dies in an outage": _all_over(_CYCLE_S[::2], death_in_outage, workers=2),
}

if __name__ == "__main__":
    delays.main({name: event for name, event in EVENTS.items() if all(word in name for word in sys.argv[1:])})
