"""Schedules beside crontab and interval: once, solar, and a user's own, with jobguard and with stock beat."""

import pickle
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo

import celery.beat
import pytest
from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import BaseSchedule, crontab, schedstate, schedule, solar

import jobguard
from jobguard import observe
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.errors import ConfigurationError
from jobguard.jobs.polled import PollAnswer, Polled
from jobguard.jobs.times import At, due, next_look, times_of
from jobguard.settings import Settings
from tests.celery.stage import Stage, job, jobs, operators
from tests.harness.ports import REFUSING

NOON = datetime(2026, 6, 21, 12, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = [f"http://{REFUSING}"]
        yield app


def planned(app: Celery, times: Any, **policy: Any) -> ScheduledJob:
    entry = ScheduleEntry(name="digest", task="send_digest", schedule=times, app=app)
    return jobs(app, {"digest": entry}, Settings(jobs={"digest": policy}))["digest"]


class OfficeHours(BaseSchedule):  # type: ignore[misc]
    """A user's own schedule: every 20 minutes from 9 to 11. It says only when to ask again."""

    def is_due(self, last_run_at: datetime) -> Any:
        now = self.now()
        open_ = 9 <= now.hour < 11
        ran_lately = now - last_run_at < timedelta(minutes=20)
        return schedstate(is_due=open_ and not ran_lately, next=60)

    def __repr__(self) -> str:
        return "<office hours>"


# --- once ---


def test_once_is_due_once(app: Celery) -> None:
    times = planned(app, jobguard.at(NOON)).times
    assert times == At(NOON)
    assert list(times.after(NOON - DAY)) == [NOON]
    assert list(times.after(NOON)) == []
    assert times_of(times.fingerprint) == times
    assert times.text == "once, 2026-06-21T12:00:00Z"


def test_a_moment_without_a_zone_is_refused() -> None:
    with pytest.raises(ValueError, match="needs a time zone"):
        jobguard.at(datetime(2026, 6, 21))


@pytest.mark.covers("B13")
def test_a_job_that_is_due_once_is_planned_once_whoever_leads(stage: Stage) -> None:
    once = ScheduledJob("work", "t", At(stage.now + timedelta(seconds=90)), job().policy, 0)
    stage.term(once)
    stage.at(89)
    stage.term(once).plan_due()
    assert stage.sent == []
    for seconds in (90, 91, 200):
        stage.at(seconds)
        assert stage.term(once).plan_due() is None
    assert stage.sent == [("02:01:30", 1, 0)]


@pytest.mark.parametrize("away_s", [0, 3600, 2 * 86400])
def test_a_job_due_once_while_no_beat_led_is_caught_up_or_missed(stage: Stage, away_s: float) -> None:
    once = ScheduledJob("work", "t", At(stage.now + timedelta(seconds=90)), job().policy, 0)
    stage.term(once)
    stage.at(90 + away_s)
    stage.term(once).plan_due()
    assert len(stage.sent) == (1 if away_s < 86400 else 0)
    assert len(stage.sent) + len(stage.done()) == 1


@pytest.mark.covers("B13")
def test_the_same_config_under_stock_beat(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[str] = []
    monkeypatch.setattr(app, "send_task", lambda name, *args, **how: sent.append(name))
    now = NOON - timedelta(seconds=1)
    app.conf.beat_schedule = {
        "once": {"task": "t.once", "schedule": jobguard.at(NOON, nowfun=lambda: now)},
    }
    stock = celery.beat.Scheduler(app)
    stock.schedule["once"].last_run_at = now
    assert stock.tick() <= 1
    assert sent == []
    now = NOON + timedelta(seconds=1)
    for _ in range(3):
        stock._heap = None
        stock.tick()
    assert sent == ["t.once"]
    late = celery.beat.Scheduler(app)  # this beat started after the moment
    late.schedule["once"].last_run_at = now
    late.tick()
    assert sent == ["t.once"]


def test_a_moment_can_be_pickled_and_compared() -> None:
    assert pickle.loads(pickle.dumps(jobguard.at(NOON))) == jobguard.at(NOON)
    assert jobguard.at(NOON) != jobguard.at(NOON + DAY)
    assert len({jobguard.at(NOON), jobguard.at(NOON)}) == 1


# --- after a downtime ---


def test_beat_cron_starting_deadline_limits_what_is_caught_up(app: Celery) -> None:
    hourly = crontab(minute=0, app=app)
    away = (NOON, NOON + timedelta(minutes=70))
    assert planned(app, hourly).due(*away).starts == (NOON + timedelta(hours=1),)
    app.conf.beat_cron_starting_deadline = 300
    found = planned(app, hourly).due(*away)
    assert found.starts == ()
    assert found.missed[0].reason == "no beat led for more than 300 s after it was due"
    assert planned(app, schedule(3600, app=app)).due(*away).starts


# --- schedules that can only be polled ---


def test_solar_times_are_whole_seconds(app: Celery) -> None:
    times = planned(app, solar("sunset", 52.5, 13.4)).times
    evenings = list(islice(times.after(NOON), 3))
    assert [each.date().isoformat() for each in evenings] == ["2026-06-21", "2026-06-22", "2026-06-23"]
    assert all(each.hour == 19 and each.microsecond == 0 for each in evenings)
    assert times.text == "as solar says: <solar: sunset at latitude 52.5, longitude: 13.4>"
    with pytest.raises(ValueError, match="not known in advance"):
        times_of(times.fingerprint)


@pytest.mark.slow
@pytest.mark.covers("B13")
def test_every_beat_finds_the_same_times_whenever_it_looks(app: Celery) -> None:
    for own in (solar("sunset", 52.5, 13.4), OfficeHours()):
        times = planned(app, own).times
        found = []
        cursor = now = NOON
        while now < NOON + DAY:  # a beat that never sleeps too long
            for nominal in due(times, cursor, now).starts:
                found.append(cursor := nominal)
            look = next_look(times, cursor)
            assert look is not None
            assert look > now
            now = look
        times = planned(app, own).times
        late = due(times, NOON, NOON + DAY, catch_up=50)  # a beat that comes a day late
        assert list(late.starts) == [each for each in found if each <= NOON + DAY]
        assert found


@pytest.mark.slow
def test_a_users_own_schedule_is_due_when_it_says(app: Celery) -> None:
    times = planned(app, OfficeHours()).times
    assert [f"{each:%d %H:%M}" for each in islice(times.after(NOON), 7)] == [
        *("22 09:00", "22 09:20", "22 09:40", "22 10:00", "22 10:20", "22 10:40"),
        "23 09:00",
    ]


class Flag(BaseSchedule):  # type: ignore[misc]
    """A user's own schedule that asks a database every two seconds, and never reads a clock."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.asked = False, 0

    def is_due(self, last_run_at: datetime) -> Any:
        self.asked += 1
        return schedstate(is_due=self.up, next=2)

    def __repr__(self) -> str:
        return "<flag>"


def led(stage: Stage, leader: Planner, seconds: float) -> None:
    """Let a beat lead for so long, and wake up whenever it wants to."""
    end = stage.now + timedelta(seconds=seconds)
    while stage.now < end:
        upcoming = leader.plan_due()
        assert upcoming
        stage.now = max(stage.now + timedelta(milliseconds=50), min(upcoming, end))


@pytest.mark.slow
def test_a_schedule_that_reads_a_database_is_polled_as_often_as_it_says(stage: Stage, app: Celery) -> None:
    flag = Flag()
    own = ScheduledJob("work", "t", planned(app, flag).times, job().policy, 0)
    leader = stage.term(own)
    led(stage, leader, 3600)
    assert 1795 <= flag.asked <= 1805
    flag.up = True
    led(stage, leader, 2)
    flag.up = False
    led(stage, leader, 600)
    assert stage.sent == [("03:00:00", 1, 0)]
    assert stage.done() == []


def test_the_next_leader_polls_it_only_about_the_present(stage: Stage, app: Celery) -> None:
    flag = Flag()
    stage.term(ScheduledJob("work", "t", planned(app, flag).times, job().policy, 0)).plan_due()
    flag.up = True
    stage.at(3600.5)  # nobody has led for an hour
    asked = flag.asked
    stage.term(ScheduledJob("work", "t", planned(app, flag).times, job().policy, 0)).plan_due()
    assert flag.asked == asked + 1
    assert stage.sent == [("03:00:00", 1, 0)]
    assert stage.done() == []


@pytest.mark.slow
def test_an_answer_about_a_moment_is_final(stage: Stage, app: Celery) -> None:
    """This schedule reads both a clock and a flag. Setting the flag changes no earlier moment."""

    class Both(Flag):
        def is_due(self, last_run_at: datetime) -> Any:
            ran_lately = self.now() - last_run_at < timedelta(seconds=10)
            return schedstate(is_due=super().is_due(last_run_at).is_due and not ran_lately, next=2)

    both = Both()
    leader = stage.term(ScheduledJob("work", "t", planned(app, both).times, job().policy, 0))
    led(stage, leader, 300)
    both.up = True
    led(stage, leader, 15)
    assert stage.sent == [("02:05:00", 1, 0), ("02:05:10", 1, 0)]
    assert stage.done() == []


class Dirty(Flag):
    """As Saleor's schedules, this reads the clock for the wait, and a database for the answer."""

    def is_due(self, last_run_at: datetime) -> Any:
        left = 60 - (self.now() - last_run_at).total_seconds()
        return schedstate(is_due=super().is_due(last_run_at).is_due, next=left if left > 0 else 60)


@pytest.mark.parametrize("without_leader_s", [4, 600])
@pytest.mark.parametrize("successor", ["new", "led before", "deployed"])
def test_no_run_is_missed_because_a_database_has_changed_at_a_takeover(
    stage: Stage, app: Celery, successor: str, without_leader_s: int
) -> None:
    first, second = Dirty(), Dirty()
    jobs = [ScheduledJob("work", "t", planned(app, each).times, job().policy, 0) for each in (first, second)]
    if successor == "led before":
        led(stage, stage.term(jobs[1]), 100)
    led(stage, stage.term(jobs[0]), 1830)
    second.up, second.asked = True, 0
    stage.now += timedelta(seconds=without_leader_s)
    stage.term(replace(jobs[1], task="other") if successor == "deployed" else jobs[1]).plan_due()
    assert stage.done() == []
    assert stage.sent == [(f"{stage.now:%H:%M:%S}", 1, 0)]
    assert second.asked <= 2


def test_no_run_is_missed_if_the_same_beat_leads_again_after_an_outage(stage: Stage, app: Celery) -> None:
    dirty = Dirty()
    own = ScheduledJob("work", "t", planned(app, dirty).times, job().policy, 0)
    led(stage, stage.term(own), 100)
    dirty.up = True
    stage.at(700)
    stage.term(own).plan_due()
    assert (stage.sent, stage.done()) == ([("02:11:40", 1, 0)], [])


def test_a_schedule_that_reads_only_the_clock_is_caught_up_after_a_takeover(
    stage: Stage, app: Celery
) -> None:
    def own() -> ScheduledJob:
        return ScheduledJob("work", "t", planned(app, OfficeHours()).times, job().policy, 0)

    stage.at(6.5 * 3600)
    led(stage, stage.term(own()), 2400)  # until 09:10
    stage.at(8.2 * 3600)
    stage.term(own()).plan_due()
    assert [nominal for nominal, _, _ in stage.sent] == ["09:00:00", "10:00:00"]
    assert [f"{each.nominal:%H:%M:%S}" for each in stage.done()] == ["09:20:00", "09:40:00"]


def test_an_answer_survives_a_plan_that_failed(app: Celery) -> None:
    flag = Flag()
    times = planned(app, flag).times
    flag.up = True
    now = NOON + timedelta(seconds=9)
    assert due(times, NOON, now).starts == (now,)
    flag.up = False  # the schedule has answered once, and may have taken its row
    assert due(times, NOON, now + timedelta(minutes=1)).starts == (now,)
    assert next_look(times, NOON) == now
    assert next_look(times, now) == now + timedelta(seconds=62)


def test_a_polled_run_may_start_until_the_next_question_and_for_a_minute(stage: Stage, app: Celery) -> None:
    flag = Flag()
    own = ScheduledJob("work", "t", planned(app, flag).times, job().policy, 0)
    leader = stage.term(own)
    flag.up = True
    led(stage, leader, 2)
    assert [each.deadline for each in stage.open()] == [stage.open()[0].nominal + timedelta(minutes=1)]
    assert flag.asked == 2


def test_a_schedule_that_does_not_say_when_is_polled_each_minute(app: Celery) -> None:
    class Silent(Flag):
        def is_due(self, last_run_at: datetime) -> Any:
            return schedstate(is_due=False, next=None)

    times = planned(app, Silent()).times
    assert due(times, NOON, NOON).starts == ()
    assert next_look(times, NOON) == NOON + timedelta(minutes=1)


@pytest.mark.parametrize("nowfun", [None, lambda: datetime.now(ZoneInfo("Asia/Tokyo"))])
def test_a_users_own_schedule_sees_its_own_clock_or_the_apps(app: Celery, nowfun: Any) -> None:
    app.conf.timezone = "Asia/Tokyo" if nowfun is None else "Europe/Berlin"
    times = planned(app, OfficeHours(nowfun=nowfun, app=app)).times
    assert next(iter(times.after(NOON))) == datetime(2026, 6, 22, 0, tzinfo=UTC)


def test_all_times_of_a_day_without_a_beat_are_found() -> None:
    often = Polled("often", "often", lambda last, now: PollAnswer(now > last, 10))
    found = often.until(NOON, NOON + DAY)
    assert found == [NOON + timedelta(seconds=10 * n) for n in range(1, 8641)]


def test_a_schedule_without_a_next_time_is_not_asked_thousands_of_times_for_one_run() -> None:
    asked = []

    def campaign(last: datetime, now: datetime) -> PollAnswer:
        asked.append(now)
        return PollAnswer(last < NOON <= now, 5)

    times = Polled("campaign", "campaign", campaign)
    assert times.until(NOON - timedelta(seconds=5), NOON) == [NOON]
    assert [times.period(NOON) for _ in range(3)] == [None] * 3
    assert len(asked) < 110


def test_a_crontab_subclass_with_its_own_is_due_is_polled(app: Celery) -> None:
    class NotOnSundays(crontab):  # type: ignore[misc]
        def is_due(self, last_run_at: datetime) -> Any:
            state = super().is_due(last_run_at)
            return schedstate(state.is_due and self.now().weekday() != 6, state.next)

    times = planned(app, NotOnSundays(minute=0, hour=6, app=app)).times  # NOON is one
    assert next(iter(times.after(NOON - DAY))) == datetime(2026, 6, 22, 6, tzinfo=UTC)


def test_an_object_that_is_no_schedule_is_refused(app: Celery) -> None:
    class Odd:
        def is_due(self, last_run_at: datetime) -> Any:
            return True, 1

    entry = ScheduleEntry(name="odd", task="t", schedule=5, app=app)
    entry.schedule = Odd()
    with pytest.raises(
        ConfigurationError, match=r"'odd' has a schedule of type .*Odd, which is not a Celery"
    ):
        jobs(app, {"odd": entry}, Settings())


# --- end dates ---


@pytest.mark.covers("until")
@pytest.mark.parametrize("until", ["2026-11-24T03:03+01:00", datetime(2026, 11, 24, 2, 3, tzinfo=UTC)])
def test_a_job_ends_quietly(stage: Stage, app: Celery, until: Any) -> None:
    own = planned(app, schedule(60, app=app), until=until)
    for minute in (0, 1, 2, 3, 4, 600):
        stage.at(60 * minute)
        upcoming = stage.term(own).plan_due()
    assert [nominal for nominal, _, _ in stage.sent] == ["02:01:00", "02:02:00"]
    assert (upcoming, stage.done("digest")) == (None, [])
    stored = stage.schedule("digest")
    assert stored
    assert "until" not in stored.policy  # version 0.1.0 rejects policies that it does not know
    with operators(stage) as client:
        assert [each for each in observe.late(client).items if each.state == "not planned"] == []


@pytest.mark.parametrize("until", ["2027-01-01", datetime(2027, 1, 1), "soon", 5])
def test_an_end_date_needs_a_time_and_an_offset(app: Celery, until: Any) -> None:
    with pytest.raises(ConfigurationError, match="a time with its offset is needed"):
        planned(app, schedule(60, app=app), until=until)
