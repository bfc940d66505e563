"""Compute nominal times: when a job is due, in UTC, the same on every host.

When the clocks change, a cron with a fixed minute and hour follows the local time and runs once on that day,
as with Debian's cron. If one of the two is a wildcard, the cron follows elapsed time, so an hourly job runs
every hour of a 25-hour day.
"""

import heapq
import re
from bisect import bisect
from calendar import monthrange
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from hashlib import sha256
from itertools import islice, takewhile

from cronsim import CronSim, CronSimError

from jobguard.jobs.business_days import PREFIX, BusinessDays
from jobguard.jobs.polled import Polled
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard.jobs.window import ALWAYS, TimeBounds, split_window, utc_text

# The anchor is fixed, so that every beat counts the same intervals.
_ANCHOR = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
DEADLINE_MIN = timedelta(minutes=1)
_LEAP_YEAR = 2024
# A search ends after this many years without a match, as cronsim's does.
_EMPTY_YEARS = 50
_DST_SHIFT_MAX = timedelta(hours=3)
# The newest _KEEP missed runs get a record each. All earlier ones share one record, which has their number if
# that is at most COUNTED.
_KEEP = 60
COUNTED = 5000
# This many results are cached, because thousands of jobs have the same few schedules.
_SHARED = 2048
# These appear in the last word of a cron's fingerprint.
_EACH = "each-"
_EITHER = "+either-day"
# This matches a day that is named by its position in the month.
_BY_POSITION = re.compile(r"LW?|[0-6](L|#[1-5])")

_WEEKDAYS = ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday")
_MONTHS = (
    *("january", "february", "march", "april", "may", "june", "july", "august", "september", "october"),
    *("november", "december"),
)
_FIELDS = (range(60), ()), (range(24), ()), (range(1, 32), ()), (range(1, 13), _MONTHS), (range(7), _WEEKDAYS)
"""The values of each cron field, and their names."""

_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

CLOCK_LIMIT_S = 10.0
"""How far a beat's clock may be from the store's. Beyond that, the beat must not say what is due."""

DAY = timedelta(days=1)
GRACE = timedelta(minutes=1)
_PERIOD_MAX = timedelta(days=36525)
"""Any date of today plus this is still a date that Python knows."""


@dataclass(frozen=True, slots=True)
class Every:
    """A fixed interval, counted from 1970-01-01T00:00:00Z, or from `offset` after it."""

    period: timedelta
    offset: timedelta = timedelta()
    window: TimeBounds = ALWAYS

    def __post_init__(self) -> None:
        if self.period < timedelta(milliseconds=100):
            raise ValueError(f"an interval of {self.period.total_seconds():g} s is below 0.1 s")
        if self.period > _PERIOD_MAX:
            raise ValueError(f"an interval of {self.period.total_seconds():g} s is above 100 years")
        if not timedelta() <= self.offset < self.period:
            raise ValueError("an interval's offset is at least 0, and below the interval itself")

    @property
    def text(self) -> str:
        moved = f", {self.offset.total_seconds():.12g} s later" if self.offset else ""
        return f"every {self.period.total_seconds():.12g} s{moved}{self.window.text}"

    @property
    def fingerprint(self) -> str:
        # Versions that know no offsets cannot read the longer form, and leave such a job to newer ones.
        moved = f" from {self.offset // _MICROSECOND} us" if self.offset else ""
        return f"every {self.period // _MICROSECOND} us{moved}{self.window.fingerprint}"

    def after(self, moment: datetime) -> Iterator[datetime]:
        return self.window.select(self._after, moment)

    def _after(self, moment: datetime) -> Iterator[datetime]:
        anchor = _ANCHOR + self.offset
        count = (moment - anchor) // self.period
        while True:
            count += 1
            yield anchor + count * self.period


