"""The policy `spread` holds each run back by a fixed delay, and leaves its planned time alone."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobguard import observe, schedules
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import policy_of
from jobguard.jobs.times import At, delay_of, within
from jobguard.observe.health.jobs.lateness import Lateness
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.schedule import Control, Cursor, Identity, StoredSchedule
from tests.celery.stage import START, Stage, job, operators

HOUR_S, SPREAD_S = 3600, 3000
DELAY_S = delay_of("digest", SPREAD_S).total_seconds()
ANN = schedules.Actor(by="ann", via="test", reason="")


def digest(**policy: object) -> ScheduledJob:
    return job("digest", HOUR_S, spread=SPREAD_S, **policy)


def test_a_delay_never_changes_and_jobs_fill_the_window_evenly() -> None:
    assert delay_of("digest", 600) == timedelta(seconds=28.019)
    minutes = Counter(delay_of(f"customer {number}", 600).seconds // 60 for number in range(10_000))
    assert sorted(minutes) == list(range(10))
    assert all(900 < count < 1100 for count in minutes.values())


@pytest.mark.covers("spread")
def test_a_run_is_held_back_and_keeps_its_planned_time(stage: Stage) -> None:
    leader = stage.term(digest(catch_up="none", start_deadline=10))
    stage.at(HOUR_S + DELAY_S - 0.001)
    assert leader.plan_due() == START + timedelta(seconds=HOUR_S + DELAY_S)
    assert (stage.sent, stage.open("digest")) == ([], [])

    stage.at(HOUR_S + DELAY_S)
    leader.plan_due()

    assert stage.sent == [("03:00:00", 1, 0)]
    (run,) = stage.open("digest")
    assert (run.trigger, run.deadline) == ("schedule", stage.now + timedelta(seconds=10))


def test_a_beat_with_other_code_takes_over_and_keeps_the_delay(stage: Stage) -> None:
    stage.term(replace(digest(), plain=PlainMessage()), version=2)
    stored = stage.schedule("digest")
    assert stored
    assert "spread" not in stored.policy  # a released beat would refuse the job
    stage.at(HOUR_S + 1)
    older = stage.term(job("digest", HOUR_S), version=1)
    assert older.plan_due() == START + timedelta(seconds=HOUR_S + DELAY_S)
    assert stage.sent == []


def test_a_run_is_late_only_after_its_delay(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = stage.term(digest())
    with operators(stage) as client:
        monkeypatch.setattr(client, "store_time", lambda: stage.now)

        def late_at(seconds: float) -> list[str]:
            stage.at(HOUR_S + DELAY_S + seconds)
            return [each.state for each in Lateness(client).look().items]

        assert (late_at(31), late_at(29)) == (["not planned"], [])
        leader.plan_due()
        assert (late_at(29), late_at(31)) == ([], ["not started"])


def test_a_run_that_was_sent_without_the_store_is_held_back_and_not_sent_again(stage: Stage) -> None:
    leader = stage.term(digest(no_quorum="run-unguarded"))
    leader.sent_offline = sent = {}
    offline = stage.offline(leader, sent)
    for seconds, count in ((HOUR_S, 0), (HOUR_S + DELAY_S, 1)):
        stage.at(seconds)
        offline.send_due()
        assert len(stage.sent) == count
    leader.plan_due()
    assert len(stage.sent) == 1
    assert [run.published for run in stage.open("digest")] == [1]


def test_a_run_time_schedule_keeps_its_spread_through_a_change(stage: Stage) -> None:
    with operators(stage) as client:
        hourly = schedules.Definition(task="t", every_seconds=HOUR_S, policy={"spread": SPREAD_S})
        assert schedules.add(client, "digest", hourly, actor=ANN).delay_seconds == DELAY_S
        assert schedules.get(client, "digest").policy["spread"] == SPREAD_S
    assert stage.term().definitions.jobs["digest"].delay.total_seconds() == DELAY_S


def test_only_a_pause_at_the_end_of_the_delay_skips_the_run(stage: Stage) -> None:
    for hour, ends_s, verdicts in ((1, DELAY_S - 1, []), (2, DELAY_S + 1, ["skipped"])):
        pause = Control(paused=True, until=START + timedelta(seconds=hour * HOUR_S + ends_s))
        stage.client.put(stage.keys.control("digest"), encode(pause))
        leader = stage.term(digest())
        stage.at(hour * HOUR_S + DELAY_S + 2)
        leader.plan_due()
        assert [each.verdict for each in stage.done("digest")] == verdicts
    assert stage.sent == [("03:00:00", 1, 0)]


def test_a_deploy_with_an_end_date_keeps_the_run_that_is_held_back(stage: Stage) -> None:
    stage.term(digest())
    stage.at(HOUR_S + 1)
    leader = stage.term(
        replace(digest(), times=within(digest().times, None, START + timedelta(days=30))), version=1
    )
    stage.at(HOUR_S + DELAY_S)
    leader.plan_due()
    assert stage.sent == [("03:00:00", 1, 0)]


@pytest.mark.parametrize(
    ("change", "sent"),
    [
        ({"until": datetime(2199, 1, 1, tzinfo=UTC)}, [("03:00:00", 1, 0)]),
        ({"every_seconds": 2 * HOUR_S, "offset_seconds": HOUR_S}, [("03:00:00", 1, 0)]),
        ({"every_seconds": HOUR_S / 2}, [("03:00:00", 1, 0)]),
        ({"offset_seconds": 1}, [("03:00:01", 1, 0)]),  # it has yet to start, so it replaces the old one
        ({"offset_seconds": 600}, []),
    ],
)
def test_a_change_applies_to_the_run_that_is_held_back(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any], sent: list[object]
) -> None:
    monkeypatch.setattr("jobguard.operate.schedules.store_time", lambda _: stage.now)
    hourly = schedules.Definition(task="t", every_seconds=HOUR_S, policy={"spread": SPREAD_S})
    with operators(stage) as client:
        schedules.add(client, "digest", hourly, actor=ANN)
        stage.at(HOUR_S + 2)
        schedules.change(client, "digest", msgspec.structs.replace(hourly, **change), actor=ANN)
    leader = stage.term(job("rare", 86400))
    stage.at(HOUR_S + DELAY_S + 5)
    leader.plan_due()
    assert (stage.sent, stage.done("digest")) == (sent, [])


def test_a_run_that_is_held_back_is_shown_as_the_next_one(stage: Stage) -> None:
    due, delay = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=1), delay_of("digest", 86400)
    times = At(due)
    held = StoredSchedule(
        job="digest",
        task="t",
        text=times.text,
        fingerprint=times.fingerprint,
        since=due - delay,
        spread=86400,
    )
    stage.client.put(stage.keys.schedule("digest"), encode(held))
    with operators(stage) as client:
        (upcoming,) = observe.overview(client).next
        for shown in (observe.schedule(client, "digest"), upcoming):
            assert (shown.due_next, shown.starts_next) == (due, due + delay)
        # If it ran before the job got its delay, nothing is held back.
        stage.client.put(stage.keys.cursor("digest"), encode(Cursor(nominal=due, nonce="")))
        assert [each.due_next for each in observe.schedules(client).items] == [None]


def test_after_a_restore_a_deploy_keeps_no_run_that_the_old_store_may_have_started(stage: Stage) -> None:
    """The deploy came after the backup, and without a delay it has sent the run of 03:00 already."""
    stage.term(digest())
    for key, kind in ((stage.keys.cursor("digest"), Cursor), (stage.keys.identity(), Identity)):
        kv = stage.client.get(key)
        assert kv
        stage.client.put(key, encode(msgspec.structs.replace(decode(kv.value, kind), cluster="old")))
    stage.at(HOUR_S + 1)
    ending = within(digest().times, None, START + timedelta(days=30))
    stage.term(replace(job("digest", HOUR_S), times=ending), version=1).plan_due()
    assert stage.sent == []


@pytest.mark.parametrize("value", [-1, "soon", "2d", True, float("nan"), 86401])
def test_a_wrong_window_is_refused(value: object) -> None:
    with pytest.raises(ConfigurationError, match="a number of seconds from 0 to 86400"):
        policy_of({"digest": {"spread": value}}, "digest")
