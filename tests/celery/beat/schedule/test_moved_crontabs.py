"""A deploy that moves a crontab costs no period its run, and starts no second run to make up for it."""

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Any

import pytest
import time_machine

from jobguard import observe, schedules
from jobguard.jobs.times import Cron, cron, in_new_zone, latest, owed_run, times_of
from jobguard.operate.audited import Actor
from jobguard.runs.records.run import Verdict
from tests.celery.stage import START, Stage, job, operators, problems_of_jobs, work

HOUR = 3600  # START is a Tuesday, at 02:00


def deploy(
    stage: Stage, fields: str, hour: float, until: float | None = None, zone: str = "UTC", **policy: Any
) -> None:
    """Let a beat with this crontab lead from this hour on, and plan what is due `until` then."""
    stage.at((hour - 2) * HOUR)
    leader = stage.term(replace(job(**policy), times=cron(fields, zone)), registered=stage.now)
    for moment in (hour, until or hour):
        stage.at((moment - 2) * HOUR)
        leader.plan_due()


def sent(stage: Stage) -> list[str]:
    return [time[:5] for time, _, _ in stage.sent]


@pytest.mark.parametrize(
    ("old", "new", "added"), [("0 23 * * *", "0 3 * * *", 2), ("0 3 * * 5", "0 3 * * 2", -40)]
)
def test_a_job_that_is_moved_to_a_time_that_has_passed_runs_at_once(
    stage: Stage, old: str, new: str, added: int
) -> None:
    deploy(stage, old, added)
    deploy(stage, new, 12)
    assert sent(stage) == ["03:00"]
    assert [each.trigger for each in stage.open()] == ["catch-up"]


def test_an_owed_run_starts_no_later_than_catch_up_allows(stage: Stage) -> None:
    deploy(stage, "0 3 * * 5", -40)
    deploy(stage, "0 3 * * 1", 12)
    assert (sent(stage), [each.verdict for each in stage.done()]) == ([], [Verdict.MISSED])
    assert problems_of_jobs(stage) == ["missed"]


@pytest.mark.parametrize(("moved_at", "verdicts"), [(6, [Verdict.SKIPPED]), (12, [])])
def test_a_quarterly_job_does_not_run_again_in_its_new_zone(
    stage: Stage, moved_at: int, verdicts: list[Verdict]
) -> None:
    """jobguard has seen only the last of this year's four runs."""
    deploy(stage, "0 6 24 2,5,8,11 *", 2, until=5, zone="Europe/Berlin")
    work(stage)
    deploy(stage, "0 6 24 2,5,8,11 *", moved_at - 0.5, until=moved_at)
    assert sent(stage) == ["05:00"]
    assert [each.verdict for each in stage.done()] == [Verdict.RAN, *verdicts]
    assert problems_of_jobs(stage) == []


@pytest.mark.parametrize(
    ("old", "new", "zone", "expected"),
    [
        ("0 13 * * *", "0 9 * * *", "America/New_York", ["24 13", "25 14"]),
        ("0 23 * * *", "0 1 * * *", "Europe/Berlin", ["24 23", "26 00"]),
        ("0 3 * * *", "0 22 * * *", "America/New_York", ["24 03", "25 03"]),
        ("0 20 * * *", "0 6 * * *", "Europe/Berlin", ["24 20", "25 05"]),
    ],
    ids=["later that day", "the same day only in the new zone", "the same moment", "the next morning"],
)
def test_a_day_gets_one_run_if_the_time_changes_with_the_zone(
    stage: Stage, old: str, new: str, zone: str, expected: list[str]
) -> None:
    ran_at = int(old.split()[1])
    deploy(stage, old, 2, until=ran_at)
    work(stage)
    for hour in range(ran_at + 1, ran_at + 26):
        deploy(stage, new, hour - 0.5, until=hour, zone=zone)
        work(stage)
    assert [f"{each.nominal:%d %H}" for each in stage.done() if each.verdict == Verdict.RAN] == expected


