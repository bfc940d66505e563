"""A preview says in plain words when a job is due."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard.jobs.preview import at_clock_changes, in_words
from jobguard.jobs.times import At, Every, cron, times_of


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (1, "Every second"),
        (0.5, "Every 0.5 seconds"),
        (90, "Every 90 seconds"),
        (3600, "Every hour"),
        (21600, "Every 6 hours"),
        (86400 * 14, "Every 2 weeks"),
    ],
)
def test_intervals(seconds: float, words: str) -> None:
    times = Every(timedelta(seconds=seconds))
    assert in_words(times, times.text) == words


@pytest.mark.parametrize(
    ("seconds", "offset", "words"),
    [
        (5, 0.5, "Every 5 seconds, starting 0.5 s past the hour"),
        (300, 120, "Every 5 minutes, starting 2 min past the hour"),
        (3600, 637, "Every hour, at 10 min 37 s past the hour"),
        (21600, 7837, "Every 6 hours, starting at 02:10:37 UTC"),
        (86400, 7837, "Every day, at 02:10:37 UTC"),
        (604800, 86400, "Every week, on Friday at 00:00:00 UTC"),
        (420, 60, "Every 7 minutes, counted from 1970-01-01 00:01:00 UTC"),
    ],
)
def test_shifted_intervals(seconds: float, offset: float, words: str) -> None:
    times = Every(timedelta(seconds=seconds), timedelta(seconds=offset))
    assert in_words(times, times.text) == words


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ("30 2 * * *", "At 02:30 every day"),
        ("*/2 * * * *", "Every 2 minutes"),
        ("*/10 * * * *", "Every 10 minutes"),
        ("*/1 * * * *", "Every minute"),
        ("*/15 9-17 * * 1-5", "Every 15 minutes from 09:00 through 17:59 on Monday through Friday"),
        ("0 */6 * * *", "Every 6 hours at minute 0"),
        ("0,30 */2 * * 1", "Every 2 hours at minutes 0 and 30 on Monday"),
        ("*/10 */12 * * *", "Every 10 minutes past every 12th hour"),
        ("*/25 * * * *", "At minutes 0, 25, and 50 of every hour"),  # the last gap is shorter
        ("0 */7 * * *", "At 00:00, 07:00, 14:00, and 21:00 every day"),
        ("1-59/2 * * * *", "Every 2nd minute from 1 through 59 of every hour"),
        ("0 9 * * mon-fri", "At 09:00 on Monday through Friday"),
        ("0 0 13 * 5", "At 00:00 on the 13th day of month if it's on Friday"),  # and not: or
    ],
)
def test_cron_fields_as_they_were_written(fields: str, words: str) -> None:
    times = cron(fields, "Europe/Berlin")
    assert in_words(times_of(times.fingerprint), times.text) == words


def test_fields_as_only_celery_writes_them() -> None:
    times = cron("0 8,20 * * *")
    assert in_words(times, "0 {8,20} * * * UTC") == "At 08:00 and 20:00 every day"


def test_once() -> None:
    times = At(datetime(2026, 12, 1, 6, tzinfo=UTC))
    assert in_words(times, times.text) == "Once"


@pytest.mark.parametrize(
    ("dst", "spring", "autumn"),
    [
        ("once", "runs right afterwards", "only the first time"),
        ("skip", "does not run", "only the first time"),
        ("both", "runs right afterwards", "both times"),
    ],
)
def test_what_happens_when_the_clocks_change(dst: str, spring: str, autumn: str) -> None:
    moment = datetime(2026, 12, 24, tzinfo=UTC)
    assert list(at_clock_changes(cron("10,30 2 * * *", "Europe/Berlin", dst), moment)) == [
        f"2027-03-28 02:10 does not exist, so the job {spring}",
        f"2027-10-31 02:10 comes twice, and the job runs {autumn}",
    ]
    for fields, zone in (
        ("0 4 * * *", "Europe/Berlin"),
        ("*/5 * * * *", "Europe/Berlin"),
        ("0 2 * * *", "UTC"),
    ):
        assert list(at_clock_changes(cron(fields, zone, dst), moment)) == []
