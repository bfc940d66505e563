"""A crontab's hours are counted as Celery's own beat does, whatever names the time zone."""

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import crontab, schedule
from celery.utils.time import LocalTimezone

from jobguard.celery.beat.schedule import schedule_times
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.errors import ConfigurationError
from jobguard.jobs.times import Cron, times_of, upcoming
from jobguard.settings import Settings
from tests.celery.stage import jobs

NOON = datetime(2026, 12, 21, 12, tzinfo=UTC)
BERLIN, MOSCOW = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Moscow")


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        yield app


@pytest.fixture
def in_berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set this host's time zone to Berlin's."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    schedule_times.process_zone.cache_clear()
    yield
    monkeypatch.undo()
    time.tzset()
    schedule_times.process_zone.cache_clear()


def planned(app: Celery, times: Any) -> ScheduledJob:
    entry = ScheduleEntry(name="digest", task="send_digest", schedule=times, app=app)
    return jobs(app, {"digest": entry}, Settings())["digest"]


def stock(app: Celery, times: crontab) -> datetime:
    """Return when Celery's own beat would start it next after noon."""
    now, shown = NOON, schedule_times.clock_of(times)
    before, times.nowfun = times.nowfun, lambda: shown(now)
    last = times.now()
    while not (asked := times.is_due(last))[0]:
        now += timedelta(seconds=max(asked[1], 1))
    times.nowfun = before
    return now


NOWFUNS: dict[str, Callable[[], datetime] | None] = {
    "none": None,
    "moscow": lambda: datetime.now(MOSCOW),
    "utc": lambda: datetime.now(UTC),
    "naive utc": lambda: datetime.now(UTC).replace(tzinfo=None),
    "naive local": lambda: datetime.now(),
    "local": lambda: datetime.now().astimezone(),
}


@pytest.mark.usefixtures("in_berlin")
@pytest.mark.parametrize("nowfun", NOWFUNS)
@pytest.mark.parametrize("conf", [{}, {"timezone": "Asia/Tokyo"}, {"enable_utc": False}], ids=str)
def test_a_crontab_is_due_when_celerys_own_beat_says(app: Celery, nowfun: str, conf: dict[str, Any]) -> None:
    app.conf.update(conf)
    times = crontab(hour=8, minute=0, nowfun=NOWFUNS[nowfun], app=app)
    job = planned(app, times)
    assert upcoming(job.times, NOON, 1) == [stock(app, times)]
    if isinstance(job.times, Cron):  # and others can read it from the store
        assert upcoming(times_of(job.times.fingerprint), NOON, 3) == upcoming(job.times, NOON, 3)


@pytest.mark.parametrize(
    ("zone", "name"),
    [
        (timezone(timedelta(hours=3)), "UTC+03:00"),
        (timezone(timedelta(hours=3), "MSK"), "UTC+03:00"),
        (timezone(timedelta(hours=10), "EST"), "UTC+10:00"),  # in Sydney; America has one, too
        (timezone(-timedelta(hours=3, minutes=30)), "UTC-03:30"),
        (BERLIN, "Europe/Berlin"),
    ],
    ids=str,
)
def test_a_zone_without_a_name_is_stored_under_one(app: Celery, zone: tzinfo, name: str) -> None:
    app.conf.timezone = zone
    times = planned(app, crontab(hour=8, minute=0)).times
    assert times.text == f"0 8 * * * {name} dst=once"
    assert times_of(times.fingerprint) == times
    assert upcoming(times, NOON, 1)[0].astimezone(zone).hour == 8


@pytest.mark.usefixtures("in_berlin")
def test_the_hosts_own_zone_keeps_its_summer_time(app: Celery) -> None:
    """Celery 5.5 has its own class for that zone, without a name and with one offset for the whole year."""
    app.conf.timezone = LocalTimezone()
    job = planned(app, crontab(hour=8, minute=0))
    assert isinstance(job.times, Cron)
    assert job.times.zone == BERLIN
    hours = [upcoming(job.times, datetime(2026, month, 1, tzinfo=UTC), 1)[0].hour for month in (1, 7)]
    assert hours == [7, 6]
    assert "LocalTimezone" in job.former_fingerprint  # as earlier versions stored it


@pytest.mark.usefixtures("in_berlin")
def test_the_hosts_own_zone_is_found_by_its_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """A container may have its host's /etc/localtime without the zone's name."""
    monkeypatch.setattr(schedule_times, "_likely_names", lambda zone: iter(()))
    found = schedule_times.process_zone()
    assert [datetime(2026, 3, 29, hour, 59, tzinfo=UTC).astimezone(found).hour for hour in (0, 1)] == [1, 3]


def test_an_interval_by_the_clock_is_due_when_celery_says(app: Celery) -> None:
    """Counted from 1970, a day and a week would begin at midnight in UTC."""
    app.conf.timezone = "Asia/Kolkata"
    day = planned(app, schedule(timedelta(days=1), relative=True, app=app)).times
    assert upcoming(day, NOON, 1) == [datetime(2026, 12, 21, 18, 30, tzinfo=UTC)]
    week = planned(app, schedule(timedelta(days=7), relative=True, app=app)).times
    assert upcoming(week, NOON, 2) == [
        datetime(2026, 12, 27, 18, 30, tzinfo=UTC),
        datetime(2027, 1, 3, 18, 30, tzinfo=UTC),
    ]
    hour = planned(app, schedule(timedelta(hours=1), relative=True, app=app)).times
    assert upcoming(hour, NOON, 1) == [datetime(2026, 12, 21, 12, 30, tzinfo=UTC)]
    app.conf.timezone = "Europe/Berlin"
    del app.timezone
    assert planned(app, schedule(timedelta(hours=1), relative=True, app=app)).times.text == "every 3600 s"


def test_a_date_that_never_comes_is_refused(app: Celery) -> None:
    never = crontab(hour=0, minute=0, day_of_month=28, month_of_year=2)
    never.day_of_month, never._orig_day_of_month = {30, 31}, "30,31"  # newer Celery refuses it itself
    with pytest.raises(
        ConfigurationError, match=r"'digest' would never be due: .*=2 has a day_of_month='30,31'"
    ):
        planned(app, never)
    planned(app, crontab(hour=0, minute=0, day_of_month=29, month_of_year=2))
