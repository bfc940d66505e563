"""Processes that add a job at different moments agree on its name and on its planned times."""

import random
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from functools import partial
from importlib.metadata import version
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.interval import IntervalTrigger

from jobguard.apscheduler.job_names import Name, name_of
from jobguard.apscheduler.known_jobs import KnownJob
from jobguard.apscheduler.timetable import Timetable, anchored
from jobguard.errors import ConfigurationError
from tests.harness.seeds import SEED

BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2027, 3, 20, 10, 17, 3, 250_000, UTC)
HOUR = timedelta(hours=1)


def hourly(start: datetime, **more: Any) -> IntervalTrigger:
    return IntervalTrigger(hours=1, start_date=start, timezone=BERLIN, **more)


@pytest.mark.parametrize(
    ("start", "first"),
    [
        (NOW + HOUR, "03-20 11:00:00"),  # APScheduler's default
        (NOW, "03-20 11:00:00"),
        (NOW + 5 * HOUR, "03-20 16:00:00"),  # a delay is kept
        (NOW.replace(microsecond=0) - 9 * HOUR, "03-20 11:17:03"),  # and so is a chosen anchor
        (NOW.replace(minute=45, second=0), "03-20 10:45:00"),  # also if its microseconds were forgotten
        (NOW + 0.8 * HOUR, "03-20 12:00:00"),  # never before its start
    ],
)
def test_an_interval_gets_a_common_anchor(start: datetime, first: str) -> None:
    trigger = anchored(hourly(start), NOW)
    assert f"{trigger.get_next_fire_time(None, NOW).astimezone(UTC):%m-%d %H:%M:%S}" == first
    assert anchored(trigger, NOW + 30 * HOUR) is trigger


@pytest.mark.parametrize("delay", [0 * HOUR, HOUR], ids=["now", "default"])
def test_a_start_that_is_round_by_chance_is_not_taken_for_chosen(delay: timedelta) -> None:
    began = NOW.replace(minute=15, second=0)
    assert anchored(hourly(began + delay), began + timedelta(seconds=2)).start_date.minute == 0


AUTUMN = pytest.param(
    NOW.replace(month=10, day=25),
    marks=pytest.mark.skipif(
        version("apscheduler") == "3.11.0",
        reason="APScheduler's own triggers fire in the past, after a repeated hour or an old start date",
    ),
)


@pytest.mark.parametrize("now", [NOW, AUTUMN], ids=["spring", "autumn"])
@pytest.mark.parametrize(
    "make",
    [
        partial(CronTrigger, hour=4, minute=30, timezone=BERLIN),
        partial(CronTrigger, minute="*/45", timezone=BERLIN),
        partial(CalendarIntervalTrigger, days=2, hour=9, start_date=date(2027, 3, 21), timezone=BERLIN),
        lambda **more: OrTrigger([CronTrigger(hour=each, timezone=BERLIN) for each in (5, 17)], **more),
    ],
    ids=["daily", "often", "calendar", "or"],
)
def test_jitter_is_no_part_of_a_planned_time(make: Callable[..., Any], now: datetime) -> None:
    """The days include a change of the clocks."""
    random.seed(SEED)  # APScheduler draws from it
    plain, jittery = make(), make(jitter=600)
    timetable = Timetable(jittery, now)
    planned, fired, end = None, None, now + timedelta(days=10)
    while now < end:
        planned, fired = plain.get_next_fire_time(planned, now), jittery.get_next_fire_time(fired, now)
        assert timetable.planned(fired) == timetable.after(now) == planned.astimezone(UTC)
        now = fired.astimezone(UTC)
    assert timetable.text == Timetable(plain, now).text


def test_only_a_time_that_the_program_chose_is_a_run_of_its_own() -> None:
    noon, minute = NOW.replace(hour=12, minute=0, second=0, microsecond=0), timedelta(minutes=1)
    run_of = partial(KnownJob("job", first=NOW).run_of, timetable=Timetable(hourly(NOW, jitter=600), NOW))
    assert run_of(NOW, catches_up=False) == (NOW, True)
    assert run_of(noon + 3 * minute, catches_up=False) == (noon, False)
    assert run_of(noon + 4 * minute, catches_up=False) == (noon + 4 * minute, False)  # by hand, after its run
    assert run_of(noon + 3 * HOUR + 25 * minute, catches_up=True) == (noon + 3 * HOUR, False)


def test_an_interval_inside_another_trigger_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="give the interval a job of its own"):
        Timetable(OrTrigger([CronTrigger(hour=1), hourly(NOW)]), NOW)


def send(*_: object, **__: object) -> None: ...


class Mailer:
    def send(self) -> None: ...


def name(function: Any = send, trigger: str = "interval", **how: Any) -> Name:
    return name_of(BackgroundScheduler().add_job(function, trigger, **how))


def test_a_job_without_an_id_is_named_by_function_arguments_and_trigger() -> None:
    def all_names() -> list[Name]:
        return [
            *(name(hours=1), name(hours=2), name(trigger="cron", hour=1), name(print, hours=1)),
            *(name(args=[1]), name(args=["1"]), name(kwargs={"to": ["a"]}), name(kwargs={"to": ["b"]})),
            *(name(partial(send, 1)), name(partial(send, 2))),
            *(name(trigger="date", run_date=NOW), name(trigger="date", run_date=NOW + HOUR)),
        ]

    assert all_names() == all_names()
    assert len(set(all_names())) == len(all_names())
    assert not any(each.is_guess for each in all_names())
    assert name().text.startswith(f"{__name__}.send-")
    assert name(id="digest", args=[object()]) == Name("digest")


@pytest.mark.parametrize(
    "job",
    [lambda: {"args": [object()]}, lambda: {"function": Mailer().send}, lambda: {"function": lambda: send()}],
)
def test_objects_make_a_name_a_guess(job: Callable[[], dict[str, Any]]) -> None:
    assert name(**job()) == name(**job())
    assert name(**job()).is_guess
    one_off = partial(name, trigger="date", run_date=NOW)
    assert one_off(**job()) != one_off(**job())  # two requests, each with its own object
