"""Play one drill: cause its fault briefly, and later for three minutes or more. Record what the team sees."""

import fcntl
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.drills.judge import TOLD_WITHIN_S, has_open_alarm
from tests.drills.record import (
    JOBS,
    LONG,
    NIGHTLY,
    PER_TENANT,
    PERIOD_S,
    TENANTS_PERIOD_S,
    Due,
    Harm,
    Look,
    Record,
    Span,
)
from tests.drills.site import Build, Layout, Site
from tests.drills.table import DRILLS, Drill

_START_S = 240
_LOOK_EVERY_S = 45
_QUIET_S = 300
# Prometheus's slowest rule waits for three minutes itself, so a fault may last longer.
_LASTING_MAX_S = 270
_RECOVERY_MAX_S = 180
# After the recovery, wait this long for messages that should not come.
_AFTERMATH_S = 50
# After this many runs, jobguard knows how long the nightly job takes.
_GOOD_NIGHTS = 3


def play(name: str, folder: Path, build: Build) -> Record:
    drill = DRILLS[name]
    with ExitStack() as stack:
        site = working_site(drill.layout, folder, build, stack)
        _begin_the_night(drill, site)
        brief = _brief_fault(drill, site) if drill.brief_s else None
        looks = [site.look()]
        lasting = _lasting_fault(drill, site, looks)
        return Record(
            harm=drill.harm,
            due=drill.due,
            has_sender=drill.has_sender,
            harms_no_task=drill.harms_no_task,
            brief=brief,
            lasting=lasting,
            looks=[*looks, site.look()],
            starts=site.ledger("starts"),
            successes=site.ledger("successes"),
            messages=site.messages(),
            heartbeats=site.heartbeats(),
        )


def working_site(layout: Layout, folder: Path, build: Build, stack: ExitStack) -> Site:
    folder.mkdir(parents=True)
    # A site needs the CPU mainly while it starts, so only one starts at a time.
    with folder.with_name("starting").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        site = Site(layout, folder, build, stack)
        _wait(lambda: any("this beat leads" in beat.said() for beat in site.beats), time.time() + _START_S)
    due = Due.FREQUENT_JOBS if layout.has_frequent_jobs else Due.NOTHING
    has_started = _wait(lambda: _works(site, due, 0) and site.is_scraped(), time.time() + _START_S)
    assert has_started, "the site did not work after its start"
    return site


def _begin_the_night(drill: Drill, site: Site) -> None:
    site.command("trigger", LONG)
    for _ in range(_GOOD_NIGHTS if drill.due is Due.NIGHTLY else 0):
        site.command("trigger", NIGHTLY, "--wait")
    assert _wait(lambda: _have_succeeded(site, Due.LONG, 0), time.time() + _START_S), f"{LONG} did not start"


def _brief_fault(drill: Drill, site: Site) -> Span:
    began = _worst_moment(drill, site)
    with drill.fault(site):
        _make_due(drill, site)
        time.sleep(drill.brief_s)
        repaired = time.time()
    return _recovery(drill, site, began, repaired)


def _lasting_fault(drill: Drill, site: Site, looks: list[Look]) -> Span:
    began = _worst_moment(drill, site)
    until = began + (_QUIET_S if drill.due is Due.NOTHING else TOLD_WITHIN_S)
    with drill.fault(site), drill.meanwhile(site):
        _make_due(drill, site)
        _wait(lambda: has_open_alarm(site.messages(began)), began + TOLD_WITHIN_S)
        while time.time() < until:
            looks.append(site.look())
            time.sleep(max(min(_LOOK_EVERY_S, until - time.time()), 0))
        if drill.harm is Harm.JOBS_STOP:
            _wait(lambda: bool(site.alerts()), began + _LASTING_MAX_S)
        looks.append(site.look())
        repaired = time.time()
    return _recovery(drill, site, began, repaired)


def _make_due(drill: Drill, site: Site) -> None:
    if drill.due is Due.NIGHTLY:
        site.command("trigger", NIGHTLY)


def _recovery(drill: Drill, site: Site, began: float, repaired: float) -> Span:
    def is_over() -> bool:
        return _works(site, drill.due, repaired) and not has_open_alarm(site.messages(began))

    deadline = repaired + _RECOVERY_MAX_S
    _wait(lambda: _have_succeeded(site, drill.due, repaired), deadline)
    if drill.drops_runs:
        _wait(lambda: _last_round(site) > repaired, deadline)
    time.sleep(_AFTERMATH_S)
    _wait(is_over, deadline)
    return Span(began, repaired, time.time())


def _worst_moment(drill: Drill, site: Site) -> float:
    """Wait until three seconds before a run, so that even a brief fault meets one. Return the time.

    Only the drills for the tenants' messages begin while those are under way.
    """
    if not drill.layout.has_frequent_jobs:
        return time.time()
    if drill.meets_tenants:
        now = time.time()
        assert _wait(lambda: _last_round(site) > now, now + 2 * TENANTS_PERIOD_S, every_s=0.1), "no tenants"
        return time.time()
    while True:
        planned = next(run.planned for run in reversed(site.ledger("starts")) if run.job in JOBS)
        time.sleep((planned - 3 - time.time()) % PERIOD_S)
        if time.time() - _last_round(site) > PERIOD_S:
            return time.time()
        time.sleep(1)


def _last_round(site: Site) -> float:
    return max((run.planned for run in site.ledger("starts") if run.job == PER_TENANT), default=0.0)


def _works(site: Site, due: Due, since: float) -> bool:
    return _have_succeeded(site, due, since) and any(at > since for at in site.heartbeats())


def _have_succeeded(site: Site, due: Due, since: float) -> bool:
    return {run.job for run in site.ledger("successes") if run.at > since} >= {*due.value}


def _wait(condition: Callable[[], bool], deadline: float, every_s: float = 2.0) -> bool:
    """Ask seldom, because many drills wait side by side. Return whether the condition came true."""
    while not condition():
        if time.time() >= deadline:
            return False
        time.sleep(every_s)
    return True