@dataclass(frozen=True, slots=True)
class FromMidnight:
    """A period that divides a day, such as 45 minutes: due when the local clock shows a multiple of it."""

    period: timedelta
    zone: tzinfo = UTC
    window: TimeBounds = ALWAYS

    @property
    def text(self) -> str:
        return f"every {self.period.total_seconds():.12g} s from midnight {zone_name(self.zone)}"

    @property
    def fingerprint(self) -> str:
        # Fingerprints are stored and compared, so this form stays: a daily cron at midnight, and the period.
        return f"cron 0 0 * * * {zone_name(self.zone)} {_EACH}{self.period.total_seconds():.0f}"

    def after(self, moment: datetime) -> Iterator[datetime]:
        moment = moment.astimezone(UTC)
        while True:
            end = moment + self.period
            # There are two offsets if the clocks change in between.
            offsets = {self._offset(moment), self._offset(end)}
            candidates = ((end - (end - _ANCHOR + offset) % self.period, offset) for offset in offsets)
            yield from sorted(due for due, offset in candidates if self._offset(due) == offset)
            moment = end

    def _offset(self, moment: datetime) -> timedelta:
        return moment.astimezone(self.zone).utcoffset() or timedelta()


@dataclass(frozen=True, slots=True)
class Cron:
    """The times that cron fields name.

    Day of month and day of week must both match, as in Celery, unless `either_day` is set.

    A day that is named by its position in the month is a text: L or LW among `days`, 2#2 or 5L among
    `weekdays`.

    `days` are those of the month, and weekday 0 is Sunday. `dst` is skip, once or both, for an hour that the
    clocks skip or repeat. `wildcard` says that the minute or the hour began with a star.

    The days that the fields name are its *own days*. With `business_days`, it may run on others.
    """

    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int | str]
    months: frozenset[int]
    weekdays: frozenset[int | str]
    zone: tzinfo = UTC
    dst: str = "once"
    wildcard: bool = False
    spelled: str = field(default="", compare=False)
    window: TimeBounds = ALWAYS
    either_day: bool = False
    business_days: BusinessDays | None = None

    @property
    def text(self) -> str:
        dst = f" dst={self.dst}" if self._by_wall_clock else ""
        days = self.business_days.text if self.business_days else ""
        return f"{self.spelled or self._expression()} {zone_name(self.zone)}{dst}{days}{self.window.text}"

    @property
    def fingerprint(self) -> str:
        dst = self.dst if self._by_wall_clock else "elapsed"
        dst += _EITHER if self.either_day else ""
        # Versions that know no business days cannot read a further word, and leave the job to newer ones.
        days = f" {self.business_days.fingerprint}" if self.business_days else ""
        return f"cron {self._expression()} {zone_name(self.zone)} {dst}{days}{self.window.fingerprint}"

    @property
    def has_days_by_position(self) -> bool:
        """Whether it names a day such as the last of the month, which Celery's `crontab` cannot."""
        return any(isinstance(day, str) for day in self.days | self.weekdays)

    @property
    def is_once_a_day(self) -> bool:
        return len(self.minutes) == len(self.hours) == 1

    @property
    def times_of_day(self) -> tuple[time, ...]:
        return _times_of_day(self.hours, self.minutes)

    def has_own_day(self, day: date) -> bool:
        return next(self._own_days(day), None) == day

    def runs_on(self, own_day: date) -> date | None:
        """Return the day on which the runs of `own_day` take place, or None if they are skipped."""
        return self.business_days.runs_on(own_day) if self.business_days else own_day

    def own_days_on(self, day: date) -> list[date]:
        """Return the own days whose runs take place on `day`, in their order."""
        days = self.business_days.days_moved_to(day) if self.business_days else [day]
        return list(filter(self.has_own_day, days))

    def on_business_days(self, calendar: BusinessDays) -> Cron:
        """Return these times under a calendar. Raises ValueError."""
        if "LW" in self.days:
            raise ValueError('LW knows no holidays; write L, and set "otherwise" to "previous"')
        times = replace(self, business_days=calendar)
        if _first_after(replace(times, window=ALWAYS), _ANCHOR) is None:
            raise ValueError("the job would never be due, because all its days are skipped")
        return times

    @property
    def _by_wall_clock(self) -> bool:
        return not self.wildcard and self.zone is not UTC

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Yield all nominal times later than `moment`. Ends with the window, or after 50 empty years."""
        return self.window.select(self._after, moment)

    def _after(self, moment: datetime) -> Iterator[datetime]:
        last = moment
        for due in self._times(moment):
            # All local times that one change of the clocks skips give the same instant. Yield it only once.
            if due > last:
                yield due
                last = due

    def missing(self, after: datetime, upto: datetime) -> list[datetime]:
        """Return the matching local times that the clocks skipped between `after` and `upto`."""
        if not self._by_wall_clock:
            return []
        skipped = []
        end = self.on_the_wall(upto) + _DST_SHIFT_MAX
        for wall in self._matches(self.on_the_wall(after) - _DST_SHIFT_MAX):
            if wall > end:
                break
            first, second = _readings(wall, self.zone)
            instead = _after_gap(wall, self.zone) if first > second else None
            if instead and after < instead <= upto and instead in self.window:
                skipped.append(wall)
        return skipped

    def _times(self, moment: datetime) -> Iterator[datetime]:
        now, later = (self.on_the_wall(instant) for instant in (moment, moment + _DST_SHIFT_MAX))
        waiting: list[datetime] = []
        # If the clocks are about to go back, they will show again what they have shown before `moment`.
        for wall in self._matches(min(now, later - _DST_SHIFT_MAX)):
            first, second = _readings(wall, self.zone)
            for instant in self._instants(wall, first, second):
                heapq.heappush(waiting, instant)
            # When the clocks go back, 02:10 comes for the second time after 02:20 came for the first time. So
            # an instant waits until no later local time can give an earlier one.
            while waiting and waiting[0] <= min(first, second):
                yield heapq.heappop(waiting)
        yield from sorted(waiting)

    def on_the_wall(self, moment: datetime) -> datetime:
        return moment.astimezone(self.zone).replace(tzinfo=None)

    def _instants(self, wall: datetime, first: datetime, second: datetime) -> Sequence[datetime]:
        """Return the instants, in UTC, at which a run is due for the matching local time `wall`.

        `first` and `second` are `wall` in UTC, by the offset before a change of the clocks and by the one
        after it.
        """
        # The clocks skip this local time.
        if first > second:
            return () if self.dst == "skip" or not self._by_wall_clock else (_after_gap(wall, self.zone),)
        runs_twice = first < second and (self.dst == "both" or not self._by_wall_clock)
        return (first, second) if runs_twice else (first,)

    def _matches(self, start: datetime) -> Iterator[datetime]:
        """Yield the local times after `start` at which a run is due."""
        if self.business_days is None:
            return self._search(self._expression(), start)
        return self._moved_matches(self.business_days, start)

    def _moved_matches(self, calendar: BusinessDays, start: datetime) -> Iterator[datetime]:
        times = self.times_of_day
        last = start.date() - DAY
        for own_day in self._own_days(calendar.first_moved_to(start.date())):
            day = calendar.runs_on(own_day)
            # Days that move onto one day share its runs.
            if day and day > last:
                last = day
                passed = bisect(times, start.time()) if day == start.date() else 0
                yield from (datetime.combine(day, time_of_day) for time_of_day in times[passed:])
            elif own_day.year > last.year + _EMPTY_YEARS:
                return

    def _own_days(self, first: date) -> Iterator[date]:
        before = datetime.combine(first - DAY, time())
        return (midnight.date() for midnight in self._search(" ".join(("0 0", *self.fields[2:])), before))

    def _search(self, expression: str, start: datetime) -> CronSim:
        matches = CronSim(expression, start)
        matches.day_and = not self.either_day
        return matches

    @property
    def fields(self) -> tuple[str, str, str, str, str]:
        return (
            _field(self.minutes, range(60)),
            _field(self.hours, range(24)),
            _field(self.days, range(1, 32)),
            _field(self.months, range(1, 13)),
            _field(self.weekdays, range(7)),
        )

    def _expression(self) -> str:
        return " ".join(self.fields)


@dataclass(frozen=True, slots=True)
class At:
    moment: datetime
    window: TimeBounds = ALWAYS

    @property
    def text(self) -> str:
        return f"once, {utc_text(self.moment)}{self.window.text}"

    @property
    def fingerprint(self) -> str:
        return f"at {(self.moment - _ANCHOR) // _MICROSECOND} us{self.window.fingerprint}"

    def after(self, moment: datetime) -> Iterator[datetime]:
        if self.moment > moment and self.moment in self.window:
            yield self.moment.astimezone(UTC)


Times = Every | FromMidnight | Cron | At | Polled


def within[T: Times](times: T, start: datetime | None, until: datetime | None) -> T:
    """Return the same times, but only those from `start` on, and before `until`. Raises ValueError."""
    return replace(times, window=times.window.narrowed(start, until))


def next_look(times: Times, cursor: datetime) -> datetime | None:
    """Return when the next run after `cursor` is due, or None if no run will come.

    For a schedule that can only be asked whether it is due, the result may be the time to ask again.
    """
    return times.look(cursor) if isinstance(times, Polled) else _first_after(times, cursor)


@lru_cache(maxsize=_SHARED)
def _first_after(times: Every | FromMidnight | Cron | At, moment: datetime) -> datetime | None:
    return next(times.after(moment), None)


@lru_cache(maxsize=_SHARED)
def _between(times: Every | FromMidnight | Cron | At, start: datetime, end: datetime) -> tuple[datetime, ...]:
    return tuple(takewhile(lambda due: due <= end, times.after(start)))


# --- reading cron fields and fingerprints ---


def cron(fields: str, zone: str = "UTC", dst: str = "once", *, either_day: bool = False) -> Cron:
    """Read five cron fields or a nickname such as @daily. Raises ValueError.

    As in Celery's crontab, and unlike most crons, day of month and day of week must both match, unless
    `either_day` is set.
    """
    spelled = _NICKNAMES.get(fields.strip().lower(), fields).split()
    if fields.strip().lower() == "@reboot":
        raise ValueError("@reboot names no time: start it from a service that starts with the host")
    if spelled[:1] and spelled[0].startswith("@"):
        raise ValueError(f"{fields!r} is not supported; use {', '.join(_NICKNAMES)}, and five fields")
    if len(spelled) != 5:
        raise ValueError(f"five fields are needed, as in 30 2 * * *, and {fields!r} has {len(spelled)}")
    spelled = [
        ",".join(_unwrapped(term, whole, names) for term in _shortened(field, names).split(","))
        for field, (whole, names) in zip(spelled, _FIELDS, strict=True)
    ]
    try:
        read = CronSim(" ".join(spelled), _ANCHOR)
    except CronSimError as error:
        raise ValueError(f"{fields!r} names no times: {error}") from None
    minutes = read.minutes
    hours = read.hours
    # L and LW pass this test, because cronsim's numbers for them are below any day.
    if not a_date_exists(read.days, read.months):
        raise ValueError(f"{fields!r} names no times: none of these months has such a day")
    times = Cron(
        minutes=frozenset(minutes),
        hours=frozenset(hours),
        days=frozenset({CronSim.LAST: "L", CronSim.LAST_WEEKDAY: "LW"}.get(day, day) for day in read.days),
        months=frozenset(read.months),
        weekdays=frozenset(map(_weekday, read.weekdays)),
        zone=zone_called(zone),
        dst=dst,
        wildcard=spelled[0][0] == "*" or spelled[1][0] == "*" or len(minutes) == 60 or len(hours) == 24,
        spelled=" ".join(spelled),
        either_day=either_day,
    )
    if times.has_days_by_position and not upcoming(times, _ANCHOR, 1):
        raise ValueError(f"{fields!r} names no times: no date matches both days; write * for one of them")
    return times


def _shortened(field: str, names: Sequence[str]) -> str:
    """Shorten Monday and Tues to the three letters that cronsim reads."""

    def short(word: re.Match[str]) -> str:
        return word[0][:3] if any(name.startswith(word[0].lower()) for name in names) else word[0]

    return re.sub("[A-Za-z]+", short, field)


def _unwrapped(term: str, whole: range, names: Sequence[str]) -> str:
    """Rewrite a range that wraps around, such as 22-2 or SAT-SUN. Celery reads it, but cronsim cannot."""
    if not (match := re.fullmatch(r"(\w+)-(\w+)(/[1-9][0-9]?)?", term)):
        return term
    numbers = {spelling: number for number in whole for spelling in (str(number), f"{number:02}")}
    numbers |= {name[:3]: number for name, number in zip(names, whole, strict=False)}
    start = numbers.get(match[1].lower())
    end = numbers.get(match[2].lower())
    step = match[3] or ""
    if start is None or end is None or start <= end:
        return term
    if names is _WEEKDAYS and end == 0:
        return f"{match[1]}-7{step}"
    parts = range(start, whole.stop), range(whole.start, end + 1)
    if step:
        return ",".join(map(str, [*parts[0], *parts[1]][:: int(step[1:])]))
    return ",".join(f"{part[0]}-{part[-1]}" if part[1:] else str(part[0]) for part in parts)


def _weekday(read: int | tuple[int, int]) -> int | str:
    if isinstance(read, int):
        return read % 7
    day, position = read
    return f"{day % 7}L" if position == CronSim.LAST else f"{day % 7}#{position}"


def a_date_exists(days: Collection[int], months: Collection[int]) -> bool:
    return any(day <= monthrange(_LEAP_YEAR, month)[1] for month in months for day in days)


@lru_cache(maxsize=_SHARED)
def times_of(fingerprint: str) -> Times:
    """Return the times at which a job is due, from the `fingerprint` that the store keeps of its schedule.

    Raises ValueError if the times cannot be computed from the fingerprint.
    """
    words, window = split_window(fingerprint)
    calendar = BusinessDays.of_fingerprint(words.pop()) if has_business_days(fingerprint) else None
    match words:
        case ["every", count, "us"]:
            return Every(int(count) * _MICROSECOND, window=window)
        case ["every", count, "us", "from", offset, "us"]:
            return Every(int(count) * _MICROSECOND, int(offset) * _MICROSECOND, window)
        case ["at", count, "us"]:
            return At(_ANCHOR + int(count) * _MICROSECOND, window)
        case ["cron", *_, zone, period] if period.startswith(_EACH):
            return FromMidnight(timedelta(seconds=int(period.removeprefix(_EACH))), zone_called(zone))
        case ["cron", minutes, hours, days, months, weekdays, zone, rules]:
            dst = rules.removesuffix(_EITHER)
            return Cron(
                minutes=_values(minutes, range(60)),
                hours=_values(hours, range(24)),
                days=_days(days, range(1, 32)),
                months=_values(months, range(1, 13)),
                weekdays=_days(weekdays, range(7)),
                zone=zone_called(zone),
                dst="once" if dst == "elapsed" else dst,
                wildcard=dst == "elapsed",
                either_day=dst != rules,
                window=window,
                business_days=calendar,
            )
        case ["asked", *_]:
            raise ValueError(
                "its times are not known in advance, because only its schedule class computes them"
            )
    raise ValueError(f"its times are not known in advance: {fingerprint}")


def has_business_days(fingerprint: str) -> bool:
    return fingerprint.startswith("cron ") and f" {PREFIX}" in fingerprint


def _values(field: str, whole: range) -> frozenset[int]:
    return frozenset(whole if field == "*" else (int(number) for number in field.split(",")))


def _days(field: str, whole: range) -> frozenset[int | str]:
    days = whole if field == "*" else field.split(",")
    return frozenset(day if _BY_POSITION.fullmatch(str(day)) else int(day) for day in days)


@lru_cache(maxsize=_SHARED)
def _field(values: frozenset[int | str], whole: range) -> str:
    in_order = sorted(values, key=lambda value: (isinstance(value, str), value))
    return "*" if values >= frozenset(whole) else ",".join(map(str, in_order))


@lru_cache(maxsize=_SHARED)
def _times_of_day(hours: frozenset[int], minutes: frozenset[int]) -> tuple[time, ...]:
    return tuple(time(hour, minute) for hour in sorted(hours) for minute in sorted(minutes))


def _readings(wall: datetime, zone: tzinfo) -> tuple[datetime, datetime]:
    """Convert a local time to UTC by the offset before a change of the clocks, and by the one after it.

    Usually the two results are equal. If the local time comes twice, the first is earlier. If the clocks skip
    it, the first is later.
    """
    first, second = (wall.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1))
    return first, second


def _after_gap(wall: datetime, zone: tzinfo) -> datetime:
    """Return the first instant after the hour that the clocks skipped, in which `wall` lies."""
    while True:
        first, second = _readings(wall, zone)
        if first <= second:
            return first
        wall += timedelta(minutes=1)


# --- what is due ---


@dataclass(frozen=True, slots=True)
class Missed:
    """Runs that will not start, from the one due at `nominal` to the one due at `until`.

    `count` is 0 if there are too many to count, and `detail` is as in `Done`. They are ruled out if
    `Due.not_started` says so. Otherwise they were missed because no beat led in time.
    """

    nominal: datetime
    until: datetime
    count: int
    reason: str
    detail: str | None = None
    is_ruled_out: bool = False


@dataclass(frozen=True, slots=True)
class Due:
    """The times at which a job was due since its runs were last planned. Each one starts or is missed."""

    starts: tuple[datetime, ...] = ()
    missed: tuple[Missed, ...] = ()

    @property
    def upto(self) -> datetime | None:
        ends = [*self.starts[-1:], *(missed.until for missed in self.missed[-1:])]
        return max(ends, default=None)

    def not_started(self, reason: str, until: datetime) -> Due:
        """Return a copy in which all times up to `until` are `missed`, for this `reason`."""
        late = (Missed(start, start, 1, reason, is_ruled_out=True) for start in self.starts if start <= until)
        before = (
            replace(missed, reason=reason, detail=None, is_ruled_out=True)
            if missed.until <= until
            else missed
            for missed in self.missed
        )
        return Due(tuple(start for start in self.starts if start > until), (*before, *late))


def due(times: Times, cursor: datetime, now: datetime, *, catch_up: int = 1, within: timedelta = DAY) -> Due:
    """Divide the nominal times after `cursor`, up to `now`, into those that start and those that are missed.

    The newest `catch_up` times start. If `catch_up` is 1, this time must be less than `within` ago.

    The newest also starts if it was due at most `GRACE` ago, even with `catch_up` 0. A new leader needs a
    moment to take over, and that must not cost a run.
    """
    passed, complete = _newest(times, cursor, now, max(catch_up, 1) + _KEEP)
    owed = len(passed) - catch_up
    starts = tuple(
        start
        for position, start in enumerate(passed)
        if (position >= owed and (catch_up > 1 or now - start < within))
        or (position == len(passed) - 1 and now - start <= GRACE)
    )
    rest = passed[: len(passed) - len(starts)]
    longest = "a day" if within == DAY else f"{within.total_seconds():g} s"
    late = "" if starts or catch_up == 0 else f"no beat led for more than {longest} after it was due"
    return Due(starts, tuple(_missed(times, cursor, rest, complete, catch_up, late)))


def _missed(
    times: Times, cursor: datetime, rest: list[datetime], complete: bool, catch_up: int, late: str
) -> Iterator[Missed]:
    policy = {0: "none", 1: "last"}.get(catch_up, f"all, {catch_up}")
    reason = f"no beat led when it was due; catch_up is {policy}"
    # A new leader cannot tell whether the one before it was gone, or was waiting for the broker.
    detail = f"no beat planned it in time, and the job's catch_up policy ({policy}) does not include it"
    single = rest[-_KEEP:]
    merged = rest[:-_KEEP]
    if merged:
        first = merged[0] if complete else next(times.after(cursor))
        yield Missed(
            first, merged[-1], len(merged) if complete else _count(times, cursor, merged[-1]), reason, detail
        )
    for nominal in single:
        yield (
            Missed(nominal, nominal, 1, late)
            if nominal is rest[-1] and late
            else Missed(nominal, nominal, 1, reason, detail)
        )


@lru_cache(maxsize=_SHARED)
def _count(times: Times, after: datetime, until: datetime) -> int:
    """Count the nominal times in between. Return 0 if there are too many."""
    count = sum(1 for _ in islice(takewhile(lambda moment: moment <= until, times.after(after)), COUNTED + 1))
    return count if count <= COUNTED else 0


def _newest(times: Times, cursor: datetime, now: datetime, want: int) -> tuple[list[datetime], bool]:
    """Return the nominal times after `cursor`, up to `now`, and whether these are all.

    If there are more than `want`, the oldest may be left out.
    """
    # Each polled time depends on the one before, so the search must begin at the cursor.
    if isinstance(times, Polled):
        return times.until(cursor, now), True
    now = min(now, times.window.until or now)
    # The step grows, so the search is fast even if the cursor is years ago.
    step = timedelta(minutes=1)
    while True:
        start = max(cursor, now - step)
        passed = list(_between(times, start, now))
        if start == cursor or len(passed) > want:
            return passed, start == cursor
        step *= 4


def delay_of(job: str, spread_s: float) -> timedelta:
    """Return how long the runs of a job are held back, which is less than `spread_s` seconds.

    Each job gets a fixed part of that time, so that jobs with one schedule do not all start at once.
    Every beat and every later version must compute the same delay, or a run would look late or move.
    """
    if not spread_s:
        return timedelta()
    fraction = int.from_bytes(sha256(job.encode(errors="replace")).digest()[:4]) / 2**32
    return timedelta(milliseconds=int(fraction * spread_s * 1000))


def period_after(times: Times, nominal: datetime) -> timedelta:
    # Ignore the window, so that the last run before an end date has the same period as all others.
    if times.window != ALWAYS:
        times = replace(times, window=ALWAYS)
    if isinstance(times, Polled):
        return times.period(nominal) or timedelta.max
    following = _first_after(times, nominal)
    return following - nominal if following else timedelta.max


def known_period_s(times: Times, nominal: datetime) -> int:
    """Return for how many seconds after `nominal` no run is planned, or 0 if that is not known."""
    return 0 if isinstance(times, Polled) else int(period_after(times, nominal).total_seconds())


def start_deadline(times: Times, nominal: datetime, now: datetime, seconds: float | None) -> datetime:
    """Return until when a run may start: `seconds` after it was due, or else one period after `now`.

    The period is the time from this run to the next one, but at least a minute and at most a day.
    """
    if seconds is not None:
        return nominal + timedelta(seconds=seconds)
    return now + min(max(period_after(times, nominal), DEADLINE_MIN), DAY)


def latest(times: Cron | Every | FromMidnight, now: datetime) -> datetime | None:
    """Return the latest nominal time up to `now`, or None if there was none for a lifetime."""
    passed, _ = _newest(times, now - _PERIOD_MAX, now, 0)
    return passed[-1] if passed else None


def upcoming(times: Times, moment: datetime, count: int) -> list[datetime]:
    return list(islice(times.after(moment), count))


# --- what a moved crontab owes, and what it must not repeat ---

RUNS_COMPARED = 100
"""This many of a job's newest runs are compared. A job with more in one period is never owed a run."""