@pytest.mark.parametrize(("fields", "hours"), [("0 8 * * *", 1), ("0 * * * *", None)])
def test_a_stored_crontab_does_not_repeat_its_fixed_time_in_utc(fields: str, hours: int | None) -> None:
    old, new = (times_of(cron(fields, zone).fingerprint) for zone in ("Europe/Berlin", "UTC"))
    assert isinstance(old, Cron)
    assert isinstance(new, Cron)
    reached = START.replace(hour=7)
    assert in_new_zone(old, new, reached) == (hours and reached + timedelta(hours=hours))


def test_a_new_time_that_is_still_ahead_runs(stage: Stage) -> None:
    """People try a job out by moving it to the next minute."""
    deploy(stage, "0 3 * * *", 2, until=3)
    deploy(stage, "0 12 * * *", 11.9, until=12)
    assert sent(stage) == ["03:00", "12:00"]


def test_a_day_that_has_had_its_run_gets_no_other_however_often_the_job_moves(stage: Stage) -> None:
    deploy(stage, "0 3 * * *", 2, until=3)
    for hour, fields in enumerate(("0 4 * * *", "0 23 * * *", "0 11 * * *", "0 1 * * *"), 12):
        deploy(stage, fields, hour)
    assert sent(stage) == ["03:00"]


def test_a_day_gets_one_run_however_often_the_job_moves(stage: Stage) -> None:
    for hour, fields in enumerate(("0 23 * * *", "0 22 * * *", "0 4 * * *", "0 21 * * *", "0 5 * * *"), 10):
        deploy(stage, fields, hour)
    assert sent(stage) == ["04:00"]


def test_a_run_that_is_not_caught_up_is_recorded(stage: Stage) -> None:
    deploy(stage, "0 23 * * *", 2, catch_up="none")
    deploy(stage, "0 3 * * *", 12, catch_up="none")
    (done,) = stage.done()
    assert (sent(stage), done.verdict, done.nominal.hour) == ([], Verdict.MISSED, 3)
    assert "crontab was moved" in done.reason


def test_a_new_job_owes_nothing_if_neither_time_was_ahead(stage: Stage) -> None:
    deploy(stage, "0 3 * * *", 10)
    deploy(stage, "0 4 * * *", 11)
    assert (sent(stage), stage.done()) == ([], [])


def test_a_new_job_whose_day_is_corrected_does_not_run_for_weeks_ago(stage: Stage) -> None:
    deploy(stage, "0 3 28 * *", 10)
    deploy(stage, "0 3 1 * *", 10.1)
    assert (sent(stage), stage.done()) == ([], [])


@pytest.mark.parametrize(
    ("fields", "old", "new"),
    [("0 0 1 * *", "Europe/Berlin", "UTC"), ("0 2 * * *", "UTC", "America/New_York")],
)
def test_another_zone_does_not_repeat_a_run(fields: str, old: str, new: str) -> None:
    now, before = START + timedelta(hours=14), cron(fields, old)
    last = latest(before, now)
    assert last
    assert (
        owed_run(before, cron(fields, new), [last], since=START.replace(2020), cursor=last, now=now) is None
    )


@pytest.mark.parametrize(
    ("added", "zones", "expected"),
    [
        (2, ["America/New_York"], ["24 08:00", "25 13:00"]),
        (2, ["America/New_York", "America/Chicago"], ["24 08:00", "25 14:00"]),
        (8.5, ["America/New_York"], ["24 13:00", "25 13:00"]),
    ],
    ids=["moved west", "moved twice", "corrected before its first run"],
)
def test_a_run_time_schedule_runs_once_at_each_local_time_if_its_zone_changes(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, added: float, zones: list[str], expected: list[str]
) -> None:
    def plan(*hours: float) -> None:
        for hour in hours:
            stage.at((hour - 2) * HOUR)
            stage.term(job("rare", 1000 * HOUR)).plan_due()

    monkeypatch.setattr("jobguard.operate.schedules.store_time", lambda _: stage.now)
    ann = Actor(by="ann", via="test", reason="a customer has moved")
    with operators(stage) as client:
        stage.at((added - 2) * HOUR)
        schedules.add(client, "digest", schedules.Definition(task="t", cron="0 8 * * *"), actor=ann)
        plan(max(added, 8), 9)
        for zone in zones:
            moved = schedules.Definition(task="t", cron="0 8 * * *", zone=zone)
            schedules.change(client, "digest", moved, actor=ann)
        with time_machine.travel(stage.now):
            assert f"{observe.schedule(client, 'digest').due_next:%d %H:%M}" in expected
    plan(13, 14, 37, 38)
    runs = sorted(each.nominal for each in (*stage.open("digest"), *stage.done("digest")))
    assert [f"{each:%d %H:%M}" for each in runs] == expected


