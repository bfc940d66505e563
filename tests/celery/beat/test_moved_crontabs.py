"""A deploy that moves a crontab costs no period its run, and starts no second run to make up for it."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from jobguard.jobs.times import cron, latest, owed_run
from jobguard.runs.records.run import Verdict
from tests.celery.stage import START, Stage, job

HOUR = 3600  # START is a Tuesday, at 02:00


def deploy(stage: Stage, fields: str, hour: float, until: float | None = None, **policy: Any) -> None:
    """Let a beat with this crontab lead from this hour on, and plan what is due `until` then."""
    stage.at((hour - 2) * HOUR)
    leader = stage.term(replace(job(**policy), times=cron(fields)), registered=stage.now)
    for moment in (hour, until or hour):
        stage.at((moment - 2) * HOUR)
        leader.plan_due()


def sent(stage: Stage) -> list[str]:
    return [time[:5] for time, _, _ in stage.sent]


@pytest.mark.parametrize(
    ("old", "new", "added"), [("0 23 * * *", "0 3 * * *", 2), ("0 3 * * 5", "0 3 * * 1", -40)]
)
def test_a_job_that_is_moved_to_a_time_that_has_passed_runs_at_once(
    stage: Stage, old: str, new: str, added: int
) -> None:
    deploy(stage, old, added)
    deploy(stage, new, 12)
    assert sent(stage) == ["03:00"]
    assert [each.trigger for each in stage.open()] == ["catch-up"]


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
