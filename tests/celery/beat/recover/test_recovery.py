"""A leader's rounds over the open runs: it resends lost messages, starts reruns, and writes verdicts."""

from datetime import UTC, datetime, timedelta

import pytest

from jobguard import observe
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.celery.worker.claims.dead_claims import lose_unstarted
from jobguard.runs import claim_endings
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import Header
from jobguard.runs.records.run import Attempt, Open, Verdict, Waiting
from jobguard.runs.records.subtasks import Lookout, Origin, Series
from jobguard.runs.recovery import LEASE_EXPIRED
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskReport
from jobguard.runs.subtasks.patience import Sight
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import (
    START,
    Stage,
    finish,
    job,
    operators,
    problems_of_jobs,
    shared_of,
    why_of_last_run,
)

# --- a round ---


def test_a_round_that_runs_out_of_time_is_continued_by_the_next_one(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a broker was away, nine thousand messages once took half a minute, and the leader resigned."""
    monkeypatch.setattr("jobguard.celery.beat.recover.recovery._ROUND_S", 0)
    leader = stage.term(job("a"), job("b"), job("c"))
    recovery = stage.term_of(leader).recovery
    stage.broker = Sent.NO
    stage.at(60)
    leader.plan_due()
    recovery.round()
    stage.broker = Sent.YES
    stage.at(66)
    stage.tried.clear()
    for sent in ("b", "bc", "bca"):
        recovery.round()
        assert stage.tried == list(sent)


def test_a_run_whose_recovery_fails_stops_no_other(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader = stage.term(job("a"), job("work"))
    stage.broker = Sent.NO
    stage.at(60)
    leader.plan_due()
    stage.broker = Sent.YES
    stage.at(66)

    def publish(record: Open, job: ScheduledJob) -> SendResult:
        if record.job == "a":
            raise ValueError("kwargs that nobody can encode")
        return stage._publish(record, job)

    monkeypatch.setattr(leader.dispatcher, "publish", publish)
    recovery = stage.term_of(leader).recovery
    for _ in range(3):
        recovery.round()
    assert stage.sent == [("02:01:00", 1, 0)]
    assert caplog.text.count("jobguard: a of 2026-11-24T02:01:00Z is postponed for 30 s") == 1


@pytest.mark.parametrize("part", ["open", "running", "active"])
def test_a_record_from_a_newer_version_is_left_alone_and_stops_no_other(stage: Stage, part: str) -> None:
    leader = stage.term(job("a", reruns=3), job("work", reruns=3))
    stage.at(60)
    leader.plan_due()
    for name in ("a", "work"):
        stage.claim(1, job=name)
        stage.lapse(1, job=name)
    stage.client.put(stage.keys.key(part, "a", "2026-11-24T02:01:00Z"), b'{"v":2}')
    stage.client.put(stage.keys.key(part, "a", "no time"), b"{}")
    stage.recover(leader)
    stage.recover(leader)
    assert stage.tried == ["a", "work", "work"]


def test_a_run_of_an_unknown_job_is_left_for_a_beat_that_knows_it(stage: Stage) -> None:
    """During a deploy, a beat without the entry may lead for a while."""
    leader = stage.term(job(reruns=3))
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    stage.lapse(1)
    stage.at(2 * 86400)
    without = stage.term(job("other"))
    for _ in range(3):
        stage.recover(without)
    assert [(each.n, each.published) for each in stage.open()] == [(2, 0)]
    stage.recover(stage.term(job(reruns=3)))
    assert stage.sent[-1] == ("02:01:00", 2, 0)
    stage.at(3 * 86400 + 1)
    stage.fleet.state = Workers.GUARDED
    stage.recover(stage.term(job("other")))
    (done,) = stage.done()
    assert (done.verdict, done.reason) == (Verdict.LOST, "no worker started attempt 2 within a day")


# --- messages that no worker claims ---


@pytest.mark.covers("X3")
def test_a_message_that_may_be_out_is_resent_only_among_guarded_workers(stage: Stage) -> None:
    leader = stage.term()
    stage.broker = Sent.MAYBE
    stage.at(60)
    leader.plan_due()
    stage.broker = Sent.YES
    stage.at(95)
    for state in (Workers.UNKNOWN, Workers.NONE):
        stage.fleet.state = state
        stage.recover(leader)
        assert len(stage.sent) == 1
    assert stage.fleet.asked == 1
    stage.fleet.state = Workers.GUARDED
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)] * 2


@pytest.mark.covers("X1")
def test_the_next_leader_asks_the_workers_before_it_resends(stage: Stage) -> None:
    """The leader died before it noted the publication. An unguarded worker could run a second message."""
    dead = stage.term()
    stage.broker = Sent.UNANSWERED
    stage.at(60)
    dead.plan_due()
    stage.broker, stage.sent = Sent.YES, []
    stage.at(62)
    leader = stage.term()
    stage.recover(leader)
    assert stage.sent == []
    stage.fleet.state = Workers.GUARDED
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]


@pytest.mark.covers("C11")
def test_a_run_on_an_unguarded_worker_is_not_resent_after_its_upgrade(stage: Stage) -> None:
    """That holds whoever leads by then, because the beats may be upgraded last."""
    leader = stage.term(job(start_deadline=3600))
    stage.at(60)
    leader.plan_due()
    stage.fleet.state = Workers.MIXED
    stage.recover(leader)
    stage.fleet.state, stage.fleet.unguarded = Workers.GUARDED, ()
    stage.at(600)
    stage.recover(leader)
    leader = stage.term(job(start_deadline=3600))
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    stage.at(3663)
    stage.recover(leader)
    (done,) = stage.done()
    assert (done.verdict, "w9@old" in done.reason) == (Verdict.UNCLAIMED, True)


@pytest.mark.covers("start_deadline")
def test_an_unclaimed_run_ends_in_time_and_names_the_unguarded_worker(stage: Stage) -> None:
    leader = stage.term(job(start_deadline=10))
    stage.at(60)
    leader.plan_due()
    stage.at(75)
    stage.recover(leader)
    assert stage.fleet.asked == 1
    stage.fleet.state = Workers.MIXED
    stage.recover(leader)
    (done,) = stage.done()
    assert done.verdict is Verdict.UNCLAIMED
    assert "w9@old" in done.reason
    assert stage.sent == [("02:01:00", 1, 0)]


@pytest.mark.covers("C11")
def test_a_queued_run_on_an_unguarded_worker_does_not_block_its_job_for_a_day(stage: Stage) -> None:
    """The next run waits until this one ends, and an unguarded worker never reports that."""
    leader = stage.term(job(overlap="queue-one"))
    stage.fleet.state = Workers.MIXED
    for seconds in (60, 61, 120, 124, 125):
        stage.at(seconds)
        leader.plan_due()
        stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]
    assert [each.verdict for each in stage.done()] == [Verdict.UNCLAIMED]


# --- lost attempts ---


@pytest.mark.covers("on_lost", "P9")
def test_a_lost_run_is_rerun_as_the_next_attempt(stage: Stage) -> None:
    leader = stage.term(job(reruns=3))
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    stage.recover(leader)
    stage.lapse(1)
    stage.recover(leader)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:01:00", 2, 0)]
    kv = stage.client.get(stage.keys.attempt(Occurrence("work", START + timedelta(minutes=1)), 1))
    assert kv
    lost = decode(kv.value, Attempt)
    assert lost.outcome == "lost"
    assert "lease expired" in lost.error
    stage.claim(1, n=2)


@pytest.mark.covers("on_lost")
def test_a_run_that_must_not_repeat_is_reported_lost(stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    stage.lapse(1)
    stage.recover(leader)
    (done,) = stage.done()
    assert (done.verdict, done.reason) == (Verdict.LOST, f"attempt 1 on h1 pid 7 was lost: {LEASE_EXPIRED}")
    assert why_of_last_run(stage) == f"Attempt 1 on h1 pid 7 was lost: {LEASE_EXPIRED}."
    assert stage.open() == []
    assert not stage.client.prefix(stage.keys.prefix("running")).kvs


@pytest.mark.covers("on_suspect")
def test_after_an_outage_of_the_store_workers_first_report_their_runs(stage: Stage) -> None:
    """All leases expired meanwhile. Otherwise a run that had finished would start again."""
    leader = stage.term(job(reruns=3))
    stage.at(60)
    leader.plan_due()
    claimed = stage.claim(1)
    stage.lapse(1)
    stage.recover(leader, after_outage=True)
    finish(stage, claimed, too_late=True)
    stage.recover(leader)
    (done,) = stage.done()
    assert (done.verdict, done.reason) == (Verdict.UNRECORDED, "ran, but too late")
    assert stage.sent == [("02:01:00", 1, 0)]


@pytest.mark.covers("P9")
def test_a_crash_loop_slows_down_and_ends(stage: Stage) -> None:
    leader = stage.term(job(every_s=86400, reruns=2))
    stage.now = midnight = datetime(2026, 11, 25, tzinfo=UTC)
    leader.plan_due()
    occurrence = Occurrence("work", midnight)
    for n in (1, 2, 3):
        stage.claim(22 * 60, n=n)
        stage.client.delete(stage.keys.active(occurrence))
        stage.recover(leader)
        stage.recover(leader)
        if n == 2:
            assert len(stage.sent) == 2, "the second rerun waits"
            stage.now = midnight + timedelta(seconds=11)
            stage.recover(leader)
    assert [n for _, n, _ in stage.sent] == [1, 2, 3]
    (done,) = stage.done()
    assert (done.verdict, done.lost) == (Verdict.LOST, 2)


# --- retries ---


def test_a_beat_never_sends_a_retry_with_a_call_of_its_own(stage: Stage) -> None:
    """A beat knows only the planned call. Sent in place of the other call, it would run a second time."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    claimed = stage.claim(1)
    stage.retry(claimed, eta_s=70, own_call=True)
    stage.fleet.state = Workers.GUARDED
    stage.at(3600)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    stage.at(2 * 86400)
    stage.recover(leader)
    (done,) = stage.done()
    assert (done.verdict, done.reason) == (Verdict.LOST, "no worker started attempt 1 retry 1 within a day")
    assert why_of_last_run(stage) == "No worker started attempt 1 retry 1 within a day."


@pytest.mark.parametrize("overlap", ["skip", "queue-one"])
def test_a_stranded_retry_does_not_hold_up_its_job_and_runs_if_it_comes_back(
    stage: Stage, overlap: str
) -> None:
    """Its worker was killed, and there is no remote control. The broker delivers it again much later."""
    leader = stage.term(job(overlap=overlap))
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    stage.retry(stage.claim(1), eta_s=70)
    stage.fleet.state = Workers.VANISHED
    stage.at(100)
    stage.recover(leader)
    stage.at(120)
    leader.plan_due()
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]
    finish(stage, stage.claim(2))
    finish(stage, stage.claim(1, r=1))
    assert [each.verdict for each in stage.done()] == [Verdict.RAN] * 2


