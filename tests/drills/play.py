"""Play one drill: cause its fault for ten seconds, and later for three minutes. Record what the team sees."""

import fcntl
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.drills.judge import TOLD_WITHIN_S, has_open_alarm
from tests.drills.record import JOBS, PERIOD_S, Harm, Look, Record, Span
from tests.drills.site import Layout, Site
from tests.drills.table import DRILLS, Drill

_BRIEF_S = 10
_START_S = 240
_LOOK_EVERY_S = 45
# Prometheus's slowest rule waits for three minutes itself, so a fault may last longer.
_LASTING_MAX_S = 270
_RECOVERY_MAX_S = 180
# After the recovery, wait this long for messages that should not come.
_AFTERMATH_S = 50


def play(name: str, folder: Path, release: str | None) -> Record:
    drill = DRILLS[name]
    with ExitStack() as stack:
        site = working_site(drill.layout, folder, release, stack)
        brief = _brief_fault(drill, site)
        lasting, looks = _lasting_fault(drill, site)
        return Record(
            harm=drill.harm,
            has_sender=drill.has_sender,
            brief=brief,
            lasting=lasting,
            starts=site.ledger("starts"),
            successes=site.ledger("successes"),
            messages=site.messages(),
            heartbeats=site.heartbeats(),
            looks=[*looks, site.look()],
        )


def working_site(layout: Layout, folder: Path, release: str | None, stack: ExitStack) -> Site:
    folder.mkdir(parents=True)
    # A site needs the CPU mainly while it starts, so only one starts at a time.
    with folder.with_name("starting").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        site = Site(layout, folder, release, stack)
        _wait(lambda: bool(site.heartbeats()), time.time() + _START_S)
    has_started = _wait(lambda: _works(site, 0) and site.is_scraped(), time.time() + _START_S)
    assert has_started, "the site did not work after its start"
    return site


def _brief_fault(drill: Drill, site: Site) -> Span:
    began = _just_before_a_run(site)
    with drill.fault(site):
        time.sleep(_BRIEF_S)
        repaired = time.time()
    return _recovery(site, began, repaired)


def _lasting_fault(drill: Drill, site: Site) -> tuple[Span, list[Look]]:
    began = _just_before_a_run(site)
    due = began + TOLD_WITHIN_S
    looks = []
    with drill.fault(site), drill.meanwhile(site):
        _wait(lambda: has_open_alarm(site.messages(began)), due)
        while time.time() < due:
            looks.append(site.look())
            time.sleep(max(min(_LOOK_EVERY_S, due - time.time()), 0))
        if drill.harm is Harm.JOBS_STOP:
            _wait(lambda: bool(site.alerts()), began + _LASTING_MAX_S)
        looks.append(site.look())
        repaired = time.time()
    return _recovery(site, began, repaired), looks


def _recovery(site: Site, began: float, repaired: float) -> Span:
    def is_over() -> bool:
        return _works(site, repaired) and not has_open_alarm(site.messages(began))

    deadline = repaired + _RECOVERY_MAX_S
    _wait(lambda: _jobs_succeed(site, repaired), deadline)
    time.sleep(_AFTERMATH_S)
    _wait(is_over, deadline)
    return Span(began, repaired, time.time())


def _just_before_a_run(site: Site) -> float:
    """Wait until three seconds before a run, so that even a brief fault meets one. Return the time."""
    time.sleep((site.ledger("starts")[-1].planned - 3 - time.time()) % PERIOD_S)
    return time.time()


def _works(site: Site, since: float) -> bool:
    return _jobs_succeed(site, since) and any(at > since for at in site.heartbeats())


def _jobs_succeed(site: Site, since: float) -> bool:
    return {run.job for run in site.ledger("successes") if run.at > since} >= {*JOBS}


def _wait(condition: Callable[[], bool], deadline: float) -> bool:
    """Ask seldom, because many drills wait side by side. Return whether the condition came true."""
    while not condition():
        if time.time() >= deadline:
            return False
        time.sleep(2)
    return True
