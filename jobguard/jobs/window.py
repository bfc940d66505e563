"""Limit a schedule to the time between two dates."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import takewhile

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
# The times after a start must still be dates that Python knows.
_START_MAX = datetime(9000, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class TimeBounds:
    """The times from `start` on, and before `until`. Both are in UTC, and None means no limit."""

    start: datetime | None = None
    until: datetime | None = None

    def __contains__(self, moment: datetime) -> bool:
        return (self.start is None or self.start <= moment) and not self.has_ended(moment)

    def has_ended(self, moment: datetime) -> bool:
        return self.until is not None and self.until <= moment

    @property
    def text(self) -> str:
        """The end of a schedule's text, which is empty without limits."""
        limits = {"from": self.start, "until": self.until}
        return "".join(f", {word} {utc_text(moment)}" for word, moment in limits.items() if moment)

    @property
    def fingerprint(self) -> str:
        """The end of a schedule's fingerprint, which is empty without limits."""
        limits = {"start": self.start, "until": self.until}
        return "".join(
            f" {word} {(moment - _EPOCH) // _MICROSECOND} us" for word, moment in limits.items() if moment
        )

    def narrowed(self, start: datetime | None, until: datetime | None) -> TimeBounds:
        """Return the part of this window from `start` on, and before `until`. Raises ValueError."""
        start = start and in_utc(start)
        until = until and in_utc(until)
        if start and start >= _START_MAX:
            raise ValueError(f"a schedule must start before the year {_START_MAX.year}")
        return TimeBounds(
            max(filter(None, (self.start, start)), default=None),
            min(filter(None, (self.until, until)), default=None),
        )

    def select(self, after: Callable[[datetime], Iterator[datetime]], moment: datetime) -> Iterator[datetime]:
        """Yield those times of `after(moment)` that are in this window."""
        if self.start and self.start > moment:
            moment = self.start - _MICROSECOND
        return takewhile(self.__contains__, after(moment))


ALWAYS = TimeBounds()


def split_window(fingerprint: str) -> tuple[list[str], TimeBounds]:
    """Return the words of a fingerprint without those of its window, and the window."""
    words = fingerprint.split()
    limits = {}
    for name in ("until", "start"):
        if words[-3::2] == [name, "us"]:
            limits[name] = _EPOCH + int(words[-2]) * _MICROSECOND
            del words[-3:]
    return words, TimeBounds(**limits)


def in_utc(moment: datetime) -> datetime:
    """Convert a time with an offset to UTC. Raises ValueError."""
    if moment.utcoffset() is None:
        raise ValueError(f"{moment.isoformat()} needs an offset: Z for UTC")
    try:
        return moment.astimezone(UTC)
    except OverflowError:
        raise ValueError(f"{moment.isoformat()} is not between the years 1 and 9999 in UTC") from None


def utc_text(moment: datetime) -> str:
    return moment.astimezone(UTC).isoformat().replace("+00:00", "Z")
