"""Without the store, a beat that led sends the jobs with `no_quorum: run-unguarded`, and each run once."""

from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from celery import Celery

from jobguard import schedules
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.jobs.polled import Polled
from jobguard.runs import claims
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Done, Verdict
from tests.celery.stage import START, Stage, finish, job, operators
from tests.harness.workers import until

pytestmark = pytest.mark.covers("no_quorum", "P12")


DARING = {"no_quorum": "run-unguarded"}


def test_only_what_says_so_is_sent_and_each_once(stage: Stage) -> None:
    known = job("daring", **DARING), job("careful"), job("paused", **DARING)
    stage.term(*known)
    with operators(stage) as client:
        schedules.pause(client, "paused", actor=schedules.Actor(by="ann", via="test", reason="mail moves"))
    offline = stage.offline(stage.term(*known), {})
    for seconds in (59, 60, 61, 125):
        stage.at(seconds)
        offline.send_due()
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]
    assert stage.tried == ["daring", "daring"]


def test_a_run_that_a_slow_scheduler_is_still_sending_counts_as_sent(stage: Stage) -> None:
    """Its message leaves all the same, so catching it up would run it twice."""
    sent: dict[str, set[datetime]] = {}
    offline, stage.broker = stage.offline(stage.term(job(**DARING)), sent), Sent.PENDING
    stage.at(60)
    offline.send_due()
    assert sent == {"work": {stage.now}}


def test_nothing_is_sent_twice_if_the_store_answers_for_a_moment(stage: Stage) -> None:
    """The beat has read the schedule again, and has lost the store before it could record the run."""
    sent: dict[str, set[datetime]] = {}
    for seconds in (60, 70, 120):
        leader = stage.term(job(**DARING))
        stage.at(seconds)
        stage.offline(leader, sent).send_due()
    assert stage.sent == [("02:01:00", 1, 0), ("02:02:00", 1, 0)]


@pytest.mark.slow
def test_a_leading_beat_knows_of_a_pause_before_the_job_is_due(stage: Stage) -> None:
    """The store may go away before that, and the beat would send the paused job."""
    with (
        Celery("beats", broker="memory://", set_as_current=False) as app,
        operators(stage) as client,
    ):
        app.conf.jobguard_endpoints = list(stage.client.urls)
        app.conf.jobguard_namespace = stage.keys.namespace
        app.conf.beat_schedule = {"work": {"task": "t", "schedule": 3600.0}}
        scheduler = Scheduler(app)

        def is_paused() -> bool | None:
            """Whether the beat would not send the job without the store. None if it does not lead yet."""
            scheduler.tick()
            if (term := scheduler._loop.term) is None or not term.begun:
                return None
            control = term.definitions.controls["work"]
            return control is not None and control.record.paused

        ann = schedules.Actor(by="ann", via="test", reason="mail moves")
        until(lambda: is_paused() is False, "it leads")
        schedules.pause(client, "work", actor=ann)
        until(is_paused, "it knows of the pause")
        schedules.resume(client, "work", actor=ann)
        until(lambda: is_paused() is False, "it knows that the pause is over")
        scheduler.close()
        scheduler._loop.end_term()


def test_a_schedule_that_cannot_be_asked_holds_up_no_other(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """A user's own schedule may ask a database that is away as well."""

    def ask(last: datetime, moment: datetime) -> tuple[bool, float]:
        if stage.now > START:
            raise OSError("the database is away")
        return False, 60.0

    odd = replace(job("odd", **DARING), times=Polled("as the database says", "it", ask))
    offline = stage.offline(stage.term(odd, job(**DARING)), {})
    for seconds in (60, 61):
        stage.at(seconds)
        offline.send_due()
    assert stage.tried == ["work"]
    assert caplog.text.count("odd is postponed") == 1


def test_what_was_sent_counts_as_published_unless_it_has_its_verdict_already(stage: Stage) -> None:
    sent: dict[str, set[datetime]] = {}
    offline = stage.offline(stage.term(job(**DARING)), sent)
    for seconds in (60, 120):
        stage.at(seconds)
        offline.send_due()
    ran = Occurrence("work", START + timedelta(minutes=1))
    told = Done(job="work", nominal=ran.nominal, verdict=Verdict.RAN, nonce="w", finished=stage.now)
    step = claims.record_without_claim(stage.keys, ran, 1, 0, told)
    assert step.read(stage.client.txn(step.compare, step.success, step.failure))
    assert not step.read(stage.client.txn(step.compare, step.success, step.failure))
    stage.at(185)
    leader = stage.term(job(**DARING))
    leader.sent_offline = sent
    leader.plan_due()
    leader.plan_due()
    assert [nominal for nominal, _, _ in stage.sent] == ["02:01:00", "02:02:00", "02:03:00"]
    assert [f"{each.nominal:%H:%M} {each.published}" for each in stage.open()] == ["02:02 1", "02:03 1"]
    assert [each.nonce for each in stage.done()] == ["w"]
    finish(stage, stage.claim(2))  # its message comes to a worker that reaches the store


def test_each_of_many_that_were_sent_has_a_record(stage: Stage) -> None:
    """Missed runs share one record. These were sent and may have run, so each needs its own."""
    sent: dict[str, set[datetime]] = {}
    offline = stage.offline(stage.term(job(**DARING)), sent)
    for minutes in range(1, 151):
        stage.at(60 * minutes)
        offline.send_due()
    leader = stage.term(job(**DARING))
    leader.sent_offline = sent
    while (upcoming := leader.plan_due()) is not None and upcoming <= stage.now:
        pass
    assert [each.nominal for each in stage.open()] == sorted(sent["work"])
    assert len(stage.sent) == len(stage.open()) == 150
    assert stage.done() == []


def ran_before_it_was_planned(stage: Stage) -> Done:
    """Let a worker record the first run, which a beat has sent without the store."""
    stage.term(job(**DARING))
    ran = Occurrence("work", START + timedelta(minutes=1))
    told = Done(job="work", nominal=ran.nominal, verdict=Verdict.RAN, nonce="w", finished=stage.now)
    step = claims.record_without_claim(stage.keys, ran, 1, 0, told)
    stage.client.txn(step.compare, step.success, step.failure)
    return told


def test_another_beat_that_thinks_it_was_missed_does_not_take_its_verdict_away(stage: Stage) -> None:
    ran_before_it_was_planned(stage)
    stage.at(185)
    stage.term(job(**DARING)).plan_due()
    assert [(f"{each.nominal:%H:%M}", each.verdict) for each in stage.done()] == [
        ("02:01", Verdict.RAN),
        ("02:02", Verdict.MISSED),
    ]


def test_another_beat_opens_no_run_that_has_its_verdict(stage: Stage) -> None:
    """It does not know that the beat before it has sent the run without the store."""
    told = ran_before_it_was_planned(stage)
    stage.at(75)
    stage.term(job(**DARING)).plan_due()
    assert (stage.open(), stage.done()) == ([], [told])
