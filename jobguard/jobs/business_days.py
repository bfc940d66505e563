"""Say which days are business days, and on which day a job runs that is due on another one.

Payroll is due on the 25th, which is a Sunday. With `"otherwise": "previous"`, it runs on Friday the 23rd. The
25th is then its *own day*. times.py applies a calendar to a crontab, and calendar_changes.py replaces one.

Invariant: a calendar keeps the order of days. A later own day never runs before an earlier one.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from itertools import accumulate, pairwise
from typing import Any

PREFIX = "business-days:"
"""Begins a calendar's word in the fingerprint of a crontab."""

_WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_IN_FULL = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_USUAL_WEEKEND = frozenset({5, 6})
_STEPS = {"skip": timedelta(), "previous": timedelta(days=-1), "next": timedelta(days=1)}
_KEYS = ("holidays", "weekend", "otherwise")
_HOLIDAYS_MAX = 400
_YEARS = range(1970, 9000)
_DAY = timedelta(days=1)


@dataclass(frozen=True, slots=True)
class BusinessDays:
    """A calendar. `otherwise` is skip, previous or next, and in `weekend` Monday is 0."""

    otherwise: str
    weekend: frozenset[int] = _USUAL_WEEKEND
    holidays: frozenset[date] = frozenset()

    def __contains__(self, day: date) -> bool:
        return day.weekday() not in self.weekend and day not in self.holidays

    def runs_on(self, own_day: date) -> date | None:
        """Return the day on which the runs of `own_day` take place, or None if they are skipped."""
        day = own_day
        while day not in self:
            if self.otherwise == "skip":
                return None
            day += _STEPS[self.otherwise]
        return day

    def first_moved_to(self, day: date) -> date:
        """Return the first own day that may run on `day` or later."""
        while self.otherwise == "next" and day - _DAY not in self:
            day -= _DAY
        return day

    def days_moved_to(self, day: date) -> Iterator[date]:
        """Yield the own days that run on `day`, in their order. A business day is one of them."""
        own_day = self.first_moved_to(day)
        while self.runs_on(own_day) == day:
            yield own_day
            own_day += _DAY

    @property
    def years(self) -> range | None:
        """The years whose holidays are known, or None if only the weekend counts."""
        return range(min(self.holidays).year, max(self.holidays).year + 1) if self.holidays else None

    def covers(self, day: date) -> bool:
        return self.years is None or day.year in self.years

    @property
    def text(self) -> str:
        """The end of a schedule's text."""
        if self.otherwise == "skip":
            return ", on business days only"
        return f", or the {self.otherwise} business day"

    @property
    def summary(self) -> str:
        """The weekend and the holidays, for people."""
        weekend = " and ".join(_IN_FULL[day].capitalize() for day in sorted(self.weekend)) or "none"
        if (years := self.years) is None:
            return f"weekend: {weekend}; no holidays"
        return f"weekend: {weekend}; holidays: {len(self.holidays)}, for {years[0]} to {years[-1]}"

    @property
    def fingerprint(self) -> str:
        """One word with the whole calendar. Each holiday is given by the days since the one before."""
        ordinals = [0, *sorted(day.toordinal() for day in self.holidays)]
        gaps = ",".join(str(later - earlier) for earlier, later in pairwise(ordinals))
        return f"{PREFIX}{self.otherwise}:{''.join(map(str, sorted(self.weekend)))}:{gaps}"

    @classmethod
    def of_fingerprint(cls, word: str) -> BusinessDays:
        """Raises ValueError."""
        otherwise, weekend, gaps = word.removeprefix(PREFIX).split(":")
        if otherwise not in _STEPS:
            raise ValueError(f"its business days are not known to this version: {otherwise}")
        ordinals = accumulate(map(int, gaps.split(","))) if gaps else ()
        return cls(otherwise, frozenset(map(int, weekend)), frozenset(map(date.fromordinal, ordinals)))

    def as_written(self) -> dict[str, Any]:
        """Return the policy as a user would write it in JSON."""
        written: dict[str, Any] = {"otherwise": self.otherwise}
        if self.weekend != _USUAL_WEEKEND:
            written["weekend"] = [_WEEKDAYS[day] for day in sorted(self.weekend)]
        if self.holidays:
            written["holidays"] = [day.isoformat() for day in sorted(self.holidays)]
        return written

    @classmethod
    def read(cls, written: Any) -> BusinessDays:
        """Read the policy `business_days`. Raises ValueError."""
        if not isinstance(written, Mapping):
            raise ValueError('a dict is needed, such as {"otherwise": "previous"}')
        if unknown := [key for key in written if key not in _KEYS]:
            raise ValueError(f"it has no key {unknown[0]!r}; known are {', '.join(_KEYS)}")
        if written.get("otherwise") not in tuple(_STEPS):
            raise ValueError('set "otherwise" to "skip", "previous" or "next", for runs on other days')
        weekend = _weekend(written["weekend"]) if "weekend" in written else _USUAL_WEEKEND
        holidays = _holidays(written["holidays"]) if "holidays" in written else frozenset()
        return cls(written["otherwise"], weekend, holidays)


def _weekend(written: Any) -> frozenset[int]:
    names = [str(name).strip().lower() for name in _listed("weekend", written, '["sat", "sun"]')]
    if unknown := [name for name in names if name not in (*_WEEKDAYS, *_IN_FULL)]:
        raise ValueError(f"{unknown[0]!r} is no day of the week; write {', '.join(_WEEKDAYS)}")
    weekend = frozenset(_WEEKDAYS.index(name[:3]) for name in names)
    if len(weekend) == len(_WEEKDAYS):
        raise ValueError("the weekend has all seven days; leave at least one business day")
    return weekend


def _holidays(written: Any) -> frozenset[date]:
    holidays = frozenset(map(_holiday, _listed("holidays", written, '["2027-12-25"]')))
    if not holidays:
        raise ValueError(
            "the list of holidays is empty; name its years, as in holidays.US(years=range(2027, 2037)), or "
            'leave out "holidays"'
        )
    if len(holidays) > _HOLIDAYS_MAX:
        raise ValueError(f"it has {len(holidays)} holidays, and may have {_HOLIDAYS_MAX}; list fewer years")
    return holidays


def _listed(key: str, written: Any, example: str) -> Collection[Any]:
    # The policies are read again and again, so a generator would be empty the second time.
    if isinstance(written, str | bytes) or not isinstance(written, Collection):
        raise ValueError(f'"{key}" needs a list, such as {example}')
    return written


def _holiday(written: Any) -> date:
    if isinstance(written, datetime):
        raise ValueError(f"the holiday {written.isoformat()} has a time of day; pass its date() instead")
    try:
        day = written if isinstance(written, date) else date.fromisoformat(written.strip())
    except ValueError, AttributeError, TypeError:
        raise ValueError(f'the holiday {written!r} is no date; write it as in "2027-12-25"') from None
    if day.year not in _YEARS:
        raise ValueError(f"the holiday {day} is not between the years {_YEARS[0]} and {_YEARS[-1]}")
    return day
