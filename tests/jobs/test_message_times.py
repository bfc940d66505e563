"""The times in a schedule's message options may be anything that JSON can express."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard.jobs.message_times import timing_of

DUE = datetime(2026, 12, 24, tzinfo=UTC)
CENTURY = timedelta(days=100 * 366)


@pytest.mark.parametrize(
    "value",
    [
        *(float("nan"), "x", [], {}),
        *("0001-01-01T00:00:00+12:00", "9999-12-31T23:59:59-12:00"),
        pytest.param(10**400, id="10**400"),
        pytest.param(-(10**400), id="-10**400"),
    ],
)
@pytest.mark.parametrize("name", ["countdown", "eta", "expires"])
def test_an_impossible_time_is_ignored(name: str, value: object) -> None:
    """With an exception here, the beat would set the job aside, and REST could not start it."""
    timing = timing_of({name: value})
    assert (timing.delay(DUE), timing.expiry(DUE)) == (timedelta(), None)


@pytest.mark.parametrize(
    ("value", "counts"),
    [(1e300, CENTURY), (float("inf"), CENTURY), (-1e300, -CENTURY), (True, timedelta(seconds=1))],
)
def test_any_other_number_counts_as_seconds_up_to_a_century(value: float, counts: timedelta) -> None:
    timing = timing_of({"countdown": value, "expires": value})
    assert (timing.delay(DUE), timing.expiry(DUE)) == (max(counts, timedelta()), DUE + counts)
    assert timing_of({"eta": value}).start(DUE) is None
