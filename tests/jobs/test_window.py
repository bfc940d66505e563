"""A schedule with a start date or an end date keeps its times, and has none outside of these dates."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from jobguard.jobs.polled import PollAnswer, Polled
from jobguard.jobs.times import (
    At,
    Every,
    Times,
    cron,
    due,
    next_look,
    start_deadline,
    times_of,
    upcoming,
    within,
)

NOON = datetime(2026, 11, 24, 12, tzinfo=UTC)
HOUR, MINUTE = timedelta(hours=1), timedelta(minutes=1)


def hours(*after_noon: int) -> list[datetime]:
    return [NOON + each * HOUR for each in after_noon]


def on_the_hour() -> Polled:
    def ask(last: datetime, now: datetime) -> PollAnswer:
        full = now.replace(minute=0, second=0, microsecond=0)
        return PollAnswer(full > last, (full + HOUR - now).total_seconds())

    return Polled("on the hour", "hourly", ask)


@pytest.fixture(params=["interval", "cron", "polled"])
def hourly(request: pytest.FixtureRequest) -> Times:
    kinds: dict[str, Times] = {
        "interval": Every(HOUR),
        "cron": cron("0 * * * *", "Europe/Berlin"),
        "polled": on_the_hour(),
    }
    return kinds[request.param]


def test_the_start_is_included_and_the_end_is_not(hourly: Times) -> None:
    times = within(hourly, *hours(2, 5))
    assert type(times) is type(hourly)
    assert upcoming(times, NOON, 10) == hours(2, 3, 4)
    assert due(times, NOON, NOON + HOUR).upto is None
    found = due(times, NOON, NOON + 9 * HOUR, catch_up=10)
    assert (list(found.starts), found.missed) == (hours(2, 3, 4), ())
    assert next_look(times, NOON + 4 * HOUR) is None


def test_the_last_run_may_start_as_late_as_the_others(hourly: Times) -> None:
    assert start_deadline(within(hourly, None, NOON + MINUTE), NOON, NOON, None) == NOON + HOUR


def test_without_dates_nothing_changes(hourly: Times) -> None:
    same = within(hourly, None, None)
    assert (same, same.text, same.fingerprint) == (hourly, hourly.text, hourly.fingerprint)


def test_a_single_time_outside_of_the_window_never_comes() -> None:
    assert upcoming(within(At(NOON), NOON, None), NOON - HOUR, 2) == [NOON]
    assert upcoming(within(At(NOON), None, NOON), NOON - HOUR, 2) == []
    assert upcoming(within(At(NOON), NOON + MINUTE, None), NOON - HOUR, 2) == []


@pytest.mark.parametrize(
    "times", [Every(HOUR), Every(HOUR, MINUTE), cron("30 2 * * *", "Asia/Tokyo"), At(NOON)]
)
@pytest.mark.parametrize(("start", "until"), [(NOON, None), (None, NOON), (NOON, NOON + HOUR)])
def test_the_fingerprint_keeps_the_window(
    times: Times, start: datetime | None, until: datetime | None
) -> None:
    limited = within(times, start, until)
    assert times_of(limited.fingerprint) == limited != times


def test_the_text_names_the_dates_in_utc() -> None:
    times = within(Every(HOUR), NOON.astimezone(timezone(2 * HOUR)), NOON + HOUR)
    assert times.text == "every 3600 s, from 2026-11-24T12:00:00Z, until 2026-11-24T13:00:00Z"


def test_a_second_window_narrows_the_first() -> None:
    assert upcoming(within(within(Every(HOUR), *hours(1, 4)), *hours(2, 9)), NOON, 9) == hours(2, 3)


def test_a_schedule_that_reads_a_database_starts_nothing_after_its_end() -> None:
    always = Polled("always", "always", lambda last, now: PollAnswer(True, 10, timeless=True))
    times = within(always, None, NOON + MINUTE)
    assert due(times, NOON, NOON + HOUR).upto is None
    assert next_look(times, NOON) is None


def test_years_of_seconds_before_an_end_are_not_counted_one_by_one() -> None:
    year = timedelta(days=365)
    found = due(within(Every(timedelta(seconds=1)), None, NOON), NOON - 9 * year, NOON + 9 * year)
    assert (found.starts, found.upto) == ((), NOON - timedelta(seconds=1))


@pytest.mark.parametrize(
    ("start", "until", "error"),
    [
        (None, datetime(2027, 1, 1), "needs an offset"),
        (None, datetime.max.replace(tzinfo=timezone(-HOUR)), "between the years 1 and 9999"),
        (datetime.max.replace(tzinfo=UTC), None, "must start before the year 9000"),
    ],
)
def test_a_date_that_cannot_be_used_is_rejected(
    start: datetime | None, until: datetime | None, error: str
) -> None:
    with pytest.raises(ValueError, match=error):
        within(Every(HOUR), start, until)