@pytest.mark.covers("on_lost")
def test_a_retry_that_was_asked_for_during_an_outage_is_not_lost(stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    claimed = stage.claim(1)
    stage.lapse(1)
    stage.recover(leader, after_outage=True)
    stage.retry(claimed, eta_s=90)
    stage.recover(leader)
    assert stage.done() == []
    stage.claim(1, r=1)


@pytest.mark.covers("on_lost")
def test_a_retry_that_no_process_can_begin_is_lost(stage: Stage) -> None:
    leader = stage.term(job(reruns=1))
    stage.at(60)
    leader.plan_due()
    stage.retry(stage.claim(1), eta_s=60, own_call=True)
    header = Header(job="work", nominal=stage.open()[0].occurrence.stamp, n=1)
    attempt = Attempt(n=1, r=1, host="h1", pid=7, nonce="main", since=stage.now)
    assert (
        lose_unstarted(shared_of(stage.client, stage.keys, stage.client.grant(60).id), header, attempt)
        is None
    )
    stage.recover(leader)
    assert [n for _, n, _ in stage.sent] == [1, 2]
    (record,) = stage.open()
    assert (record.n, record.r, record.lost, record.own_call) == (2, 0, 1, False)


def test_a_retry_between_two_messages_is_not_taken_for_lost(stage: Stage) -> None:
    leader = stage.term(job(reruns=3))
    stage.at(60)
    leader.plan_due()
    stage.retry(stage.claim(1), eta_s=90)
    stage.at(100)
    stage.fleet.state = Workers.GUARDED
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    stage.at(121)
    stage.recover(leader)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0), ("02:01:00", 1, 1)]
    stage.claim(1, r=1)


