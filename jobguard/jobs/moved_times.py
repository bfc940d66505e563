"""Decide whether a job owes a run because its crontab was moved to a time that has just passed.

A crontab repeats each hour, day, week, month or year: its period. If a nightly job is moved from 23:00 to
03:00 at noon, that day would have no run. If it is moved from 02:00 to 03:00, the day has had its run.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from itertools import islice, takewhile

from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import DAY, Cron, latest

RUNS_COMPARED = 100
"""So many of a job's newest runs count. A job with more in one period is never owed one."""

_INSTANT = timedelta(microseconds=1)


def owed_run(
    old: Cron, new: Cron, planned: Collection[datetime], *, since: datetime, cursor: datetime, now: datetime
) -> datetime | None:
    """Return the latest of the `new` times if its period would otherwise lack a run.

    The `old` times were active from `since`, and are planned up to `cursor`. `planned` has the times of the
    job's runs under any schedule.
    """
    passed = latest(new, now)
    if passed is None or (old.fields, zone_name(old.zone)) == (new.fields, zone_name(new.zone)):
        return None
    # Verdicts may have been deleted, but the cursor stays. It is a run's time once it has moved.
    runs = {*planned, cursor} if cursor > since else set(planned)
    if any(each >= passed for each in runs):
        return None
    start = _start_of_period(new, passed)
    if passed <= since:
        # The job may be new. Then it is owed a run only if the old times had promised one for this period.
        promised = next(old.after(cursor), None)
        if promised is None or _start_of_period(new, promised) != start:
            return None
        if not runs and now - passed > DAY:  # more likely, a mistake in a new job was corrected
            return None
    # If the zone has changed, the same period may have begun earlier in the old one.
    counted_from = min(start, start.astimezone(new.zone).replace(tzinfo=old.zone))
    wanted = takewhile(lambda each: each <= passed, islice(new.after(start - _INSTANT), RUNS_COMPARED))
    return passed if sum(each >= counted_from for each in runs) < len(list(wanted)) else None


def _start_of_period(times: Cron, moment: datetime) -> datetime:
    _, hours, days, months, weekdays = (field != "*" for field in times.fields)
    hour = moment.astimezone(times.zone).replace(minute=0, second=0, microsecond=0)
    day = hour.replace(hour=0, fold=0)
    if months:
        start = day.replace(month=1, day=1)
    elif days or times.has_days_by_position:
        start = day.replace(day=1)
    elif weekdays:
        start = day - timedelta(days=day.weekday())
    else:
        start = day if hours else hour
    return start.astimezone(moment.tzinfo)
