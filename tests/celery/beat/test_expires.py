"""A relative `expires` counts from the planned time, and runs wait for a worker until it is over."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from jobguard import schedules
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.jobs.message_times import timing_of
from jobguard.runs import claims
from jobguard.runs.records.run import Verdict
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, finish, job, operators
from tests.harness.beats import beats
from tests.harness.workers import Bench, until

WEEK = 604_800


def expiring(expires: Any, **how: Any) -> ScheduledJob:
    options = {"expires": expires}
    return replace(job(**how), timing=timing_of(options), plain=PlainMessage(options=options))


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def lead(stage: Stage, leader: Planner, *minutes: int) -> None:
    for minute in minutes:
        stage.at(60 * minute)
        leader.plan_due()
        stage.recover(leader)


@pytest.mark.parametrize(
    ("planned", "expires", "deadline"),
    [
        pytest.param(expiring(WEEK), at(WEEK), at(WEEK), id="long"),
        pytest.param(expiring(110), at(110), at(110), id="just long enough"),
        pytest.param(expiring(90), None, at(140), id="too little is left, so it counts from the sending"),
        pytest.param(expiring(10), None, at(110), id="short"),
        pytest.param(expiring(WEEK, start_deadline=300), at(WEEK), at(300), id="start_deadline stays"),
        pytest.param(expiring(200, start_deadline=300), None, at(300), id="before start_deadline"),
        pytest.param(expiring(3600, overlap="queue-one"), None, at(86_450), id="it may wait for a day"),
        pytest.param(expiring(at(WEEK)), None, at(110), id="absolute"),
    ],
)
def test_a_run_that_is_planned_50_s_late(
    planned: ScheduledJob, expires: datetime | None, deadline: datetime
) -> None:
    record = planned.opened(START, at(50), several=False, planner="")
    assert (record.expires, record.deadline) == (expires, deadline)


def test_each_run_that_is_caught_up_expires_by_its_own_time(stage: Stage) -> None:
    lead(stage, stage.term(expiring(WEEK, catch_up={"all": 5})), 3)
    assert [each.expires for each in stage.open()] == [at(WEEK + 60 * minute) for minute in (1, 2, 3)]


def test_all_runs_that_waited_for_a_worker_run_one_after_the_other(stage: Stage) -> None:
    stage.fleet.state = Workers.NONE
    leader = stage.term(expiring(WEEK))
    lead(stage, leader, 1, 2, 3, 4)
    stage.at(290)
    for minute in (1, 2, 3, 4, 5):
        assert len(stage.sent) == minute, "a second pool process would skip a further message"
        claimed = stage.claim(minute)
        assert claimed.open.record.expires == at(WEEK + 60 * minute)
        if minute == 4:  # the next run is due while the last of those that waited is running
            lead(stage, leader, 5)
        finish(stage, claimed)
        stage.recover(leader)
    assert [each.verdict for each in stage.done()] == [Verdict.RAN] * 5
    lead(stage, leader, 6)
    assert [each.overlap for each in stage.open()] == ["skip"]


def test_a_run_waits_no_longer_than_it_expires(stage: Stage) -> None:
    stage.fleet.state = Workers.NONE
    lead(stage, stage.term(expiring(150)), *range(1, 7))
    assert [(each.nominal, each.verdict) for each in stage.done()] == [
        (at(60 * minute), Verdict.LATE) for minute in (1, 2, 3)
    ]


def test_a_job_that_is_slower_than_its_period_still_skips_runs(stage: Stage) -> None:
    """Otherwise one outage of the workers would start a backlog that grows for a week."""
    stage.fleet.state = Workers.NONE
    leader = stage.term(expiring(WEEK))
    lead(stage, leader, 1, 2)
    stage.at(130)
    stage.claim(1)
    lead(stage, leader, 3, 4, 5)
    assert [each.overlap for each in stage.open()] == ["skip", "wait", "wait"]
    assert [each.verdict for each in stage.done()] == [Verdict.SKIPPED] * 2


@pytest.mark.parametrize(
    "planned", [expiring(30), expiring(WEEK, overlap="allow"), expiring(WEEK, start_deadline=600)]
)
def test_the_runs_of_other_jobs_are_sent_at_once(stage: Stage, planned: ScheduledJob) -> None:
    leader = stage.term(planned)
    for minute in (1, 2):
        stage.at(60 * minute)
        leader.plan_due()
    assert len(stage.sent) == 2


def test_runs_that_are_due_faster_than_they_are_handed_over_do_not_wait(stage: Stage) -> None:
    leader = stage.term(expiring(WEEK, every_s=1))
    for second in (1, 2):
        stage.at(second)
        leader.plan_due()
    assert len(stage.sent) == 2


def test_runs_that_a_worker_without_jobguard_takes_hold_up_nothing(stage: Stage) -> None:
    stage.fleet.state = Workers.MIXED
    lead(stage, stage.term(expiring(WEEK)), 1, 2, 3, 4)
    assert len(stage.sent) == 4
    assert [each.verdict for each in stage.done()] == [Verdict.UNCLAIMED] * 2


def test_a_rerun_keeps_the_expiry(stage: Stage) -> None:
    leader = stage.term(expiring(WEEK, reruns=1))
    lead(stage, leader, 1)
    stage.claim(1)
    stage.lapse(1)
    stage.at(100)
    stage.recover(leader)
    assert [(each.n, each.expires) for each in stage.open()] == [(2, at(WEEK + 60))]


def test_a_run_whose_message_came_before_its_turn_keeps_the_expiry(stage: Stage) -> None:
    lead(stage, stage.term(expiring(WEEK, overlap="allow")), 1, 2)
    stage.claim(1)
    waiting = stage.reject(2).waiting
    assert waiting
    claims.wait(stage.keys, waiting).send(stage.client)
    assert [(each.published, each.expires) for each in stage.open()][1] == (0, at(WEEK + 120))


def test_a_backfilled_run_expires_by_its_own_time(stage: Stage) -> None:
    stage.term(expiring(WEEK))
    start = datetime.now(UTC) - timedelta(hours=1)
    ann = schedules.Actor(by="ann", via="test", reason="")
    with operators(stage) as client:
        schedules.backfill(client, "work", start, start + timedelta(minutes=2), count=2, actor=ann)
    assert [each.expires for each in stage.open()] == [
        each.nominal + timedelta(weeks=1) for each in stage.open()
    ]


@pytest.mark.slow
def test_a_worker_with_two_processes_runs_all_that_waited_and_each_knows_its_time(bench: Bench) -> None:
    with beats(bench) as found:
        found.start(TEST_SCHEDULE={"work": 2.0}, TEST_OPTIONS={"expires": WEEK}, TEST_TTL="20")
        until(lambda: len(found.opened()) >= 3, "three runs wait")
        waited = {each.nominal for each in found.opened()}
        assert len(found.messages()) == 1
        bench.worker("-c", "2", app="tests.celery.beat_app", TEST_GUARD="1", TEST_TTL="20")
        until(lambda: len(bench.journal()) >= len(waited), "as many have run")
    derived = [datetime.fromisoformat(each["expires"]) - timedelta(weeks=1) for each in bench.journal()]
    assert derived[: len(waited)] == sorted(waited)
