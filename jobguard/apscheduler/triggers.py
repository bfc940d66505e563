"""Read APScheduler's triggers in a way on which all processes agree.

Two things differ from process to process. An interval counts from the moment at which it was added, and
jitter is drawn again. So an interval gets a common anchor, and a run is known by its time without jitter.
"""

import re
from collections.abc import Iterator
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from random import random
from typing import Any

from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.errors import ConfigurationError
from jobguard.jobs.times import Every
from jobguard.jobs.window import utc_text

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_INSTANT = timedelta(microseconds=1)
_QUARTER = timedelta(minutes=15)
_JUST_NOW = timedelta(minutes=1)  # from making a trigger until its scheduler has started
_ADDRESS = re.compile(r" at 0x\w+")
_START_DATE = re.compile(r", start_date='[^']*'")  # of a calendar interval; by default the day it was added


def anchored(trigger: Any, now: datetime, first: datetime | None = None) -> Any:
    """Return a trigger that fires at the same times in all processes. It may be the given one.

    A `start_date` with a fraction of a second comes from the clock, so such an interval counts from 1970, as
    jobguard's own do. But a time such as 09:00:00.3 was chosen, unless the clock has just shown it. The job's
    `first` run can take the place of the default start. A wrong guess adds no run: see `without_start`.
    """
    if not isinstance(trigger, IntervalTrigger) or not trigger.start_date.microsecond:
        return trigger
    if not (trigger.start_date - _EPOCH) % trigger.interval:
        return trigger
    period, is_default = trigger.interval, has_default_start(trigger, now)
    start = (first if is_default and first else trigger.start_date).astimezone(UTC)
    is_from_clock = min(abs(start - now), abs(start - period - now)) < _JUST_NOW
    if (start - _EPOCH) % _QUARTER < timedelta(seconds=1) and not is_from_clock:
        start = start.replace(microsecond=0)
    else:
        # The default start is one period away. To wait for that could leave out a run after each restart.
        earliest = now if is_default else start
        start = earliest + (_EPOCH - earliest) % period
    moved = deepcopy(trigger)
    moved.start_date = start.astimezone(trigger.timezone)
    return moved


def has_default_start(trigger: Any, now: datetime) -> bool:
    return bool(timedelta() <= now + trigger.interval - trigger.start_date < _JUST_NOW)


def is_one_off(trigger: Any) -> bool:
    return isinstance(trigger, DateTrigger)


def without_anchor(trigger: Any) -> str:
    """Describe a trigger without what may differ between processes by mistake."""
    return _text(trigger) if is_one_off(trigger) else _START_DATE.sub("", _ADDRESS.sub("", str(trigger)))


class Timetable:
    """The planned times of a trigger, in UTC and without jitter."""

    def __init__(self, trigger: Any, now: datetime) -> None:
        self._trigger = deepcopy(anchored(trigger, now))
        self.is_one_off = is_one_off(trigger)
        self.jitter = timedelta()
        for part in _parts(self._trigger):
            if part is not self._trigger and isinstance(part, IntervalTrigger):
                raise ConfigurationError(
                    f"in {trigger}, each process starts the interval at a different time: give the interval "
                    "a job of its own, or use a cron trigger"
                )
            if getattr(part, "jitter", None):
                self.jitter += timedelta(seconds=part.jitter)
                part.jitter = None

    @property
    def text(self) -> str:
        """Describe the times. Processes with the same text agree on them."""
        return _text(self._trigger)

    def planned(self, fired: datetime, *, catches_up: bool = False) -> datetime | None:
        """Return the planned time for which the trigger fired. Returns None if the program chose the time.

        When APScheduler `catches_up` on an interval, it adds the jitter of each run to that of the next.
        """
        fired, drifts = fired.astimezone(UTC), catches_up and isinstance(self._trigger, IntervalTrigger)
        earliest = fired - (self._trigger.interval if drifts else self.jitter)
        found, following = None, self.after(earliest - _INSTANT)
        while following and following <= fired:
            found, following = following, self.after(following)
        return found

    def after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`."""
        since = moment.astimezone(UTC) + _INSTANT
        if isinstance(interval := self._trigger, IntervalTrigger):  # without its rounding through floats
            start = interval.start_date.astimezone(UTC)
            exact: datetime = max(start, since + (start - since) % interval.interval)
            return None if interval.end_date and exact > interval.end_date else exact
        found = self._trigger.get_next_fire_time(None, since)
        while found and found.astimezone(UTC) < since:  # some triggers begin at their start, whatever `now`
            found = self._trigger.get_next_fire_time(found, since)
        return found.astimezone(UTC) if found else None

    def without_start(self, planned: datetime) -> datetime:
        """Return the time of a planned run in processes whose interval counts from 1970. It is not later."""
        if isinstance(self._trigger, IntervalTrigger) and self.after(planned - _INSTANT) == planned:
            since_1970: timedelta = (planned - _EPOCH) % self._trigger.interval
            return planned - since_1970
        return planned

    def fires_after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`, plus jitter."""
        following = self.after(moment)
        return following and following + self.jitter * random()


def _parts(trigger: Any) -> Iterator[Any]:
    yield trigger
    for each in getattr(trigger, "triggers", ()):
        yield from _parts(each)


def _text(trigger: Any) -> str:
    if isinstance(trigger, IntervalTrigger):
        return Every(trigger.interval, (trigger.start_date - _EPOCH) % trigger.interval).text
    if is_one_off(trigger):
        return f"once, {utc_text(trigger.run_date)}"
    text = _ADDRESS.sub("", str(trigger))
    if text.startswith("CalendarIntervalTrigger(days=1,"):  # then its first day makes no difference
        text = _START_DATE.sub("", text)
    zones = {str(part.timezone) for part in _parts(trigger) if hasattr(part, "timezone")}
    return " ".join([text, *sorted(zone for zone in zones if zone not in text)])
