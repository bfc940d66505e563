"""Translate between Celery's schedules and jobguard's planned times, each with its time zone."""

import re
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache, partial
from itertools import chain
from typing import Any
from zoneinfo import available_timezones

from celery import schedules as celery_schedules
from celery.utils.time import LocalTimezone

from jobguard.celery import compat
from jobguard.celery.at import at
from jobguard.celery.beat.schedule.schedule_thread import thread_of
from jobguard.celery.cron import cron
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import Policy
from jobguard.jobs.polled import PollAnswer, Polled
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard.jobs.times import DAY, At, Cron, Every, Times, a_date_exists
from jobguard.system.clock import host_zone, local_zone

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
_PLANNABLE = "use a crontab, an interval or a subclass of celery.schedules.BaseSchedule"
_NOTHING = timedelta()
_MINUTE = timedelta(minutes=1)
_HOUR = timedelta(hours=1)
# A schedule that does not say when to ask again is polled after this time.
_POLL_S = 60.0
_SAMPLES = [datetime(2026, 1, 1, tzinfo=UTC) + hours * timedelta(hours=6) for hours in range(2 * 365 * 4)]
"""Every six hours of two years. Zones whose clocks agree at all of these have the same rules."""
_TOLERATED = timedelta(minutes=1)


def times_said(name: str, schedule: Any, policy: Policy) -> Times:
    """Return the times of one of Celery's schedules. Raises ConfigurationError if it cannot be planned."""
    times = _own_times(name, schedule, policy)
    if policy.business_days is None:
        return times
    try:
        if not isinstance(times, Cron):
            raise ValueError("they need a plain crontab or jobguard.cron as the schedule")
        return times.on_business_days(policy.business_days)
    except ValueError as error:
        raise ConfigurationError(f"beat entry {name!r} cannot have business_days: {error}") from None


def _own_times(name: str, schedule: Any, policy: Policy) -> Times:
    kind = type(schedule)
    if isinstance(schedule, celery_schedules.crontab) and _computes_as(kind, celery_schedules.crontab):
        return _cron(name, schedule, policy)
    if isinstance(schedule, celery_schedules.schedule) and _computes_as(kind, celery_schedules.schedule):
        return _interval(name, schedule, policy)
    if isinstance(schedule, at):
        return At(schedule.moment)
    if isinstance(schedule, cron):
        return replace(schedule.times, zone=policy.zone or named_zone(schedule.tz), dst=policy.dst)
    if isinstance(schedule, celery_schedules.BaseSchedule):
        return _polled(schedule)
    raise ConfigurationError(
        f"beat entry {name!r} has a schedule of type {kind.__qualname__}, which is not a Celery schedule: "
        f"{_PLANNABLE}"
    )


def ignored_policies(schedule: Any, times: Times, policy: Policy, own: Container[str]) -> tuple[str, ...]:
    """Return the policies that cannot apply to a schedule with these `times`.

    `own` has those that are set for this very job. One under "*" is not meant for an interval, for example,
    so it counts only for a crontab whose class computes its times itself.
    """
    if isinstance(times, Cron):
        return ()
    is_crontab = isinstance(schedule, celery_schedules.crontab)
    is_changed = {
        "zone": policy.zone is not None and not (is_crontab and _has_zone(schedule, policy.zone)),
        "dst": policy.dst != "once",
        "spread": isinstance(times, Polled) and policy.spread > 0,
    }
    return tuple(name for name in is_changed if is_changed[name] and (is_crontab or name in own))


def _has_zone(schedule: Any, zone: tzinfo) -> bool:
    return zone_name(named_zone(schedule.tz)) == zone_name(zone)


def _computes_as(kind: type, stock: type) -> bool:
    """Return whether `kind` computes its times with the methods of Celery's own class `stock`."""
    methods = ("is_due", "remaining_estimate", "remaining_delta")
    return all(getattr(kind, name, None) is getattr(stock, name, None) for name in methods)


def former_fingerprint(schedule: Any, times: Times) -> str:
    """Return the fingerprint under which versions without named zones stored these times, if it differs."""
    if not isinstance(times, Cron) or schedule.nowfun or zone_name(schedule.tz) == zone_name(times.zone):
        return ""
    return replace(times, zone=schedule.tz).fingerprint


def _polled(schedule: Any, text: str = "") -> Polled:
    """Return times that only the schedule's own `is_due` can compute, as for a solar schedule."""
    kind = type(schedule)
    text = text or _ADDRESS.sub("", repr(schedule))
    shown = clock_of(schedule)

    # `is_due` says only whether the job is due now. So `ask` lets the schedule's clock show another moment.
    def ask(last: datetime, moment: datetime) -> PollAnswer:
        looked = False

        def clock() -> datetime:
            nonlocal looked
            looked = True
            return shown(moment)

        before = schedule.nowfun
        schedule.nowfun = clock
        try:
            due, seconds = schedule.is_due(shown(last))
        finally:
            schedule.nowfun = before
        wait = float(seconds) if isinstance(seconds, int | float) else _POLL_S
        return PollAnswer(bool(due), wait, timeless=not looked)

    identity = f"{kind.__module__}.{kind.__qualname__} {text}"
    # Python's default `repr` only repeats the name of the class.
    is_default = text == f"<{kind.__module__}.{kind.__qualname__} object>"
    described = f"as {kind.__qualname__} says" + ("" if is_default else f": {text}")
    polled = Polled(described=described, identity=identity, ask=ask)
    # Celery's own classes only compute, so they cannot hang and need no thread.
    if kind.__module__ == celery_schedules.__name__:
        return polled

    thread = thread_of(f"{kind.__module__}.{kind.__qualname__}")

    def ask_in_app(last: datetime, moment: datetime) -> PollAnswer:
        schedule.app.set_current()
        return ask(last, moment)

    return replace(polled, ask=lambda *moments: thread.call(partial(ask_in_app, *moments)))


