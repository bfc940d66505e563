"""For ten years, a crontab with business days is due on the days that NumPy computes."""

from datetime import UTC, date, datetime, time, timedelta
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo

import holidays
import numpy as np
import pytest

from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.times import cron, times_of

pytestmark = pytest.mark.slow

FIRST = date(2027, 1, 1)
END = date(2037, 1, 1)
MONTH = timedelta(days=31)
PLACES = {
    "America/New_York": ("US", ["Sat", "Sun"]),
    "Europe/Berlin": ("DE", ["Sat", "Sun"]),
    "Asia/Riyadh": ("SA", ["Fri", "Sat"]),
    "Asia/Kathmandu": ("NP", ["Sat"]),
    "Pacific/Auckland": ("NZ", ["Sat", "Sun"]),
}
DAYS = {
    "* * *": lambda day: True,
    "25 * *": lambda day: day.day == 25,
    "1,15 * *": lambda day: day.day in (1, 15),
    "L * *": lambda day: (day + timedelta(days=1)).day == 1,
    "* * mon": lambda day: day.weekday() == 0,
    "1 1,4,7,10 *": lambda day: day.day == 1 and day.month % 3 == 1,
}


@pytest.mark.parametrize("otherwise", ["skip", "previous", "next"])
@pytest.mark.parametrize("zone", PLACES)
def test_ten_years_agree_with_numpy(zone: str, otherwise: str) -> None:
    country, weekend = PLACES[zone]
    listed = holidays.country_holidays(country, years=range(FIRST.year, END.year))
    calendar = BusinessDays.read({"holidays": listed, "weekend": weekend, "otherwise": otherwise})
    week = [name for name in ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun") if name not in weekend]
    oracle = np.busdaycalendar(" ".join(week), list(listed))
    roll = {"skip": "nat", "previous": "preceding", "next": "following"}[otherwise]
    start, end = (datetime.combine(day, time(), ZoneInfo(zone)) for day in (FIRST, END))
    for fields, is_own in DAYS.items():
        own_days = list(filter(is_own, np.arange(FIRST - MONTH, END + MONTH, dtype="datetime64[D]").tolist()))
        days = {*np.busday_offset(own_days, 0, roll=roll, busdaycal=oracle).tolist()} - {None}
        expected = [
            datetime.combine(day, time(hour, 30), ZoneInfo(zone)).astimezone(UTC)
            for day in sorted(days)
            for hour in (0, 23)
            if FIRST <= day < END
        ]
        # The times take the way through the store.
        times = times_of(cron(f"30 0,23 {fields}", zone).on_business_days(calendar).fingerprint)
        assert list(takewhile(lambda due: due < end, times.after(start))) == expected, fields
        # A beat asks again from each run, and may do so in the middle of a weekend.
        for before, due in pairwise(expected[:200]):
            assert next(times.after(before)) == next(times.after(before + (due - before) / 2)) == due
