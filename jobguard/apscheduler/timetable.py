"""Turn a trigger into planned times on which all processes agree.

Two things about a trigger differ from process to process. An interval counts from the moment at which it was
added, and each process draws its own jitter. Say that two processes add `hours=1, jitter=60`, one at 09:12
and one at 09:47. Here both count from 1970, so both are due at 10:00. They fire at 10:00:08 and 10:00:51, and
both know that run by its time without jitter, 10:00.
"""

import re
from collections.abc import Iterator
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from functools import cached_property
from random import random
from typing import Any

from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.errors import ConfigurationError
from jobguard.jobs.times import Every
from jobguard.jobs.window import utc_text

UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_INSTANT = timedelta(microseconds=1)
_QUARTER = timedelta(minutes=15)
# So much time may pass between making a trigger and the start of its scheduler.
_JUST_NOW = timedelta(minutes=1)
_ADDRESS = re.compile(r" at 0x\w+")
# The text of a calendar interval has a start date, which by default is the day on which it was added.
_START_DATE = re.compile(r", start_date='[^']*'")
# APScheduler adds intervals as floats, so its times may be off by this much.
_ROUNDING = timedelta(milliseconds=1)


def anchored(trigger: Any, now: datetime, first: datetime | None = None) -> Any:
    """Return a trigger that fires at the same times in all processes. It may be the given one.

    Only an interval whose `start_date` has a fraction of a second is changed. Such a start usually comes from
    the clock, and so differs between processes. The interval then counts from 1970, as jobguard's own do.

    There is one exception. A start on a quarter of an hour, such as 09:00:00.3, was probably chosen, unless
    the clock has just shown that time. It only loses its fraction. If the trigger has its default start, the
    job's `first` run is judged in its place. A wrong guess adds no run: see `Timetable.without_start`.
    """
    if not isinstance(trigger, IntervalTrigger) or not trigger.start_date.microsecond:
        return trigger
    if not (trigger.start_date - UNIX_EPOCH) % trigger.interval:
        return trigger
    period = trigger.interval
    is_default = has_default_start(trigger, now)
    start = (first if is_default and first else trigger.start_date).astimezone(UTC)
    is_from_clock = min(abs(start - now), abs(start - period - now)) < _JUST_NOW
    if (start - UNIX_EPOCH) % _QUARTER < timedelta(seconds=1) and not is_from_clock:
        start = start.replace(microsecond=0)
    else:
        # The default start is one period away. To wait for that could leave out a run after each restart.
        earliest = now if is_default else start
        start = earliest + (UNIX_EPOCH - earliest) % period
    moved = deepcopy(trigger)
    moved.start_date = start.astimezone(trigger.timezone)
    return moved


def has_default_start(trigger: Any, now: datetime) -> bool:
    """Whether an interval starts one period after it was made, as it does without a `start_date`."""
    return bool(timedelta() <= now + trigger.interval - trigger.start_date < _JUST_NOW)


def is_date_trigger(trigger: Any) -> bool:
    return isinstance(trigger, DateTrigger)


def text_without_anchor(trigger: Any) -> str:
    """Describe a trigger without what may differ between processes by mistake."""
    return _text(trigger) if is_date_trigger(trigger) else _START_DATE.sub("", _ADDRESS.sub("", str(trigger)))


