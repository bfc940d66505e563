"""A calendar is read as people write it, and a preview says what it does."""

from datetime import UTC, date, datetime
from typing import Any

import pytest
from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import crontab

import jobguard
from jobguard.celery.beat.schedule.entries import read_entries
from jobguard.errors import ConfigurationError
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.policy import policy_of
from jobguard.jobs.preview import in_words, preview
from jobguard.jobs.times import cron, times_of, within
from jobguard.settings import Settings

PREVIOUS = {"otherwise": "previous"}
NEW_YEAR = datetime(2027, 1, 1, tzinfo=UTC)


def test_a_calendar_is_the_same_however_it_is_written() -> None:
    clean = {"holidays": [date(2027, 1, 1), date(2027, 12, 25)], "weekend": ["fri", "sat"], **PREVIOUS}
    typed = {
        "holidays": ("2027-12-25 ", "2027-01-01", "20270101"),
        "weekend": {"Saturday", "FRI"},
        **PREVIOUS,
    }
    calendar = BusinessDays.read(clean)
    assert BusinessDays.read(typed) == BusinessDays.read(calendar.as_written()) == calendar
    times = within(cron("0 9 25 * *", "Asia/Riyadh").on_business_days(calendar), NEW_YEAR, None)
    assert times_of(times.fingerprint) == times


@pytest.mark.parametrize(
    ("written", "said"),
    [
        (True, "a dict is needed"),
        ({}, 'set "otherwise"'),
        ({"otherwise": ["next"]}, 'set "otherwise"'),
        ({"holiday": [], **PREVIOUS}, "no key 'holiday'"),
        ({"holidays": {}, **PREVIOUS}, "name its years"),
        ({"holidays": "2027-12-25", **PREVIOUS}, "needs a list"),
        ({"holidays": iter([date(2027, 12, 25)]), **PREVIOUS}, "needs a list"),
        ({"holidays": ["25.12.2027"], **PREVIOUS}, "is no date"),
        ({"holidays": [NEW_YEAR], **PREVIOUS}, "has a time of day"),
        ({"holidays": [date.fromordinal(740000 + n) for n in range(401)], **PREVIOUS}, "list fewer years"),
        ({"weekend": [5, 6], **PREVIOUS}, "no day of the week"),
        ({"weekend": ["mon", "tue", "wed", "thu", "fri", "sat", "sun"], **PREVIOUS}, "all seven days"),
    ],
)
def test_a_wrong_calendar_gets_one_sentence(written: Any, said: str) -> None:
    with pytest.raises(ConfigurationError, match=said) as raised:
        policy_of({"pay": {"business_days": written}}, "pay")
    assert len(str(raised.value)) < 400


def test_a_calendar_for_all_jobs_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="set it for each job"):
        policy_of({"*": {"business_days": PREVIOUS}}, "pay")


@pytest.mark.parametrize(
    ("schedule", "otherwise", "said"),
    [
        (3600, "skip", "need a plain crontab"),
        (jobguard.cron("0 9 LW * *"), "previous", "write L"),
        (crontab(0, 9, day_of_week="sat"), "skip", "never be due"),
        (crontab(0, 9, day_of_week="sat"), "next", ""),
        (jobguard.cron("0 9 L * *"), "previous", ""),
    ],
)
def test_which_schedules_can_have_a_calendar(schedule: Any, otherwise: str, said: str) -> None:
    app = Celery(set_as_current=False)
    settings = Settings(jobs={"pay": {"business_days": {"otherwise": otherwise}}})
    reading = read_entries(app, {"pay": ScheduleEntry("pay", "t", schedule=schedule, app=app)}, settings, {})
    assert said in reading.unsent["pay"] if said else "business day" in reading.jobs["pay"].times.text


def test_a_preview_says_from_where_a_run_has_moved() -> None:
    calendar = BusinessDays.read({"holidays": ["2027-01-01"], **PREVIOUS})
    times = cron("0 9 1 * *").on_business_days(calendar)
    fires = preview(times, datetime(2026, 12, 2, tzinfo=UTC), 2)
    assert [(f"{fire.local:%F}", fire.note) for fire in fires] == [
        ("2026-12-31", "moved from Fri 2027-01-01; the list has no holidays for 2026"),
        ("2027-02-01", ""),
    ]
    assert in_words(times, times.text).endswith("of every month, or the previous business day")
    (monday,) = preview(cron("0 9 * * *").on_business_days(BusinessDays("next")), NEW_YEAR.replace(day=2), 1)
    assert monday.note == "also for Sat 2027-01-02, Sun 2027-01-03"