def due_between(times: Times | None, after: datetime, until: datetime) -> list[datetime]:
    return (
        list(islice(takewhile(lambda nominal: nominal <= until, times.after(after)), COUNTED))
        if times
        else []
    )


def owed_run(
    old: Cron, new: Cron, planned: Collection[datetime], *, since: datetime, cursor: datetime, now: datetime
) -> datetime | None:
    """Return the latest of the `new` times if its period would otherwise get fewer runs than both give it.

    A crontab repeats each hour, day, week, month or year: its period. If a nightly job is moved from 23:00 to
    03:00 at noon, that day would have no run. If it is moved from 02:00 to 03:00, the day has had its run.

    The `old` times were active from `since`, and are planned up to `cursor`. `planned` has the times of the
    job's runs under any schedule.
    """
    passed = latest(new, now)
    if passed is None or (old.fields, zone_name(old.zone)) == (new.fields, zone_name(new.zone)):
        return None
    # Verdicts may have been deleted, but the cursor stays. Once it has moved past `since`, it is the time of
    # a run.
    runs = {*planned, cursor} if cursor > since else set(planned)
    if any(run >= passed for run in runs):
        return None
    # The job has never run, so more likely a mistake in a new job was corrected.
    if not runs and passed <= since and now - passed > DAY:
        return None
    start = start_of_period(new, passed)
    # A day, or a longer period, begins at another moment in the old zone.
    periods = new if new.fields[1:] == ("*",) * 4 else replace(new, zone=old.zone)
    old_start = _same_local_time(start, new.zone, periods.zone)
    promised = _in_period(old, periods, old_start)
    wanted = _in_period(new, new, start)
    # The old times up to the cursor count as runs. Another scheduler has sent those from before `since`.
    had = max(sum(moment <= cursor for moment in promised), sum(run >= old_start for run in runs))
    to_come = sum(moment > passed for moment in wanted)
    return passed if had + to_come < min(len(promised), len(wanted)) else None


