"""What people ordinarily type is read as they mean it, or gets a true hint."""

import pytest
from celery.schedules import crontab

from jobguard.errors import ConfigurationError
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.policy import policy_of
from jobguard.jobs.preview import cron_surprises, in_words
from jobguard.jobs.time_zones import zone_called
from jobguard.jobs.times import cron
from jobguard.schedules import Definition
from tests.harness.celery_version import needs_celery

MONTH_NAMES = needs_celery(5, 5, "month names in a crontab")


@pytest.mark.parametrize(
    "line",
    [
        "0 22-2 * * Monday",
        "50-10/7 22-4/2 28-3 * SAT-SUN",
        pytest.param("0 6 * November-February fri-mon", marks=MONTH_NAMES),
        "0 6 * 11-2/2 tues,Thursday-1/2",
        pytest.param("0 6 * Sept 6-0", marks=MONTH_NAMES),
    ],
)
def test_names_and_ranges_that_wrap_mean_what_they_mean_in_celery(line: str) -> None:
    minute, hour, day, month, weekday = line.lower().split()
    theirs, ours = crontab(minute, hour, weekday, day, month), cron(line)
    assert (ours.minutes, ours.hours, ours.days) == (theirs.minute, theirs.hour, theirs.day_of_month)
    assert (ours.months, ours.weekdays) == (theirs.month_of_year, theirs.day_of_week)


def test_the_stored_line_is_one_that_released_builds_read() -> None:
    assert cron("0 22-2 * * Saturday-Sunday").spelled == "0 22-23,0-2 * * Sat-7"
    assert cron("*/5 1-3 L jan mon-fri").spelled == "*/5 1-3 L jan mon-fri"


@pytest.mark.parametrize(
    "line", ["0 25-2 * * *", "0 22-2/0 * * *", "0 6 * * Monkey", "0 6 3-0 * *", "0 6 * * 8-1"]
)
def test_a_wrong_line_is_refused_by_its_own_sentence(line: str) -> None:
    with pytest.raises(ConfigurationError, match=r"^the times cannot be used: '0 .* names no times: Bad"):
        Definition(task="t", cron=line).times()


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("*/90 * * * *", "*/90 starts again each hour, so it is due at minute 0."),
        ("*/45 * * * *", "*/45 starts again each hour, so it is due at minutes 0, 45."),
        ("0 */5 * * *", "*/5 starts again each day, so it is due at hours 0, 5, 10, 15, 20."),
        ("0 0 */14 * *", "*/14 starts again each month, so it is due on days 1, 15, 29."),
        ("0 6 1 * MON", "must both match"),
        ("* 2 * * *", "every minute"),
    ],
)
def test_a_line_that_means_something_else_gets_a_warning(line: str, said: str) -> None:
    assert [said in each for each in cron_surprises(cron(line))] == [True]


@pytest.mark.parametrize("line", ["*/15 9-17 * * 1-5", "* * * * *", "* 9-17 * * *", "0 */6 1 * *", "@weekly"])
def test_an_ordinary_line_gets_none(line: str) -> None:
    assert not list(cron_surprises(cron(line)))


def test_a_step_that_does_not_fit_is_not_called_a_period() -> None:
    assert in_words(cron("*/90 * * * *"), "*/90 * * * *") == in_words(cron("0 * * * *"), "0 * * * *")


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        *[("5min", 300), ("5 minutes", 300), ("2 Hours", 7200), ("1 hour 30 mins", 5400), ("1h30m", 5400)],
        *[("30 days", 2_592_000), ("1 week", 604_800), ("90 sec", 90), ("1.5 hrs", 5400)],
        *[("5", None), ("5ms", None), ("1 month", None), ("minutes", None), ("5 minutes ago", None)],
    ],
)
def test_durations(text: str, seconds: float | None) -> None:
    assert seconds_in(text) == seconds


def test_a_policy_takes_a_duration() -> None:
    policy = policy_of({"digest": {"start_deadline": "1h", "spread": "10 minutes"}}, "digest")
    assert (policy.stored(0)["start_deadline"], policy.spread) == (3600, 600)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        *[("Europe/Berln", "Europe/Berlin"), ("Europa/Berlin", "Europe/Berlin"), ("tokyo", "Asia/Tokyo")],
        *[("UTC+2", "UTC+02:00"), ("GMT-3:30", "UTC-03:30"), ("+0530", "UTC+05:30")],
        *[(each, "") for each in ("PST", "CEST", "IST", "Asia/Mumbai", "America/Boston", "America/Portland")],
    ],
)
def test_no_zone_with_other_hours_is_suggested(name: str, meant: str) -> None:
    with pytest.raises(ValueError, match="no such time zone") as refused:
        zone_called(name)
    assert str(refused.value).partition("did you mean ")[2] == (meant and f"{meant!r}?")