class Timetable:
    """The planned times of a trigger, in UTC and without jitter."""

    def __init__(self, trigger: Any, now: datetime) -> None:
        self._trigger = deepcopy(anchored(trigger, now))
        self._starts_seen_at = now
        self.is_one_off = is_date_trigger(trigger)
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
        fired = fired.astimezone(UTC)
        drifts = catches_up and isinstance(self._trigger, IntervalTrigger)
        earliest = fired - (self._trigger.interval if drifts else self.jitter)
        latest = None
        following = self.after(earliest - _INSTANT)
        while following and following <= fired:
            latest = following
            following = self.after(following)
        return latest

    def after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`."""
        since = moment.astimezone(UTC) + _INSTANT
        # Compute an interval's times here, because APScheduler would round them through floats.
        if isinstance(interval := self._trigger, IntervalTrigger):
            start = interval.start_date.astimezone(UTC)
            exact: datetime = max(start, since + (start - since) % interval.interval)
            return None if interval.end_date and exact > interval.end_date else exact
        fires = self._trigger.get_next_fire_time(None, since)
        # Some triggers begin at their own start, whatever time they are asked about.
        while fires and fires.astimezone(UTC) < since:
            fires = self._trigger.get_next_fire_time(fires, since)
        return fires.astimezone(UTC) if fires else None

    def owed_after(self, moment: datetime) -> datetime | None:
        """Return the first time after `moment` at which a job that has run before owes a run.

        A start holds only for times that were still ahead when this process saw it. By default, an interval
        starts again in each process, which would hide the runs that were due during a restart.
        """
        if moment < self._starts_seen_at:
            earlier = self._since_1970.after(moment)
            if earlier and earlier < self._starts_seen_at:
                return earlier
        return self.after(moment)

    def take_over_from(self, former: Timetable) -> None:
        """Keep the time at which this process first saw the job's starts, unless they have changed."""
        if _starts(self._trigger) == _starts(former._trigger):
            self._starts_seen_at = former._starts_seen_at

    @cached_property
    def _since_1970(self) -> Timetable:
        extended = deepcopy(self)
        for part in _parts(extended._trigger):
            if isinstance(part, IntervalTrigger):
                part.start_date = UNIX_EPOCH + (part.start_date - UNIX_EPOCH) % part.interval
            elif isinstance(part, CronTrigger):
                part.start_date = None
        return extended

    def without_start(self, planned: datetime) -> datetime:
        """Return the earlier or equal time that this run has in processes whose interval counts from 1970."""
        if isinstance(self._trigger, IntervalTrigger) and self.after(planned - _INSTANT) == planned:
            since_1970: timedelta = (planned - UNIX_EPOCH) % self._trigger.interval
            return planned - since_1970
        return planned

    def fires_after(self, moment: datetime) -> datetime | None:
        """Return the first planned time after `moment`, plus jitter."""
        following = self.after(moment)
        return following and following + self.jitter * random()


def _parts(trigger: Any) -> Iterator[Any]:
    yield trigger
    for part in getattr(trigger, "triggers", ()):
        yield from _parts(part)


def _starts(trigger: Any) -> list[Any]:
    return [getattr(part, "start_date", None) for part in _parts(trigger)]


def _text(trigger: Any) -> str:
    if isinstance(trigger, IntervalTrigger):
        return Every(trigger.interval, (trigger.start_date - UNIX_EPOCH) % trigger.interval).text
    if is_date_trigger(trigger):
        return f"once, {utc_text(trigger.run_date)}"
    text = _ADDRESS.sub("", str(trigger))
    # The first day makes no difference to a daily trigger.
    if text.startswith("CalendarIntervalTrigger(days=1,"):
        text = _START_DATE.sub("", text)
    zones = {str(part.timezone) for part in _parts(trigger) if hasattr(part, "timezone")}
    return " ".join([text, *sorted(zone for zone in zones if zone not in text)])


def changes_to_align(
    job: Any, trigger: Any, timetable: Timetable, fired: datetime | None, now: datetime
) -> dict[str, Any]:
    """Return the changes that put an interval on its common times, but keep a time that the program chose.

    `trigger` is the aligned one. `fired` is when the job last fired here, or None if it has not yet.
    """
    changes = {} if trigger is job.trigger else {"trigger": trigger}
    # A paused job has no next run time.
    if job.next_run_time is None:
        return changes
    next_run = job.next_run_time.astimezone(UTC)
    if fired is None:
        is_in_place = trigger is job.trigger
    else:
        is_in_place = not timetable.jitter and timetable.planned(next_run) is not None
    since_anchor = next_run - (fired or job.trigger.start_date).astimezone(UTC) + _ROUNDING
    is_from_trigger = (
        since_anchor >= timedelta() and since_anchor % trigger.interval <= timetable.jitter + 2 * _ROUNDING
    )
    if is_in_place or not is_from_trigger or (fired is None and next_run <= now):
        return changes
    following = timetable.fires_after(fired or now)
    return changes | {"next_run_time": following and following.astimezone(trigger.timezone)}
