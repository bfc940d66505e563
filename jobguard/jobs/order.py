"""Say which jobs follow which, by the policy `after`, and which planned time a follower waits for.

The invoices are due at 03:00, and follow the billing of 02:00. So billing is their *leader*, and each of
their runs waits for the leader's latest planned time. runs/after.py decides when that wait is over.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from graphlib import CycleError, TopologicalSorter
from typing import Any

from jobguard.jobs.times import Cron, Every, Times, latest
from jobguard.jobs.window import ALWAYS

PERIOD_MIN = timedelta(minutes=1)
"""A follower's runs may wait for days, so it must not be due more often than this."""

_LEADERS_MAX = 20
_INSTANT = timedelta(microseconds=1)


def read_leaders(written: Any) -> tuple[str, ...]:
    """Read the policy `after`. Raises ValueError."""
    names = [written] if isinstance(written, str) else written
    if not isinstance(names, Collection) or not all(isinstance(name, str) and name for name in names):
        raise ValueError('a list of jobs is needed, such as ["billing"]')
    if len(names) > _LEADERS_MAX:
        raise ValueError(f"a job may follow {_LEADERS_MAX} jobs at most")
    return tuple(sorted(set(names)))


def cycle_in(leaders: Mapping[str, Iterable[str]]) -> list[str]:
    """Return jobs that wait for each other, with the first one again at the end. Empty if there are none."""
    try:
        TopologicalSorter(leaders).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


def followers_of(leaders: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Turn each job's leaders into each job's direct followers."""
    followers: dict[str, list[str]] = {}
    for job in sorted(leaders):
        for leader in leaders[job]:
            followers.setdefault(leader, []).append(job)
    return followers


def all_behind(job: str, followers: Mapping[str, Iterable[str]]) -> list[str]:
    """Return a job's followers and theirs, the nearest first."""
    behind = [job]
    seen = {job}
    for name in behind:
        new = [follower for follower in followers.get(name, ()) if follower not in seen]
        seen.update(new)
        behind += new
    return behind[1:]


def can_lead(times: Times | None) -> bool:
    return isinstance(times, Cron | Every)


def leading_time(leader: Cron | Every, own: Times | None, nominal: datetime) -> datetime | None:
    """Return the `leader`'s planned time that belongs to a follower's run, or None if it has had none.

    The leader's end date does not count. Otherwise its last run would release all later followers.
    """
    leader = replace(leader, window=replace(leader.window, until=None))
    passed = latest(leader, nominal)
    if not (
        isinstance(leader, Cron) and isinstance(own, Cron) and (leader.business_days or own.business_days)
    ):
        return passed
    # A calendar may move a follower ahead of its leader. It must not take the last run's leader then.
    own_day = next(iter(own.own_days_on(own.on_the_wall(nominal).date())), None)
    if passed is None or own_day is None:
        return passed
    unmoved = datetime.combine(own_day, own.on_the_wall(nominal).time(), own.zone).astimezone(UTC)
    before = latest(_unmoved(own), unmoved - _INSTANT)
    taken = before and _paired(leader, before)
    return max(passed, _paired(leader, unmoved) or passed) if taken and passed <= taken else passed


def _unmoved(times: Cron) -> Cron:
    return replace(times, business_days=None, window=ALWAYS)


def _paired(leader: Cron, unmoved: datetime) -> datetime | None:
    """Return when the leader does the work that would precede a time if there were no calendars."""
    own_time = latest(_unmoved(leader), unmoved)
    if own_time is None:
        return None
    wall = leader.on_the_wall(own_time)
    day = leader.runs_on(wall.date())
    if day is None or day == wall.date():
        return latest(leader, own_time)
    moved = datetime.combine(day, wall.time(), leader.zone).astimezone(UTC)
    return next(leader.after(moved - _INSTANT), None)
