"""A past window is planned again: counted, confirmed, and run beside the runs of the first time."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from jobguard import schedules
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.observe import NotFound
from jobguard.operate.audited import Actor
from jobguard.runs.records.run import Verdict
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, finish, job, operators

ANN = Actor(by="ann", via="test", reason="the import was wrong")
HOUR = timedelta(hours=1)
LONG_AGO = START - timedelta(days=365)


@pytest.fixture
def operator(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        yield client


def test_the_window_is_counted_and_nothing_is_planned(stage: Stage, operator: Client) -> None:
    stage.term(job(every_s=60))
    window = schedules.preview_backfill(operator, "work", LONG_AGO, LONG_AGO + HOUR)
    last = LONG_AGO + timedelta(minutes=59)
    assert (window.count, window.first, window.last, window.overlap) == (60, LONG_AGO, last, "wait")
    assert (
        schedules.preview_backfill(operator, "work", LONG_AGO + timedelta(seconds=1), LONG_AGO + HOUR).count
        == 59
    )
    assert stage.open() == []


@pytest.mark.covers("B12")
def test_backfilled_runs_run_one_after_the_other_and_move_no_cursor(stage: Stage, operator: Client) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    finish(stage, stage.claim(1))
    cursor = stage.client.get(stage.keys.cursor("work"))
    start, end = START + timedelta(seconds=60), START + timedelta(seconds=180)
    for again in (1, 2):
        planned = schedules.backfill(operator, "work", start, end, count=2, actor=ANN)
        shift = timedelta(microseconds=again)
        assert [each.nominal for each in planned] == [start + shift, start + timedelta(minutes=1) + shift]
    stage.now = datetime.now(UTC)
    stage.sent.clear()
    for _ in range(3):
        stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    assert {(each.trigger, each.overlap) for each in stage.open()} == {("backfill", "wait")}
    assert stage.client.get(stage.keys.cursor("work")) == cursor
    assert [each.verdict for each in stage.done()] == [Verdict.RAN]
    assert [each.after for each in stage.audits()] == [
        f"1 to 2 of 2: 2026-11-24T02:01:00.00000{again}Z to 2026-11-24T02:02:00.00000{again}Z"
        for again in (1, 2)
    ]


@pytest.mark.covers("C11")
def test_a_backfilled_run_on_an_unguarded_worker_has_its_time_to_start(
    stage: Stage, operator: Client
) -> None:
    """It was due long ago. A guarded worker may still take its message, so it must not end at once."""
    leader = stage.term(job(start_deadline=20))
    schedules.backfill(operator, "work", LONG_AGO, LONG_AGO + timedelta(minutes=2), count=2, actor=ANN)
    stage.now = datetime.now(UTC)
    stage.fleet.state = Workers.MIXED
    for later_s, sent in (0, 1), (0, 1), (15, 1), (10, 1), (0, 2):
        stage.now += timedelta(seconds=later_s)
        stage.recover(leader)
        assert len(stage.sent) == sent
    assert [each.verdict for each in stage.done()] == [Verdict.UNCLAIMED]


def test_a_run_that_has_started_once_waits_for_no_earlier_run(stage: Stage, operator: Client) -> None:
    """Otherwise a rerun and an earlier run wait for each other, and neither is sent for a day."""
    leader = stage.term(job(overlap="queue-one", reruns=1))
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    stage.claim(1)
    schedules.backfill(operator, "work", LONG_AGO, LONG_AGO + timedelta(minutes=1), count=1, actor=ANN)
    stage.lapse(1)
    stage.now = datetime.now(UTC) + timedelta(seconds=1)
    stage.recover(leader)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:01:00", 2, 0)]
    finish(stage, stage.claim(1, n=2))
    stage.recover(leader)
    assert stage.sent[2:] == [("02:00:00", 1, 0)]


def test_backfilled_runs_keep_the_jobs_policies_and_may_wait_a_day(stage: Stage, operator: Client) -> None:
    stage.term(job(overlap="allow", start_deadline=5, reruns=2))
    schedules.backfill(operator, "work", LONG_AGO, LONG_AGO + HOUR, count=60, actor=ANN)
    opened = stage.open()
    assert {(each.overlap, each.reruns) for each in opened} == {("allow", 2)}
    assert all(each.deadline and each.deadline > datetime.now(UTC) + 23 * HOUR for each in opened)
    assert len(opened) == 60
    assert len(stage.audits()) == 2


def test_an_interval_of_odd_microseconds_may_be_repeated_twice(stage: Stage, operator: Client) -> None:
    stage.term(job(every_s=3000.000_3))
    window = schedules.preview_backfill(operator, "work", LONG_AGO, LONG_AGO + HOUR)
    assert (window.count, window.first and window.first.microsecond % 1000) == (1, 200)
    for again in (1, 2):
        (planned,) = schedules.backfill(operator, "work", LONG_AGO, LONG_AGO + HOUR, count=1, actor=ANN)
        assert planned.nominal == window.first + timedelta(microseconds=again)


def test_a_backfill_with_another_count_than_was_shown_plans_nothing(stage: Stage, operator: Client) -> None:
    stage.term()
    with pytest.raises(schedules.NotConfirmed, match="holds 60 runs, and 59 were confirmed"):
        schedules.backfill(operator, "work", LONG_AGO, LONG_AGO + HOUR, count=59, actor=ANN)
    assert stage.open() == []


@pytest.mark.parametrize(
    ("start", "end", "text"),
    [
        (LONG_AGO, LONG_AGO, "its start before its end"),
        (LONG_AGO, datetime(2199, 1, 1, tzinfo=UTC), "a window in the past"),
        (LONG_AGO, LONG_AGO + 100 * HOUR, "more than 1000 runs"),
    ],
)
def test_a_window_that_cannot_be_backfilled_is_refused(
    stage: Stage, operator: Client, start: datetime, end: datetime, text: str
) -> None:
    stage.term()
    with pytest.raises(ConfigurationError, match=text):
        schedules.preview_backfill(operator, "work", start, end)
    with pytest.raises(NotFound):
        schedules.preview_backfill(operator, "wrok", LONG_AGO, LONG_AGO + HOUR)
