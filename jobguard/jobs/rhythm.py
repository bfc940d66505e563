"""Decide whether a sender's messages keep to a job's schedule too closely for chance.

A job is due every minute. One process sends its task at 10:00:07, 10:01:07, 10:02:07 and so on, and never in
between. That process is a scheduler. Calls by hand hit one such gap now and then, but not five in a row.

A long gap is harder to hit than a short one. So it takes six messages of a frequent job, four of an hourly
one, and three of a daily one.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import pairwise

from jobguard.jobs.times import Every, Times, upcoming

# A gap may be off by this share of its length, up to a maximum.
_TOLERANCE = 0.02
_TOLERANCE_MAX = timedelta(seconds=5)
# The sender's clock may be wrong, and its messages take time to arrive.
_NEAR_PLANNED_TIME = timedelta(seconds=30)
_PAUSE = timedelta(minutes=1)
_CHANCE_MAX = 2e-7
"""At their worst rate, random calls of a five-second job pass for a scheduler about once in two centuries."""


def keeps_to(times: Times, arrivals: Sequence[datetime]) -> bool:
    """Return whether enough of the sorted `arrivals` in a row have come as a beat would send them."""
    chance = 1.0
    for earlier, later in pairwise(arrivals):
        planned = _planned_gap(times, earlier)
        if planned and abs(later - earlier - planned) <= _tolerance(planned):
            chance *= 2 * _tolerance(planned) / planned
        else:
            chance = 1.0
        if chance <= _CHANCE_MAX:
            return True
    return False


def has_paused(times: Times, earlier: datetime, later: datetime) -> bool:
    """Return whether a beat would have sent another message well before the `later` of these arrivals."""
    if isinstance(times, Every):
        return later > earlier + times.period + _PAUSE
    due = next(times.after(earlier + _NEAR_PLANNED_TIME), later)
    return later > due + _PAUSE


def _planned_gap(times: Times, arrival: datetime) -> timedelta | None:
    """Return the time from a beat's message to its next one; None if no beat sends at this `arrival`."""
    # Celery counts an interval from the last run, so any time is possible.
    if isinstance(times, Every):
        return times.period
    match upcoming(times, arrival - _NEAR_PLANNED_TIME, 2):
        case [due, following] if due <= arrival + _NEAR_PLANNED_TIME:
            return following - due
    return None


def _tolerance(gap: timedelta) -> timedelta:
    return min(gap * _TOLERANCE, _TOLERANCE_MAX)