def test_a_retry_is_not_lost_when_the_worker_that_had_it_for_days_restarts(stage: Stage) -> None:
    """Its message goes back to the broker, or is lost. One question without an answer looks the same."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.retry(stage.claim(1), eta_s=60)
    recovery = stage.term_of(leader).recovery
    for hours, state in ((50, Workers.RECEIVED), (51, Workers.NONE), (52, Workers.GUARDED)):
        stage.fleet.state = state
        stage.at(hours * 3600)
        recovery.round()
    assert stage.sent == [("02:01:00", 1, 0), ("02:01:00", 1, 1)]
    assert stage.done() == []
    stage.at(75 * 3600)
    recovery.round()
    assert [each.verdict for each in stage.done()] == [Verdict.LOST]


@pytest.mark.covers("C11")
def test_a_retry_on_an_unguarded_worker_does_not_block_its_job(stage: Stage) -> None:
    """The retry counts as running until it ends, and an unguarded worker never reports its end."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.retry(stage.claim(1), eta_s=65)
    stage.fleet.state = Workers.MIXED
    stage.at(70)
    stage.recover(leader)
    stage.fleet.state = Workers.GUARDED
    stage.at(180)
    leader.plan_due()
    stage.recover(leader)
    stage.claim(3)
    done = stage.done()[0]
    assert (done.verdict, done.r, "w9@old" in done.reason) == (Verdict.UNCLAIMED, 1, True)
    assert ("02:01:00", 1, 1) not in stage.sent


