"""A leader writes each due run once, and a job that cannot be planned stops no other."""

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobguard.celery.beat.leader_store import LeadershipEnded, Stale
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.celery.beat.send.sending import SendResult
from jobguard.jobs.policy import policy_of
from jobguard.jobs.times import Every
from jobguard.operate.manual_runs import started_by_hand
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Open, Verdict
from tests.celery.stage import (
    START,
    Stage,
    job,
)

# --- planning ---


def test_a_new_job_is_planned_from_now_on_and_tells_the_next_time(stage: Stage) -> None:
    leader = stage.term()
    assert leader.plan_due() == START + timedelta(minutes=1)
    stage.at(60)
    assert leader.plan_due() == START + timedelta(minutes=2)
    stage.at(120)
    leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]
    assert [each.published for each in stage.open()] == [1, 1]


def test_the_next_leader_goes_on_where_the_last_one_stood(stage: Stage) -> None:
    first = stage.term()
    stage.at(60)
    first.plan_due()
    stage.at(125)
    stage.term().plan_due()
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]
    with pytest.raises(LeadershipEnded):
        first.plan_due()


@pytest.mark.covers("catch_up", "P6")
def test_after_a_downtime_the_last_run_starts_and_the_others_are_missed(stage: Stage) -> None:
    stage.term()
    stage.at(60 * 5 + 10)
    stage.term().plan_due()
    assert stage.sent == [("02:05:00", 1, 0)]
    assert [(each.verdict, each.nominal.minute) for each in stage.done()] == [
        (Verdict.MISSED, minute) for minute in (1, 2, 3, 4)
    ]


def test_a_run_tells_its_worker_when_the_next_one_is_due(stage: Stage) -> None:
    leader = stage.term(job(every_s=60))
    stage.at(70)
    leader.plan_due()
    (planned,) = stage.open()
    stored = job().definition(stage.now, 1)
    by_hand = started_by_hand(stored, stage.now, stage.now, 1)
    unknown = started_by_hand(msgspec.structs.replace(stored, fingerprint="solar"), stage.now, stage.now, 1)
    assert (planned.period_s, by_hand.period_s, unknown.period_s) == (60, 50, 0)


def test_a_tick_ends_though_due_runs_take_long_to_find(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """After weeks without a beat, a few polled schedules took half a minute, and the leader resigned."""
    monkeypatch.setattr("jobguard.celery.beat.plan.planner._TICK_S", 0)
    leader = stage.term(job("a"), job("b"), job("c"))
    stage.at(60)
    for tick in (1, 2, 3):
        again = leader.plan_due()
        assert len(stage.sent) == tick
        assert again is not None
        assert (again <= stage.now) is (tick < 3)


def test_a_tick_ends_though_jobs_are_due_again_meanwhile(stage: Stage) -> None:
    """A tick must end, because the recovery and operators' changes come after the planning."""
    leader, publish = stage.term(job(every_s=1)), stage._publish

    def slowly(record: Open, job: ScheduledJob) -> SendResult:
        stage.now += timedelta(seconds=1)
        if len(stage.sent) > 3:
            pytest.fail("the tick does not end")
        return publish(record, job)

    leader.dispatcher.publish = slowly
    stage.at(1)
    assert leader.plan_due() == stage.now
    assert leader.plan_due() == stage.now
    assert stage.sent == [("02:00:01", 1, 0), ("02:00:02", 1, 0)]


def test_a_cursor_written_by_another_beat_makes_a_leader_read_again(stage: Stage) -> None:
    leader = stage.term()
    kv = stage.client.get(stage.keys.cursor("work"))
    assert kv
    stage.client.put(kv.key, kv.value)
    stage.at(60)
    with pytest.raises(Stale):
        leader.plan_due()
    leader.begin()
    leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]


def test_after_an_outage_a_job_is_planned_once_its_worker_has_reported(stage: Stage) -> None:
    """Its run may have ended while the store was down. The next run would be skipped for nothing."""
    leader = stage.term(job("work"), job("other"))
    stage.at(60)
    leader.plan_due()
    claim = stage.keys.active(Occurrence("work", stage.now))
    stage.client.put(claim, b"{}")
    stage.at(120)
    leader.plan_due(after_outage=True)
    assert [len(stage.open(name)) for name in ("work", "other")] == [1, 2]
    stage.client.delete(claim)
    stage.at(121)
    leader.plan_due(after_outage=True)
    assert len(stage.open("work")) == 2


# --- one bad job among good ones ---


@dataclass(frozen=True)
class BadJob(ScheduledJob):
    """A job whose first run raises an error while it is planned."""

    def opened(self, nominal: datetime, now: datetime, **how: Any) -> Open:
        if nominal <= START + timedelta(minutes=1):
            raise ValueError("a poisonous schedule")
        return super().opened(nominal, now, **how)


def bad(name: str) -> ScheduledJob:
    return BadJob(name, "t", Every(timedelta(seconds=60)), policy_of({}, name), 0)


def test_a_job_that_cannot_be_planned_stops_no_other_and_is_tried_again(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    leader = stage.term(bad("a"), job("work"))
    stage.at(60)
    leader.plan_due()
    leader.plan_due()
    assert stage.tried == ["work"]
    assert caplog.text.count("jobguard: a is postponed for 30 s") == 1
    stage.at(120)
    leader.plan_due()
    assert stage.tried == ["work", "a", "work"]
    assert [each.verdict for each in stage.done("a")] == [Verdict.MISSED]


@pytest.mark.parametrize("part", ["schedules", "cursors"])
def test_a_definition_from_a_newer_version_is_left_alone_and_stops_no_other(stage: Stage, part: str) -> None:
    stage.term(job("a"), job("work"))
    unknown = stage.client.put(stage.keys.key(part, "a"), b'{"v":2}')
    leader = stage.term(job("a"), job("work"))
    stage.at(60)
    leader.plan_due()
    assert stage.tried == ["work"]
    kv = stage.client.get(stage.keys.key(part, "a"))
    assert kv
    assert kv.mod_revision == unknown.revision


def test_a_definition_that_the_store_rejects_stops_no_other(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    large = replace(job("a"), plain=PlainMessage([], {"text": "x" * 2_000_000}, {}))
    leader = stage.term(large, job("work"), job("z"))
    assert set(leader.definitions.jobs) == {"work", "z"}
    assert "a is postponed for 30 s" in caplog.text
    stage.at(60)
    leader.plan_due()
    assert stage.tried == ["work", "z"]


@pytest.mark.parametrize("part", ["schedules", "cursors", "controls"])
def test_a_job_set_aside_for_a_record_it_could_not_read_is_planned_once_it_can(
    stage: Stage, part: str
) -> None:
    stage.term()
    key = stage.keys.key(part, "work")
    readable = stage.client.get(key)
    stage.client.put(key, b'{"v":2}')
    leader = stage.term()
    stage.at(40)
    leader.plan_due()
    assert stage.open() == []
    stage.client.put(key, readable.value) if readable else stage.client.delete(key)
    stage.at(75)
    leader.plan_due()
    assert [each.nominal.minute for each in stage.open()] == [1]