@pytest.mark.parametrize(
    ("old", "new", "zone", "owed"),
    [
        ("40 * * * *", "10 * * * *", "UTC", "24 16:10"),
        ("5 * * * *", "10 * * * *", "UTC", None),
        ("40 * * * *", "50 * * * *", "UTC", None),
        ("0 9,17 * * *", "0 8,16 * * *", "UTC", "24 16:00"),
        ("0 9,15 * * *", "0 8,16 * * *", "UTC", None),
        ("0 3 * * 1", "0 3 * * 2", "UTC", None),
        ("0 3 28 * *", "0 3 2 * *", "UTC", "02 03:00"),
        ("0 3 1 * *", "0 3 2 * *", "UTC", None),
        ("0 3 1 12 *", "0 3 24 11 *", "UTC", "24 03:00"),
        ("* * * * *", "*/2 * * * *", "UTC", None),
        ("0 23 * * *", "0 1 * * *", "Asia/Tokyo", "24 16:00"),  # there, the next day has begun
        ("0 23 * * *", "0 1 * * *", "Asia/Bangkok", None),
    ],
)
def test_a_run_is_owed_if_its_period_has_had_too_few(old: str, new: str, zone: str, owed: str | None) -> None:
    now, before = datetime(2026, 11, 24, 16, 30, tzinfo=UTC), cron(old, zone)
    planned = [latest(before, now) or now]
    while len(planned) < 100 and planned[-1] > now - timedelta(days=60):
        planned.append(latest(before, planned[-1] - timedelta(seconds=1)) or now)
    found = owed_run(before, cron(new, zone), planned, since=START.replace(2020), cursor=planned[0], now=now)
    assert (found and f"{found:%d %H:%M}") == owed


# --- random changes ---

ZONES = ("UTC", "Europe/London", "Europe/Berlin", "America/Los_Angeles", "Asia/Kolkata", "Pacific/Auckland")
# Each kind of crontab has the format that names its period by the local time, and that period's days.
KINDS = {
    "{minute} {hour} * * *": ("%F", 1),
    "{minute} {hour},22 * * *": ("%F", 1),
    "{minute} {hour} * * {weekday}": ("%G %V", 7),
    "{minute} {hour} * * 1-5": ("%G %V", 7),
    "{minute} {hour} {day} * *": ("%Y %m", 31),
    "{minute} {hour} {day} 1,4,7,10 *": ("%Y", 366),
}


def between(times: Cron, after: datetime, until: datetime) -> list[datetime]:
    return list(takewhile(lambda each: each <= until, times.after(after)))


