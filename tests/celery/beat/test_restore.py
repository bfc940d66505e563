"""After a restore, a leader starts no run that may have happened in the old store."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from jobguard import observe, schedules
from jobguard.celery.beat import namespace
from jobguard.client import Client
from jobguard.operate import release_holders
from jobguard.runs.backlog import backlog_of
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Identity
from jobguard.runs.restore import RESTORED
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import (
    ANN,
    START,
    Stage,
    finish,
    job,
    mark_restored,
    operators,
    pause,
    problems_of_jobs,
)


def test_a_restored_store_starts_no_run_that_may_have_run_already(stage: Stage) -> None:
    """The original cluster may have gone on for hours after the backup."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    finish(stage, stage.claim(1))
    mark_restored(stage)
    stage.at(60 * 5 + 30)
    leader = stage.term(job(every_s=60, start_deadline=3600))  # a changed definition
    leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]
    assert [(each.verdict, each.nominal.minute) for each in stage.done()[1:]] == [
        (Verdict.MISSED, minute) for minute in (2, 3, 4, 5)
    ]
    assert "may have run" in stage.done()[-1].reason
    stage.at(60 * 6)
    leader.plan_due()
    assert stage.sent[1:] == [("02:06:00", 1, 0)]


@pytest.mark.parametrize("version", [2, 1], ids=["the active deploy leads", "older code leads"])
def test_a_restored_store_repeats_no_run_of_a_schedule_that_was_new_in_the_backup(
    stage: Stage, version: int
) -> None:
    """The backup has no cursor for it yet. A beat with older code does not even note the restore."""
    stage.term(version=2)
    new = msgspec.structs.replace(job("new").definition(START, 0), source="run time", portable=True)
    stage.client.put(stage.keys.schedule("new"), encode(new))
    kv = stage.client.get(stage.keys.identity())
    assert kv
    identity = msgspec.structs.replace(decode(kv.value, Identity), cluster="an older one")
    stage.client.put(kv.key, encode(identity))
    stage.at(90)
    stage.term(version=version).plan_due()
    assert "may have run" in stage.done("new")[0].reason


def test_a_restored_store_starts_runs_due_after_a_beat_leads_there(stage: Stage) -> None:
    """It also starts if nothing was due when the first beat led, and another beat leads by now."""
    hourly = job(every_s=3600)
    stage.term(hourly)
    mark_restored(stage)
    stage.at(600)
    stage.term(hourly).plan_due()
    stage.at(3600)
    stage.term(hourly).plan_due()
    assert (stage.sent, stage.done()) == ([("03:00:00", 1, 0)], [])


