"""Say which run of a job a start belongs to, if each host starts the job by its own clock, as cron does."""

import re
from datetime import datetime, timedelta

from jobguard.jobs.time_zones import zone_called
from jobguard.jobs.times import DAY, Cron, Every, FromMidnight, cron, latest

type HostTimes = Cron | Every | FromMidnight

EARLY_MAX = timedelta(seconds=30)
ANOTHER_START = timedelta(seconds=50)
"""Two starts this far apart are different starts, and not one on two hosts. cron's are a minute apart."""

CLOCK_OFF_MAX = timedelta(minutes=1)
"""How far a host's clock may be from the store's. Beyond that the host must not say which run is due."""

_MINUTE = timedelta(minutes=1)
_HOUR = timedelta(hours=1)
# This allows for a container whose image is pulled first.
_STARTS_WITHIN = timedelta(minutes=3)
_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_PART = re.compile(r"(\d+(?:\.\d+)?)\s*((?:sec|second|min|minute|hr|hour|day|week)s?|[smhdw])(?![a-z])")
_PERIOD = re.compile(rf"(?:{_PART.pattern}\s*)+")


def seconds_in(text: str) -> float | None:
    """Read a duration such as 90s, 1h30m or 5 minutes. Return None if the text is none."""
    if not _PERIOD.fullmatch(text.strip().lower()):
        return None
    return sum(float(count) * _UNITS[unit[0]] for count, unit in _PART.findall(text.lower()))


def period_text(seconds: float) -> str:
    """Format a period as people write it, so that `seconds_in` can read it: 90s, 5m, 36h."""
    unit = next((unit for unit in "wdhm" if seconds % _UNITS[unit] == 0), "s")
    count = seconds / _UNITS[unit]
    return f"{int(count) if count.is_integer() else count}{unit}"


def host_times(*, cron_fields: str = "", every: str = "", zone: str = "UTC") -> HostTimes:
    """Return the times that `cron_fields` or `every` names in a time zone. Raises ValueError.

    A period begins where the clock shows it: 1h when an hour begins, 45m and 1d at midnight. So all hosts
    agree, also on a day with 23 hours.
    """
    if bool(cron_fields) == bool(every):
        raise ValueError("a schedule is required: give either cron or every")
    if cron_fields:
        return _as_cron_reads(cron_fields, zone)
    seconds = seconds_in(every)
    if not seconds:
        raise ValueError(f"{every!r} is not a period such as 5m, 1h or 1d")
    if seconds == _UNITS["w"]:
        return cron("@weekly", zone)
    period = timedelta(seconds=min(seconds, _UNITS["w"]))
    if period < _MINUTE and not (period and _MINUTE % period):
        return Every(period)
    if DAY % period or period.microseconds:
        raise ValueError(f"every {every} does not divide a day: choose a period that does, or use cron")
    if period == DAY:
        return cron("@daily", zone)
    if not period % _HOUR:
        return cron(f"0 */{period // _HOUR} * * *", zone)
    if not period % _MINUTE and not _HOUR % period:
        return cron(f"*/{period // _MINUTE} * * * *", zone)
    return FromMidnight(period, zone_called(zone))


def _as_cron_reads(fields: str, zone: str) -> Cron:
    """Read fields by cron's rule: either day is enough, unless one of the two fields begins with a star."""
    words = fields.split()
    return cron(fields, zone, either_day=len(words) == 5 and "*" not in (words[2][0], words[4][0]))


def planned_time(times: HostTimes, now: datetime) -> datetime:
    """Return the planned time of the run that a start at `now` belongs to. Raises ValueError if none is near.

    That is the latest time that the host's clock has reached. A start that comes a little early counts for
    the coming one, because cron and the command may have read different clocks.
    """
    coming = next(times.after(now), None)
    last = latest(times, now)
    gap = coming - last if coming and last else DAY
    if coming and coming - now <= _early(gap):
        return coming
    if last is None:
        raise ValueError(f"{times.text} names no time in the last years")
    return last


def fits(times: HostTimes, planned: datetime, start: datetime) -> bool:
    """Say whether a scheduler that follows these times can have made this start, if a little late.

    It cannot if the start falls into a pause of the schedule, such as the night of `*/15 9-17 * * *`. All
    starts in that pause would count as the last run before it.
    """
    step = step_before(times, planned)
    following = next(times.after(planned), None)
    # The factor is 1.5, because the lengths of months and days vary by less.
    pauses = following is None or following - planned > 1.5 * step
    return not pauses or start - planned < step - _early(step)


def is_shifted(times: HostTimes, planned: datetime, began: datetime, start: datetime) -> bool:
    """Say whether a start was probably meant for the run after `planned`, by a scheduler in another zone.

    A scheduler in London starts the job of 04:00 UTC at 03:00 once its clocks have gone forward. That start
    counts for yesterday's run, which `began` 23 hours ago. A late start is much closer to that.
    """
    following = next(times.after(planned), None)
    if following is None or following - planned <= _HOUR:
        return False
    is_another_start = start - began >= (following - planned) / 2 - CLOCK_OFF_MAX
    # With a scheduler's random delay, a start that is an hour early may come at any time in that hour.
    is_in_last_hour = following - start <= _HOUR + EARLY_MAX
    is_whole_hours_early = (start + EARLY_MAX - following) % _HOUR <= EARLY_MAX + _STARTS_WITHIN
    return is_another_start and (is_in_last_hour or is_whole_hours_early)


def step_before(times: HostTimes, planned: datetime) -> timedelta:
    """Return the time from the run before to this one."""
    before = latest(times, planned - timedelta(microseconds=1))
    return planned - before if before else DAY


def _early(gap: timedelta) -> timedelta:
    return min(EARLY_MAX, gap / 4)