def change_at_random(stage: Stage, seed: int) -> None:
    """Another scheduler sends a job, jobguard takes it over, and a deploy changes its zone, times or both."""
    rng, name = random.Random(seed), f"job{seed}"
    kind = rng.choice(list(KINDS))
    period, length = KINDS[kind][0], timedelta(days=KINDS[kind][1])

    def fields() -> str:
        hour, day, weekday = rng.randrange(3, 22), rng.randint(1, 28), rng.randrange(7)
        return kind.format(minute=rng.choice((0, 30)), hour=hour, day=day, weekday=weekday)

    def by_period(times: Cron, moments: Iterable[datetime]) -> Counter[str]:
        return Counter(format(each.astimezone(times.zone), period) for each in moments)

    def lead(times: Cron, since: datetime, until: datetime) -> list[datetime]:
        stage.now, before = since, stage.open(name)
        leader = stage.term(replace(job(name), times=times), registered=START)
        for stage.now in (since, *between(times, since, until)):
            leader.plan_due()
        return [each.nominal for each in stage.open(name) if each not in before]

    old = cron(fields(), rng.choice(ZONES))
    new = cron(rng.choice((old.spelled, fields())), rng.choice(ZONES))
    # The hours after a run are the dangerous ones.
    changed = next(old.after(START + rng.uniform(0, 366) * timedelta(days=1)))
    changed += rng.random() * rng.choice((timedelta(hours=12), length))
    known = changed - rng.random() * length * rng.choice((0.01, 0.5, 1.5))
    first, last = changed - 3 * length, changed + 2 * length

    had = [*between(old, first, known), *lead(old, known, changed)]
    added = lead(new, changed, changed + length)
    assert all(each > changed - timedelta(days=1) for each in added), "it is too late to catch up"
    assert not between(new, changed + timedelta(days=1), changed + length) or added, "the job still runs"
    # A time that is still ahead runs if the deploy has named it. A run that is not known cannot be compared.
    may_repeat = new.fields != old.fields or not between(old, known, changed)
    got = by_period(old, had) + by_period(new, added)
    given = by_period(old, between(old, first, last)) | by_period(new, between(new, first, last))
    caught_up = by_period(new, (each for each in added if each <= changed))
    for each in caught_up if may_repeat else got:
        assert got[each] <= given[each], f"seed {seed}: {old.text} became {new.text} at {changed}"


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(40), marks=pytest.mark.slow),
        pytest.param(range(40, 600), marks=pytest.mark.release),
    ],
    ids=["few", "many"],
)
def test_no_period_gets_more_runs_than_the_old_or_the_new_crontab_gives_it(
    stage: Stage, seeds: range
) -> None:
    for seed in seeds:
        change_at_random(stage, seed)


def test_the_days_without_a_beat_are_missed_although_the_job_has_moved(stage: Stage) -> None:
    deploy(stage, "0 3 * * *", 2)
    deploy(stage, "0 4 * * *", 48 + 12)
    (missed,) = stage.done()
    assert (missed.verdict, missed.count, missed.nominal.day, missed.until.day) == (Verdict.MISSED, 2, 24, 25)
    assert [f"{each.nominal:%d %H:%M}" for each in stage.open()] == ["26 04:00"]


def test_a_run_that_was_due_in_the_deploy_is_not_missed_if_its_day_gets_another(stage: Stage) -> None:
    deploy(stage, "0 3 * * *", 2)
    deploy(stage, "0 4 * * *", 3.1, until=4)
    assert (sent(stage), stage.done()) == (["04:00"], [])


@pytest.mark.parametrize(
    ("fields", "sent_hours_ago", "problems"),
    [
        ("50 1 * * *", 24, ["missed"]),
        ("50 1 * * *", 0.1, []),
        ("50 1 * * *", 24 * 30, []),
        ("", 23, []),
        ("", 24.1, ["missed"]),
    ],
    ids=["due", "sent", "a leftover file", "an interval counts from its last run", "a due interval"],
)
def test_a_run_that_is_due_during_the_first_switch_is_missed(
    stage: Stage, fields: str, sent_hours_ago: float, problems: list[str]
) -> None:
    daily = replace(job(every_s=24 * HOUR), last_sent=START - timedelta(hours=sent_hours_ago))
    stage.term(replace(daily, times=cron(fields)) if fields else daily).plan_due()
    assert (sent(stage), problems_of_jobs(stage)) == ([], problems)


def test_the_first_switch_raises_no_alarm_for_a_frequent_job(stage: Stage) -> None:
    stage.term(replace(job(), last_sent=START - timedelta(seconds=200)))
    assert ([each.count for each in stage.done()], problems_of_jobs(stage)) == ([3], ["replaced"])


def test_correcting_a_new_run_time_schedule_starts_no_run(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.operate.schedules.store_time", lambda _: stage.now)
    ann = Actor(by="ann", via="test", reason="a typo")
    with operators(stage) as client:
        schedules.add(client, "digest", schedules.Definition(task="t", cron="0 11 * * *"), actor=ann)
        schedules.change(client, "digest", schedules.Definition(task="t", cron="0 1 * * *"), actor=ann)
    stage.term(job("rare", 1000 * HOUR)).plan_due()
    assert sent(stage) == []
