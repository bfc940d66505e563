"""Compare nominal times with a clock on the wall that is read every minute, in zones with odd changes."""

from calendar import monthrange
from datetime import UTC, date, datetime, timedelta
from functools import cache
from itertools import takewhile
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from jobguard.jobs.times import Cron, cron

pytestmark = pytest.mark.covers("dst")

MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)

# The night before which the clocks go forward, and the one before which they go back.
CHANGES = [
    ("Europe/Berlin", date(2026, 3, 29), date(2026, 10, 25)),
    ("Antarctica/Troll", date(2026, 3, 29), date(2026, 10, 25)),  # by two hours
    ("Australia/Lord_Howe", date(2026, 10, 4), date(2026, 4, 5)),  # by half an hour
    ("Africa/Casablanca", date(2026, 3, 22), date(2026, 2, 15)),  # for Ramadan, and forward in between
    ("America/Santiago", date(2026, 9, 6), date(2026, 4, 5)),  # from here on at midnight, or back over it
    ("Africa/Cairo", date(2026, 4, 24), date(2026, 10, 30)),
    ("America/Havana", date(2026, 3, 8), date(2026, 11, 1)),
    ("Atlantic/Azores", date(2026, 3, 29), date(2026, 10, 25)),
]
NIGHTS = [(zone, night) for zone, *nights in CHANGES for night in nights]


class Look(NamedTuple):
    at: datetime
    wall: datetime
    again: bool  # the wall has shown this before
    skipped: tuple[datetime, ...]  # what the clocks went over, just before


@cache
def looks(zone: str, night: date) -> list[Look]:
    """Yield each minute of the day before and the day after."""
    noon = datetime(night.year, night.month, night.day, 12, tzinfo=UTC) - DAY
    found: list[Look] = []
    shown: set[datetime] = set()
    for at in (noon + count * MINUTE for count in range(2 * 1440)):
        wall = at.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        last = found[-1].wall if found else wall
        over = tuple(last + more * MINUTE for more in range(1, (wall - last) // MINUTE))
        found.append(Look(at, wall, wall in shown, over))
        shown.add(wall)
    return found


def matches(times: Cron, wall: datetime) -> bool:
    return (
        wall.minute in times.minutes
        and wall.hour in times.hours
        and wall.day in times.days
        and wall.month in times.months
        and wall.isoweekday() % 7 in times.weekdays
    )


def is_due(times: Cron, look: Look) -> bool:
    if times.wildcard:  # by elapsed time: whatever the wall shows, each time
        return matches(times, look.wall)
    if matches(times, look.wall) and (times.dst == "both" or not look.again):
        return True
    return times.dst != "skip" and any(matches(times, each) for each in look.skipped)


def some(of: range) -> st.SearchStrategy[frozenset[int]]:
    return st.just(frozenset(of)) | st.frozensets(st.sampled_from(of), min_size=1, max_size=4)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    where=st.sampled_from(NIGHTS),
    minutes=st.sampled_from([{0}, {30}, {0, 30}, {0, 15, 30, 45}, {7, 59}, set(range(0, 60, 7))]),
    hours=some(range(24)) | some(range(4)),
    days=some(range(1, 32)),
    weekdays=some(range(7)),
    dst=st.sampled_from(["once", "skip", "both"]),
    wildcard=st.booleans(),
    late=st.integers(0, 1440),
)
def test_where_the_clocks_change(
    where: tuple[str, date],
    minutes: set[int],
    hours: frozenset[int],
    days: frozenset[int],
    weekdays: frozenset[int],
    dst: str,
    wildcard: bool,
    late: int,
) -> None:
    """The search may begin anywhere, so a beat that takes over finds the same times as the one before."""
    zone, night = where
    whole = frozenset(range(1, 13))
    times = Cron(frozenset(minutes), hours, days, whole, weekdays, ZoneInfo(zone), dst, wildcard)
    seen = looks(zone, night)[late:]
    found = takewhile(lambda each: each <= seen[-1].at, times.after(seen[0].at))
    assert list(found) == [look.at for look in seen[1:] if is_due(times, look)]


@pytest.mark.parametrize(
    ("fields", "zone", "day", "due"),
    [
        ("*/15 3 * * *", "Australia/Lord_Howe", "2026-10-04", ["03:00", "03:15", "03:30", "03:45"]),
        ("*/30 2 * * *", "Australia/Lord_Howe", "2026-04-05", ["02:00", "02:30"]),
        ("*/30 1 * * 0", "Atlantic/Azores", "2026-03-29", ["01:00", "01:30"]),  # that Sunday has no midnight
        ("*/30 0,2 * * 0", "America/Havana", "2026-03-08", ["02:00", "02:30"]),
    ],
)
def test_a_job_with_a_wildcard_misses_nothing_that_is_on_the_wall(
    fields: str, zone: str, day: str, due: list[str]
) -> None:
    noon = datetime.fromisoformat(f"{day}T12:00").replace(tzinfo=ZoneInfo(zone)).astimezone(UTC)
    local = (each.astimezone(ZoneInfo(zone)) for each in cron(fields, zone).after(noon - DAY))
    that_day = takewhile(lambda each: each.date() <= date.fromisoformat(day), local)
    assert [f"{each:%H:%M}" for each in that_day if each.date() == date.fromisoformat(day)] == due


@pytest.mark.slow
@settings(max_examples=50)
@given(days=some(range(1, 32)), months=some(range(1, 13)), weekdays=some(range(7)))
def test_over_leap_years_and_months_of_any_length(
    days: frozenset[int], months: frozenset[int], weekdays: frozenset[int]
) -> None:
    assume(any(day <= monthrange(2024, month)[1] for day in days for month in months))
    times = Cron(frozenset({0}), frozenset({0}), days, months, weekdays)
    eve = datetime(2023, 12, 31, tzinfo=UTC)
    midnights = [eve + count * DAY for count in range(1, 9 * 365)]
    found = takewhile(lambda each: each <= midnights[-1], times.after(eve))
    assert list(found) == [each for each in midnights if matches(times, each)]