def in_new_zone(old: Cron, new: Cron, reached: datetime) -> datetime | None:
    """Return up to when the `new` times repeat local times that the `old` ones had `reached` in their zone.

    A change of the zone is like a change of the clocks: a crontab with a fixed minute and hour runs once at
    each local time. If its one time of day changes with the zone, as from 13:00 UTC to 09:00 in New York, it
    does not run again on a day that has had its run in either zone. Returns None for other changes.
    """
    if old.fields == new.fields:
        # The fingerprint of a crontab in UTC always reads as a wildcard, so the other crontab decides.
        return None if old.wildcard and new.wildcard else _same_local_time(reached, old.zone, new.zone)
    is_once_a_day = old.is_once_a_day and new.is_once_a_day
    if not is_once_a_day or old.fields[2:] != new.fields[2:] or zone_name(old.zone) == zone_name(new.zone):
        return None
    following = next(new.after(reached), None)
    is_same_day = following and any(
        following.astimezone(zone).date() == reached.astimezone(zone).date() for zone in (old.zone, new.zone)
    )
    return following if is_same_day else None


def _same_local_time(moment: datetime, here: tzinfo, there: tzinfo) -> datetime:
    """Return when the clocks `there` show what the clocks `here` show at `moment`."""
    wall = moment.astimezone(here)
    # If the clocks there show that time twice, the first one counts, as it does for a crontab.
    return moment if here is there else wall.replace(tzinfo=there, fold=0).astimezone(UTC)


def _in_period(times: Cron, periods: Cron, start: datetime) -> list[datetime]:
    """Return the first of the `times` within the period of `periods` that begins at `start`."""
    following = islice(times.after(start - _MICROSECOND), RUNS_COMPARED)
    return list(takewhile(lambda moment: start_of_period(periods, moment) == start, following))


def start_of_period(times: Cron, moment: datetime) -> datetime:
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
