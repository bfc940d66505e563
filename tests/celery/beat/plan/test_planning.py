"""Which due runs start, and which wait, are skipped or are missed."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import pytest

from jobguard import schedules
from jobguard.celery.beat.leader_store import Stale
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.send.sending import Sent
from jobguard.jobs.message_times import Timing
from jobguard.observe.wording import why_ended
from jobguard.runs import claims
from jobguard.runs.backlog import backlog_of
from jobguard.runs.claims import Claimed
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, Verdict
from jobguard.runs.records.schedule import Control
from tests.celery.stage import (
    ANN,
    START,
    Stage,
    finish,
    job,
    operators,
    pause,
    problems_of_jobs,
)

# --- catching up and overlap ---


@pytest.mark.covers("start_deadline")
def test_a_start_deadline_holds_for_catching_up_too(stage: Stage) -> None:
    stage.term(job(start_deadline=5))
    stage.at(70)
    stage.term(job(start_deadline=5)).plan_due()
    assert stage.sent == []
    assert [each.reason for each in stage.done()] == ["no beat led before its start_deadline"]


@pytest.mark.parametrize("policy", [{}, {"start_deadline": 5}])
@pytest.mark.parametrize(("slow_s", "why"), [(0, "waiting for the broker"), (3600, "held up")])
def test_a_leader_that_misses_runs_does_not_say_that_no_beat_led(
    stage: Stage, policy: dict[str, Any], slow_s: int, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.send.dispatcher._SLOW_S", slow_s)
    leader = stage.term(job(**policy))
    for seconds in (60, 190):
        stage.at(seconds)
        leader.plan_due()
    reasons = {why_ended(done).partition(" when")[0] for done in stage.done()}
    assert reasons == {f"Missed: the leading beat was {why}"}


def test_a_run_keeps_the_error_of_a_silent_broker(stage: Stage) -> None:
    leader = stage.term()
    stage.broker = Sent.UNANSWERED
    stage.error = "timed out"
    stage.at(60)
    leader.plan_due()
    assert [(run.send_error, leader.dispatcher.maybe_sent(run)) for run in stage.open()] == [
        ("timed out", True)
    ]


def test_runs_that_wait_behind_a_failed_message_name_its_error(stage: Stage) -> None:
    leader = stage.term(job("a"), job("b"), job("often", 2))
    stage.broker = Sent.NO
    stage.error = "memory alarm"
    for seconds in (60, 62):
        stage.at(seconds)
        leader.plan_due()
    assert len(stage.tried) == 1
    assert [stage.open(name)[-1].send_error for name in ("a", "b", "often")] == ["memory alarm"] * 3


@pytest.mark.covers("catch_up", "P6")
def test_caught_up_runs_run_one_after_the_other(stage: Stage) -> None:
    """With overlap skip, the second run would otherwise skip itself, because the first is running."""
    jobs = job(catch_up={"all": 3})
    stage.term(jobs)
    stage.at(60 * 3 + 10)
    leader = stage.term(jobs)
    leader.plan_due()
    assert stage.sent == []
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    claimed = stage.claim(1)
    stage.recover(leader)
    finish(stage, claimed)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]


def test_a_run_that_has_joined_a_backlog_is_sent_in_its_turn_and_is_no_problem(stage: Stage) -> None:
    hourly = job(every_s=3600, catch_up={"all": 2})
    stage.term(hourly)
    stage.at(60 * 170)
    leader = stage.term(hourly)
    leader.plan_due()
    stage.recover(leader)
    claimed = stage.claim(60)
    stage.at(60 * 180)
    leader.plan_due()
    refused = stage.reject(180)
    assert refused.waiting
    joined = backlog_of(stage.keys, hourly.name).send(stage.client).admit(refused.waiting.record, stage.now)
    claims.wait(stage.keys, refused.waiting, joined).send(stage.client)
    for minute, following in ((205, 120), (238, 180)):
        stage.at(60 * minute)
        stage.recover(leader)
        finish(stage, claimed)
        stage.recover(leader)
        assert problems_of_jobs(stage) == []
        claimed = stage.claim(following)
    finish(stage, claimed)
    assert [time[:2] for time, _, _ in stage.sent] == ["03", "05", "04", "05"]
    assert ([each.verdict for each in stage.done()], problems_of_jobs(stage)) == ([Verdict.RAN] * 3, [])


def line_up_behind_a_catch_up(stage: Stage, **how: Any) -> tuple[Planner, Claimed]:
    """The run of 04:00 catches up, and that of 05:00 waits for it."""
    hourly = replace(job(every_s=3600), **how)
    stage.term(hourly)
    stage.at(60 * 170)
    leader = stage.term(hourly)
    leader.plan_due()
    claimed = stage.claim(120)
    stage.at(60 * 180)
    leader.plan_due()
    waiting = stage.reject(180).waiting
    assert waiting
    joined = backlog_of(stage.keys, hourly.name).send(stage.client).admit(waiting.record, stage.now)
    claims.wait(stage.keys, waiting, joined).send(stage.client)
    stage.sent.clear()
    return leader, claimed


def test_a_run_that_is_due_between_two_runs_of_a_backlog_does_not_overtake_it(stage: Stage) -> None:
    leader, claimed = line_up_behind_a_catch_up(stage)
    stage.at(60 * 240)
    stage.recover(leader)
    finish(stage, claimed)
    leader.plan_due()
    for minute in (180, 240):
        stage.recover(leader)
        finish(stage, stage.claim(minute))
    assert ([time[:2] for time, _, _ in stage.sent], problems_of_jobs(stage)) == (["05", "06"], [])


def test_a_backlog_that_no_worker_takes_does_not_grow(stage: Stage) -> None:
    leader, claimed = line_up_behind_a_catch_up(stage)
    finish(stage, claimed)
    stage.recover(leader)
    stage.at(60 * 240)
    leader.plan_due()
    assert [each.overlap for each in stage.open()] == ["wait", "wait"]
    stage.at(60 * 301)
    leader.plan_due()
    stage.recover(leader)
    assert [each.nominal.hour for each in stage.open()] == [5, 7]


def test_a_run_waits_in_a_backlog_only_until_its_message_would_expire(stage: Stage) -> None:
    leader, _ = line_up_behind_a_catch_up(stage, timing=Timing(expires=timedelta(seconds=9)))
    stage.recover(leader)
    stage.at(60 * 200)
    stage.recover(leader)
    assert [(each.nominal.hour, each.verdict) for each in stage.done()][-1] == (5, Verdict.LATE)


def test_a_pause_skips_the_runs_of_a_backlog(stage: Stage) -> None:
    leader, claimed = line_up_behind_a_catch_up(stage)
    with operators(stage) as client:
        schedules.pause(client, "work", actor=ANN)
    leader.reload_jobs("work")
    finish(stage, claimed)
    stage.recover(leader)
    last = stage.done()[-1]
    assert (stage.sent, last.nominal.hour, last.verdict, last.ground) == (
        [],
        5,
        Verdict.SKIPPED,
        Ground.PAUSED,
    )
    assert (stage.open(), problems_of_jobs(stage)) == ([], ["paused"])


@pytest.mark.covers("overlap", "P10")
def test_queue_one_lets_one_wait_and_skips_the_rest(stage: Stage) -> None:
    leader = stage.term(job(overlap="queue-one"))
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    claimed = stage.claim(1)
    for minute in (2, 3):
        stage.at(60 * minute)
        leader.plan_due()
        stage.recover(leader)
    assert [(each.verdict, each.nominal.minute) for each in stage.done()] == [(Verdict.SKIPPED, 3)]
    assert stage.sent == [("02:01:00", 1, 0)]
    finish(stage, claimed)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]


def test_a_queued_run_may_wait_longer_than_a_period(stage: Stage) -> None:
    leader = stage.term(job(overlap="queue-one"))
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    claimed = stage.claim(1)
    for seconds in range(60, 60 * 4, 15):
        stage.at(seconds)
        leader.plan_due()
        stage.recover(leader)
    finish(stage, claimed)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]


# --- pauses ---


def test_a_paused_job_starts_nothing_and_says_why(stage: Stage) -> None:
    leader = stage.term()
    with operators(stage) as client:
        schedules.pause(client, "work", actor=ANN)
    stage.at(60)
    with pytest.raises(Stale):  # the plan compares the control, so the pause holds before it is read
        leader.plan_due()
    leader.begin()
    leader.plan_due()
    assert (stage.sent, stage.open()) == ([], [])
    (done,) = stage.done()
    assert done.verdict is Verdict.SKIPPED
    assert done.read_reason() == (Ground.PAUSED, "the job was paused by ann: the mail server moves")


@pytest.mark.parametrize(("until", "resumed"), [(None, (70, 121)), (START + timedelta(minutes=70), (121,))])
def test_runs_due_in_a_pause_are_skipped_though_no_beat_led_then(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, until: datetime | None, resumed: tuple[int, ...]
) -> None:
    """A second or late resume does not make the pause longer."""
    monkeypatch.setattr("jobguard.operate.controls.store_time", lambda _: stage.now)
    hourly = job(every_s=3600, catch_up={"all": 2})
    stage.term(hourly)
    with operators(stage) as client:
        schedules.pause(client, "work", actor=ANN, until=until)
        for minute in resumed:
            stage.at(60 * minute)
            schedules.resume(client, "work", actor=ANN)
    stage.term(hourly).plan_due()
    assert [each.nominal.hour for each in stage.open()] == [4]
    assert [(each.verdict, each.nominal.hour) for each in stage.done()] == [(Verdict.SKIPPED, 3)]


def verdict_of_each_minute(stage: Stage) -> list[Verdict]:
    spans = ((each.verdict, (each.until or each.nominal) - each.nominal) for each in stage.done())
    return [verdict for verdict, span in spans for _ in range(span // timedelta(minutes=1) + 1)]


@pytest.mark.parametrize("minutes", [5, 200])
def test_a_paused_job_misses_no_runs_while_no_beat_leads(
    stage: Stage, minutes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.jobs.times._count", lambda *_: 0)  # as after days without a beat
    stage.term()
    pause(stage)
    stage.at(60 * minutes + 10)
    stage.term().plan_due()
    assert {(each.verdict, each.reason) for each in stage.done()} == {
        (Verdict.SKIPPED, "the job was paused by ann: the mail server moves")
    }
    assert len(verdict_of_each_minute(stage)) == minutes
    assert problems_of_jobs(stage) == ["paused"]
    with operators(stage) as client:
        stage.client.put(stage.keys.control("work"), encode(Control(until=stage.now)))
        skipped = schedules.skipped_by_pause(client, "work")
    assert skipped
    assert (skipped.first, skipped.last) == (stage.done()[0].nominal, stage.done()[-1].nominal)
    # The beat does not count the oldest runs of a long outage.
    assert (skipped.count, skipped.at_least) == {5: (5, False), 200: (62, True)}[minutes]


@pytest.mark.parametrize(("paused_min", "minutes"), [(2, 5), (30, 200), (170, 200)])
def test_only_the_runs_after_the_end_of_a_pause_are_missed(
    stage: Stage, paused_min: int, minutes: int
) -> None:
    """One record stands for the oldest of many runs, and the pause may end among those."""
    stage.term()
    pause(stage, until=START + timedelta(minutes=paused_min, seconds=1))
    stage.at(60 * minutes + 10)
    leader = stage.term()
    for _ in range(2):
        leader.plan_due()
    verdicts = verdict_of_each_minute(stage)
    assert verdicts == [Verdict.SKIPPED] * paused_min + [Verdict.MISSED] * (minutes - paused_min - 1)
    assert len(stage.sent) == 1
    assert problems_of_jobs(stage) == ["replaced"]


def test_a_paused_job_is_not_late_while_no_beat_leads(stage: Stage) -> None:
    """No run could succeed during the pause, so its alarm would not end."""
    stage.term()
    pause(stage, until=START + timedelta(seconds=330))
    stage.at(380)
    assert problems_of_jobs(stage) == []
    stage.at(400)
    assert problems_of_jobs(stage) != []


def test_a_pause_outlives_a_deploy_and_leaves_no_backlog(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.operate.controls.store_time", lambda _: stage.now)
    stage.term()
    pause(stage)
    for minute in (1, 2, 3):
        stage.at(60 * minute)
        stage.term(job(every_s=60, start_deadline=100 + minute)).plan_due()
    with operators(stage) as client:
        schedules.resume(client, "work", actor=ANN)
    leader = stage.term()
    stage.at(60 * 4)
    leader.plan_due()
    assert stage.sent == [("02:04:00", 1, 0)]
    assert [each.verdict for each in stage.done()] == [Verdict.SKIPPED] * 3


def test_a_pause_with_an_end_ends_by_itself(stage: Stage) -> None:
    """A run that was due in the pause is skipped, also if it is planned after the end."""
    pause(stage, until=START + timedelta(seconds=130))
    leader = stage.term(job(catch_up={"all": 3}))
    stage.at(180)
    leader.plan_due()
    assert [each.nominal.minute for each in stage.open()] == [3]
    assert [each.verdict for each in stage.done()] == [Verdict.SKIPPED] * 2


def test_pausing_one_job_leaves_the_others(stage: Stage) -> None:
    leader = stage.term(job(), job("other"))
    pause(stage)
    stage.at(60)
    for _ in range(2):
        try:
            leader.plan_due()
        except Stale:
            leader.begin()
    leader.plan_due()
    assert stage.open() == []
    assert len(stage.open("other")) == 1
