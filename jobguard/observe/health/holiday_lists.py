"""Find the jobs whose list of holidays runs out. They go on with weekends only."""

from collections.abc import Iterable
from datetime import UTC, date, datetime, time, timedelta
from functools import lru_cache

from jobguard.jobs.times import Cron, times_of
from jobguard.observe.problems import Kind
from jobguard.runs.records.schedule import StoredSchedule

_AHEAD = timedelta(days=60)


def running_out(schedules: Iterable[StoredSchedule], now: datetime) -> dict[Kind, list[str]]:
    """Return the names of these jobs, by their problem."""
    by_problem: dict[Kind, list[str]] = {}
    for schedule in schedules:
        if schedule.business_days and (kind := _problem(schedule.fingerprint, now.date())):
            by_problem.setdefault(kind, []).append(schedule.job)
    return by_problem


@lru_cache(maxsize=2048)
def _problem(fingerprint: str, today: date) -> Kind | None:
    times = times_of(fingerprint)
    if not isinstance(times, Cron) or (calendar := times.business_days) is None:
        return None
    if calendar.covers(today) and calendar.covers(today + _AHEAD):
        return None
    unlisted = date(today.year + 1, 1, 1) if calendar.covers(today) else today
    # The job may end first, or begin only with its list.
    due = next(times.after(datetime.combine(unlisted, time(), times.zone).astimezone(UTC)), None)
    if due is None or calendar.covers(times.on_the_wall(due).date()):
        return None
    return Kind.HOLIDAYS_END if calendar.covers(today) else Kind.NO_HOLIDAYS