def _interval(name: str, schedule: Any, policy: Policy) -> Times:
    """Return an interval's times, counted from 1970 on in UTC, unless Celery's option `relative` is set."""
    times = _every(name, schedule)
    if not schedule.relative:
        return times
    # With `relative`, Celery rounds the times to full days, hours or minutes in the schedule's time zone. A
    # daily job is then due at midnight there.
    if times.period == DAY:
        return _cron(name, celery_schedules.crontab(0, 0, app=schedule.app), policy)
    unit = next((length for length in (DAY, _HOUR, _MINUTE) if times.period >= length), None)
    if unit is None or (times.period % unit == _NOTHING and aligns_with_utc(unit, named_zone(schedule.tz))):
        return times
    # The rounding changes the times, so Celery's own `is_due` decides.
    return _polled(schedule, f"{times.text}, by the clock in {zone_name(named_zone(schedule.tz))}")


def _every(name: str, schedule: Any) -> Every:
    period = schedule.run_every
    try:
        return Every(period if isinstance(period, timedelta) else timedelta(seconds=period))
    except (ValueError, TypeError, OverflowError) as error:
        raise ConfigurationError(f"beat entry {name!r} cannot be planned: {error}; {_PLANNABLE}") from None


def _cron(name: str, schedule: Any, policy: Policy) -> Times:
    spelled = compat.crontab_as_written(schedule)
    minute = str(spelled[0])
    hour = str(spelled[1])
    day = spelled[2]
    month = spelled[3]
    every_minute = len(schedule.minute) == 60
    every_hour = len(schedule.hour) == 24
    if not a_date_exists(schedule.day_of_month, schedule.month_of_year):
        raise ConfigurationError(
            f"beat entry {name!r} would never be due: no month_of_year={month!r} has a day_of_month={day!r}"
        )
    zone = policy.zone or zone_of(schedule)
    if zone is None:
        return _polled(schedule)
    # A crontab may be written with lists, such as a list of minutes, which are no cron fields.
    are_fields = all(isinstance(field, str | int) for field in spelled)
    return Cron(
        minutes=frozenset(schedule.minute),
        hours=frozenset(schedule.hour),
        days=frozenset(schedule.day_of_month),
        months=frozenset(schedule.month_of_year),
        weekdays=frozenset(schedule.day_of_week),
        zone=zone,
        dst=policy.dst,
        wildcard=minute.startswith("*") or hour.startswith("*") or every_minute or every_hour,
        spelled=" ".join(str(field).replace(" ", "") for field in spelled) if are_fields else "",
    )


def celery_schedule(times: Times) -> Any:
    """Return these times as one of Celery's schedules. Hooks such as Sentry's read it from the beat entry."""
    match times:
        case Cron(has_days_by_position=True):
            return cron(" ".join(times.fields))
        case Cron():
            minute, hour, day, month, weekday = times.fields
            return celery_schedules.crontab(minute, hour, weekday, day, month)
        case Every():
            return celery_schedules.schedule(times.period)
        case At():
            return at(times.moment)
    raise ValueError(f"its times are known to the code alone: {times.text}")


# --- time zones, under names that every host can look up ---
#
# Celery up to 5.6 uses the zone of a crontab's `nowfun`, and 5.7 uses the app's. This code does not look at
# the version. It lets the crontab compute a time, and takes the zone of that.


def zone_of(crontab: Any) -> tzinfo | None:
    """Return the time zone in which Celery counts a crontab's hours; None if no zone gives the same times.

    There may be none if the crontab's `nowfun` returns local times without a zone.
    """
    if crontab.nowfun is None:
        return named_zone(crontab.tz)
    shown = crontab.nowfun()
    if shown.tzinfo is not None:
        return _zone_shown(crontab.remaining_delta(shown)[0])
    # Celery takes every time without a zone for UTC.
    if _is_utc(shown):
        return named_zone(crontab.tz)
    return process_zone() if named_zone(crontab.tz) is UTC else None


def clock_of(schedule: Any) -> Callable[[datetime], datetime]:
    """Return a function that returns what the schedule's `now()` would return at a given moment."""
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
        named = zone_called(zone_name(zone))
        # A fixed offset may have any name, such as EST in Sydney.
        if not isinstance(zone, timezone) or named == zone or _agree(named, zone):
            return named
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
            if _agree(named := zone_called(name), zone):
                return named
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
