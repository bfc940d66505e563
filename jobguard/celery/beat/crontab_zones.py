"""Find the time zone in which Celery counts a crontab's hours, under a name that every host can look up.

Celery up to 5.6 uses the zone of the crontab's `nowfun`, and 5.7 uses the app's. This module does not look
at the version. It lets the crontab compute a time, and takes the zone of that.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache
from itertools import chain
from typing import Any
from zoneinfo import available_timezones

from celery.utils.time import LocalTimezone

from jobguard.errors import ConfigurationError
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard.system.local_zone import host_zone, local_zone

_SAMPLES = [datetime(2026, 1, 1, tzinfo=UTC) + hours * timedelta(hours=6) for hours in range(2 * 365 * 4)]
"""Every six hours of two years. Zones whose clocks agree at all of these have the same rules."""

_TOLERATED = timedelta(minutes=1)


def zone_of(crontab: Any) -> tzinfo | None:
    """Return the time zone in which Celery counts a crontab's hours; None if no zone gives the same times.

    There may be none if the crontab's `nowfun` returns local times without a zone.
    """
    if crontab.nowfun is None:
        return named_zone(crontab.tz)
    shown = crontab.nowfun()
    if shown.tzinfo is not None:
        return _zone_shown(crontab.remaining_delta(shown)[0])
    if _is_utc(shown):  # Celery takes every time without a zone for UTC
        return named_zone(crontab.tz)
    return process_zone() if named_zone(crontab.tz) is UTC else None


def clock_of(schedule: Any) -> Callable[[datetime], datetime]:
    """Return a function that returns what `schedule.now()` would return at a given moment."""
    shown = schedule.now()
    if shown.tzinfo is None:
        naive = UTC if _is_utc(shown) else process_zone()
        return lambda moment: moment.astimezone(naive).replace(tzinfo=None)
    zone = named_zone(schedule.tz) if schedule.nowfun is None else _zone_shown(shown)
    return lambda moment: moment.astimezone(zone)


def _is_utc(shown: datetime) -> bool:
    return abs(shown - datetime.now(UTC).replace(tzinfo=None)) < _TOLERATED


def _zone_shown(shown: datetime) -> tzinfo:
    # After `astimezone()`, a datetime has only this host's present offset from UTC, and not the zone's rules.
    here = datetime.now(UTC).astimezone()
    is_local = shown.tzinfo == here.tzinfo and shown.tzname() == here.tzname()
    return process_zone() if is_local else named_zone(shown.tzinfo or UTC)


def named_zone(zone: tzinfo) -> tzinfo:
    """Return the same time zone under a name that the store can keep. `zone` may come from any library."""
    if isinstance(zone, LocalTimezone):
        return process_zone()
    with suppress(ValueError):
        found = zone_called(zone_name(zone))
        # A fixed offset may have any name, such as EST in Sydney.
        if not isinstance(zone, timezone) or _agree(found, zone):
            return found
    return _equal_zone(zone)


def aligns_with_utc(unit: timedelta, zone: tzinfo) -> bool:
    """Return whether each full `unit`, such as an hour or a day, begins in `zone` when one begins in UTC."""
    return all(not (moment.astimezone(zone).utcoffset() or timedelta()) % unit for moment in _SAMPLES)


@cache
def process_zone() -> tzinfo:
    """Return a named zone with the rules of this process's local time, even if that has no name."""
    return _equal_zone(None)


def _equal_zone(zone: tzinfo | None) -> tzinfo:
    """Return a named zone whose clocks always agree with those of `zone`, or of this host if it is None."""
    offsets = {moment.astimezone(zone).utcoffset() for moment in _SAMPLES}
    fixed = timezone(offsets.pop() or timedelta()) if len(offsets) == 1 else None
    if fixed == UTC:
        return UTC
    for name in chain(_likely_names(zone), () if fixed else sorted(available_timezones())):
        with suppress(ValueError):
            if _agree(found := zone_called(name), zone):
                return found
    # No named zone agrees.
    return fixed or zone or UTC


def _likely_names(zone: tzinfo | None) -> Iterator[str]:
    yield str(zone).rpartition("/zoneinfo/")[2].rstrip("')")
    with suppress(ConfigurationError, OSError):
        yield local_zone()
        yield host_zone()


def _agree(one: tzinfo, other: tzinfo | None) -> bool:
    return all(
        moment.astimezone(one).utcoffset() == moment.astimezone(other).utcoffset() for moment in _SAMPLES
    )