@pytest.mark.parametrize(
    ("report", "counts", "shown_as"),
    [
        (
            SubtaskReport({"a": Series(sent=1, queue="mail")}),
            "1 of 1 subtask has not reported",
            "subtasks not reported",
        ),
        (SubtaskReport(cut=True), "the counts are incomplete", "subtasks not counted"),
    ],
)
def test_a_run_that_has_waited_is_not_said_to_have_run_if_its_subtasks_are_in_doubt(
    stage: Stage, caplog: pytest.LogCaptureFixture, report: SubtaskReport, counts: str, shown_as: str
) -> None:
    """A worker of another namespace may have taken the subtask, and it may have failed there."""
    caplog.set_level("INFO", "jobguard.beat")
    leader = stage.term(job(subtasks="wait"))
    stage.at(60)
    leader.plan_due()
    claimed = stage.claim(1)
    record, run = claimed.open.record, claimed.open.record.occurrence
    done = record.ended(Verdict.RAN, finished=stage.now, nonce="f")
    kept_open = claim_endings.waiting_record(
        record, Waiting(done=done, subtasks=True, timeout_s=20), stage.now
    )
    ends = {"token": claimed.token, "done": done, "attempt": stage.attempt(record), "kept_open": kept_open}
    claim_endings.finish(stage.keys, run, **ends).send(stage.client)
    origin = Origin(ns=stage.keys.namespace, job=run.job, nominal=run.stamp, timeout_s=20, waits=True)
    for seconds in (61, 90):
        stage.at(seconds)
        sight = Sight(Lookout(since=START, at=stage.now, present=("mail",)))
        seen = transactions.look(stage.keys, run, stage.now).send(stage.client)
        assert transactions.store(stage.keys, origin, seen, report, sight).send(stage.client)
    stage.recover(leader)

    with operators(stage) as client:
        assert observe.run(client, observe.run_id(run)).shown_as == shown_as
    assert problems_of_jobs(stage) == ["subtasks not reported"]
    (logged,) = [each for each in caplog.records if "work of 2026-11-24T02:01:00Z:" in each.message]
    assert ": ran" not in logged.message
    assert (logged.levelname, logged.message.endswith(counts)) == ("WARNING", True)
