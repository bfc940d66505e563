"""A beat is known by the times of its messages, and random calls are not taken for one."""

import random
from datetime import UTC, datetime, timedelta
from itertools import accumulate

import pytest

from jobguard.jobs.rhythm import has_paused, keeps_to
from jobguard.jobs.times import At, Every, Times, cron, upcoming

START = datetime(2026, 10, 23, tzinfo=UTC)
SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(("period_s", "needed"), [(5, 6), (60, 6), (3600, 4), (86400, 3)])
def test_an_interval_may_begin_at_any_time_and_drift(period_s: int, needed: int) -> None:
    times = Every(period_s * SECOND)
    arrivals = [START + (1.7 + number * (period_s + 0.03)) * SECOND for number in range(needed)]
    assert (keeps_to(times, arrivals[:-1]), keeps_to(times, arrivals)) == (False, True)


@pytest.mark.parametrize("times", [Every(3600 * SECOND), cron("0 * * * *", "UTC")], ids=["every", "cron"])
@pytest.mark.parametrize(("gap_s", "is_pause"), [(3600, False), (3650, False), (3670, True), (7200, True)])
def test_a_sender_has_paused_if_its_next_message_is_over_a_minute_late(
    times: Times, gap_s: int, is_pause: bool
) -> None:
    assert has_paused(times, START, START + gap_s * SECOND) is is_pause


@pytest.mark.parametrize("fields", ["* * * * *", "0 9,17 * * 1-5", "0 4 * * *"])
@pytest.mark.parametrize("clock_off_s", [-8, 0, 8])
def test_a_crontab_is_known_across_a_weekend_when_the_clocks_change(fields: str, clock_off_s: int) -> None:
    times = cron(fields, "Europe/Berlin")
    assert keeps_to(times, [due + clock_off_s * SECOND for due in upcoming(times, START, 6)])


@pytest.mark.parametrize(
    ("times", "gap_s"),
    [(Every(5 * SECOND), 0.1), (Every(5 * SECOND), 60), (cron("30 * * * *"), 3600), (At(START), 60)],
    ids=["more often", "less often", "at other times", "a one-off"],
)
def test_regular_calls_with_another_rhythm_are_no_beat(times: Times, gap_s: float) -> None:
    assert not keeps_to(times, [START + number * gap_s * SECOND for number in range(200)])


@pytest.mark.parametrize("period_s", [0.1, 5, 3600, 86400])
def test_random_calls_as_frequent_as_the_job_are_no_beat(period_s: float) -> None:
    chance = random.Random(period_s)
    seconds = accumulate(chance.expovariate(1 / period_s) for _ in range(20_000))
    assert not keeps_to(Every(period_s * SECOND), [START + second * SECOND for second in seconds])