def test_a_beat_whose_clock_is_behind_repeats_no_run_after_a_restore(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By its clock, the run is due after it has begun to lead. The old store saw it start seconds before."""
    stage.term()
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    monkeypatch.setattr(Client, "clock_offset", lambda _: 9.0)
    stage.at(59)
    stage.term().plan_due()
    for minute in (1, 2):
        stage.at(60 * minute)
        stage.term().plan_due()
    assert ([each.reason for each in stage.done()], stage.sent) == ([RESTORED], [("02:02:00", 1, 0)])


def test_nor_does_it_repeat_a_run_of_a_job_that_is_newer_than_the_backup(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.term(job("older", every_s=3600))
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    monkeypatch.setattr(namespace, "store_time", lambda _: stage.now + timedelta(seconds=9))
    stage.at(55)
    leader = stage.term(job("older", every_s=3600), job("work"), version=2)
    for minute in (1, 2):
        stage.at(60 * minute)
        leader.plan_due()
    assert stage.sent == [("02:02:00", 1, 0)]


def test_a_wrong_clock_at_a_restore_does_not_silence_a_job_that_is_added_later(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = job("older", every_s=86_400)
    stage.term(older)
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    monkeypatch.setattr(namespace, "store_time", lambda _: stage.now + timedelta(hours=2))
    stage.term(older)
    stage.at(55)
    leader = stage.term(older, job("work"), version=2)
    stage.at(60)
    leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]


def test_runs_are_caught_up_long_after_a_restore(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first leader there had an older schedule, so the namespace gets its new identity only now."""
    stage.term(version=2)
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    # The database itself knows nothing of that made-up cluster.
    monkeypatch.setattr("jobguard.celery.beat.roll_call.read_failover", lambda _: None)
    stage.term(version=1).plan_due()
    stage.at(90)
    stage.term(version=2).plan_due()
    assert (stage.sent, stage.done()) == ([("02:01:00", 1, 0)], [])


def test_a_beat_whose_clock_is_behind_repeats_no_run_in_an_empty_store(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.at(59)
    monkeypatch.setattr(type(stage.client), "store_replaced_at", stage.now.timestamp())
    monkeypatch.setattr(type(stage.client), "clock_offset", lambda _: 9.0)
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    assert ([each.reason for each in stage.done()], stage.sent) == ([RESTORED], [])


def test_runs_due_while_beats_used_another_store_do_not_start(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store was started in the wrong folder, and later in the right one, where the cursors are old."""
    hourly = job(every_s=3600)
    stage.term(hourly)
    stage.at(3600 + 600)
    monkeypatch.setattr(type(stage.client), "store_replaced_at", stage.now.timestamp())
    stage.at(3600 + 601)
    stage.term(hourly).plan_due()
    (missed,) = stage.done()
    assert (stage.sent, missed.verdict) == ([], Verdict.MISSED)
    assert "may have run" in missed.reason
    stage.at(2 * 3600)
    stage.term(hourly).plan_due()
    assert stage.sent == [("04:00:00", 1, 0)]


def test_a_beat_that_still_leads_in_another_store_starts_nothing_that_was_due(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its lease was in the backup, too. A schedule that was new then had no cursor to name the old store."""
    hourly = job(every_s=3600)
    stage.term(hourly)
    stage.at(3600 + 600)
    leader = stage.term(hourly)
    monkeypatch.setattr(type(stage.client), "store_replaced_at", stage.now.timestamp())
    leader.plan_due()
    (missed,) = stage.done()
    assert (stage.sent, missed.verdict) == ([], Verdict.MISSED)


def test_a_run_that_was_sent_without_the_store_is_not_repeated_if_that_was_restored(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker that ran it cannot record that in the new store. So it looked as if its message was lost."""
    stage.term()
    stage.at(60)
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    leader = stage.term()
    leader.sent_offline = {"work": [START + timedelta(seconds=60)]}
    leader.plan_due()
    (missed,) = stage.done()
    assert (stage.open(), missed.verdict) == ([], Verdict.MISSED)


def test_runs_that_were_open_in_the_backup_do_not_start(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs that were sent, running, waiting or started by hand may all have ended in the original cluster."""
    hourly = [job(name, every_s=3600, reruns=3) for name in ("sent", "ran", "waits")]
    leader, client = stage.term(*hourly), operators(stage)
    stage.at(3600)
    leader.plan_due()
    stage.claim(60, job="ran")
    with client:
        schedules.backfill(client, "waits", START - timedelta(hours=2), START, count=2, actor=ANN)
        schedules.trigger(client, "sent", actor=ANN)
    stage.lapse(60, "ran")
    stage.sent.clear()
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    stage.now, stage.fleet.state = datetime.now(UTC) + timedelta(seconds=1), Workers.GUARDED
    stage.recover(stage.term(*hourly))
    assert stage.sent == []
    ended = [done for each in hourly for done in stage.done(each.name)]
    assert [each.verdict for each in ended] == [Verdict.MISSED] * 6
    assert all("may have run" in each.reason for each in ended)


def test_a_run_that_is_being_planned_while_the_store_is_restored_counts_as_from_the_old_one(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another beat may have led there since the backup, and have started this run."""
    leader = stage.term(job(overlap="queue-one"))
    stage.at(60)

    def find_a_restored_store(keys: Keys, name: str) -> object:
        monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
        return backlog_of(keys, name)

    monkeypatch.setattr("jobguard.celery.beat.plan.planner.backlog_of", find_a_restored_store)
    leader.plan_due()
    stage.recover(leader)
    (missed,) = stage.done()
    assert (stage.sent, missed.verdict) == ([], Verdict.MISSED)
    assert "may have run" in missed.reason


def test_an_operator_can_start_runs_in_a_restored_store(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So does a run from the backup that an operator releases and starts again."""
    leader, client = stage.term(), operators(stage)
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    stage.sent.clear()
    monkeypatch.setattr(Client, "cluster_id", lambda _: 7)
    with client:
        (lock,) = observe.locks(client).items
        release_holders.release(
            client, lock.id, revision=lock.revision, actor=ANN, then=release_holders.Then.RERUN
        )
        leader = stage.term()
        stage.now = datetime.now(UTC) + timedelta(seconds=1)
        stage.recover(leader)
        assert stage.sent == [("02:01:00", 2, 0)]
        finish(stage, stage.claim(1, n=2))
        schedules.trigger(client, "work", actor=ANN)
        schedules.backfill(client, "work", START, START + timedelta(minutes=1), count=1, actor=ANN)
    stage.now = datetime.now(UTC) + timedelta(seconds=1)
    stage.recover(leader)
    assert len(stage.sent) == 3


def test_a_pause_from_a_backup_does_not_prove_that_no_run_took_place(stage: Stage) -> None:
    stage.term()
    pause(stage)
    mark_restored(stage)
    stage.at(70)
    stage.term().plan_due()
    assert problems_of_jobs(stage) == ["restored", "paused"]
