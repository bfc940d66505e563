"""A leader notes whether a run's message may be out, and pauses after a failure to send."""

from dataclasses import replace
from datetime import timedelta

import pytest
import time_machine
from celery import Celery
from kombu import Queue

from jobguard import observe
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.role import LastingError
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.jobs.times import At
from jobguard.runs.records.run import Open
from jobguard.runs.transaction_parts import TOGETHER
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import (
    START,
    Stage,
    concerns,
    job,
    operators,
    problems,
    work,
)
from tests.harness.workers import until

# --- without a broker ---


@pytest.mark.covers("T7")
def test_a_run_planned_without_a_broker_is_published_later_and_once(stage: Stage) -> None:
    leader = stage.term()
    stage.broker = Sent.NO
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    stage.broker = Sent.YES
    stage.at(66)
    stage.recover(leader)
    stage.recover(leader)
    assert stage.sent == [("02:01:00", 1, 0)]
    assert stage.open()[0].published == 1


@pytest.mark.covers("B4")
@pytest.mark.parametrize("answer", [Sent.NO, Sent.UNANSWERED])
def test_a_broker_that_is_away_is_not_asked_once_per_job(stage: Stage, answer: Sent) -> None:
    """Each try may take seconds, and nothing is planned meanwhile."""
    leader = stage.term(job("a"), job("b"), job("work"))
    stage.broker = answer
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    assert len(stage.tried) == 1
    assert len(stage.open("a") + stage.open("b") + stage.open("work")) == 3
    stage.broker = Sent.YES
    stage.at(66 if answer is Sent.NO else 95)
    stage.fleet.state = Workers.GUARDED
    stage.recover(leader)
    assert len(stage.sent) == (3 if answer is Sent.NO else 4)  # the first may have been out


def test_no_resend_is_logged_while_the_broker_is_away(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    leader = stage.term(job(start_deadline=3600))
    recovery = stage.term_of(leader).recovery
    stage.at(60)
    leader.plan_due()
    stage.fleet.state, stage.broker = Workers.GUARDED, Sent.NO
    for seconds in range(95, 110):
        stage.at(seconds)
        recovery.round()
    assert "sent again" not in caplog.text
    stage.broker = Sent.YES
    stage.at(120)
    recovery.round()
    assert caplog.text.count("sent again") == 1


@pytest.mark.covers("X1")
def test_a_successor_knows_which_of_many_messages_were_never_sent(stage: Stage) -> None:
    """A leader dies in its first message. Its successor knows that most messages were never sent."""
    jobs = [job(f"{number:03}") for number in range(TOGETHER + 5)]
    leader = stage.term(*jobs)

    def die(record: Open, job: ScheduledJob) -> SendResult:
        raise KeyboardInterrupt

    leader.dispatcher.publish = die
    stage.at(60)
    with pytest.raises(KeyboardInterrupt):
        leader.plan_due()
    signed = {each.job for job in jobs for each in stage.open(job.name) if each.planner}
    assert signed == {job.name for job in jobs[:TOGETHER]}
    successor = stage.term(*jobs)
    successor.plan_due()
    stage.recover(successor)
    assert sorted(stage.tried) == [job.name for job in jobs[TOGETHER:]]


def test_the_next_leader_sends_what_was_not_tried_while_the_broker_was_away(stage: Stage) -> None:
    """It is sent at once, without asking the workers. Only the message that was tried may be out."""
    jobs = job("a"), replace(job("b"), times=At(START + timedelta(seconds=62)))
    dead = stage.term(*jobs)
    stage.broker = Sent.UNANSWERED
    for seconds in (60, 62):
        stage.at(seconds)
        dead.plan_due()
        stage.recover(dead)
    assert stage.tried == ["a"]
    stage.broker = Sent.YES
    stage.recover(stage.term(*jobs))
    assert stage.tried == ["a", "b"]


# --- a message that cannot be built or published ---


ERRORS = {
    "signature": "TypeError: work() got an unexpected keyword argument 'typo'",
    "queue": "Queue 'tools' missing from task_queues",
    "serializer": "EncodeError: Object of type object is not JSON serializable",
    "secret": "ValueError: no route for password=••••••",
}


UNSENDABLE = {"signature", "serializer"}


@pytest.mark.slow
def test_a_run_fails_if_its_message_is_at_fault_and_otherwise_waits_with_the_error(stage: Stage) -> None:
    def router(name: str, args: list[object], *_: object, **__: object) -> None:
        if args and args[0] == "secret":
            raise ValueError("no route for password=hunter2")

    def explained(verdict: str, jobs: set[str]) -> bool:
        scheduler.tick()
        runs = observe.runs(client, verdict=verdict).items
        return {run.job for run in runs if ERRORS[run.job] in run.why} == jobs

    messages = {
        "signature": {"kwargs": {"typo": 1}},
        "queue": {"options": {"queue": "tools"}},
        "serializer": {"args": [object()]},
        "secret": {"args": ["secret"]},
    }
    with operators(stage) as client, Celery("beats", broker="memory://", set_as_current=False) as app:

        @app.task(name="work", shared=False)
        def work(argument: object = None) -> None: ...

        app.conf.update(
            jobguard_endpoints=client.urls,
            jobguard_namespace=client.namespace,
            jobguard_jobs={"*": {"start_deadline": 1}},
            task_queues=[Queue("celery")],
            task_routes=[router],
            task_create_missing_queues=False,
            result_expires=None,
            beat_schedule={name: {"task": "work", "schedule": 1, **each} for name, each in messages.items()},
        )
        scheduler = Scheduler(app)
        try:
            others = ERRORS.keys() - UNSENDABLE
            until(lambda: explained("waiting", others), "the waiting runs show their errors")
            until(lambda: explained("failed", UNSENDABLE), "the failed runs show their errors")
            until(lambda: explained("late", others), "the verdicts show the errors")
        finally:
            scheduler.close()


def test_an_unsendable_message_is_tried_once_and_the_corrected_job_recovers(stage: Stage) -> None:
    leader = stage.term(job(every_s=3600))
    stage.broker, stage.error = Sent.UNSENDABLE, ERRORS["signature"]
    assert setback_after(stage, leader, 3600, 3631) == LastingError()
    assert (stage.tried, stage.open()) == (["work"], [])
    assert [(each.state, ERRORS["signature"] in each.text) for each in concerns(stage)] == [("failed", True)]
    stage.broker = Sent.YES
    setback_after(stage, leader, 7200)
    assert [each.job for each in work(stage)] == ["work"]
    assert [(each.headline, each.is_trouble) for each in concerns(stage)] == [
        ("Some runs have gone wrong in the last day", False)
    ]


def test_the_error_is_forgotten_once_the_message_is_published(stage: Stage) -> None:
    leader = stage.term()
    stage.error, stage.broker = "MessageNacked: ", Sent.MAYBE
    stage.at(60)
    leader.plan_due()
    assert [each.send_error for each in stage.open()] == ["MessageNacked: "]
    stage.broker, stage.fleet.state = Sent.YES, Workers.GUARDED
    stage.at(95)
    stage.recover(leader)
    assert [(each.published, each.send_error) for each in stage.open()] == [(1, "")]


@pytest.mark.parametrize("failure", [Sent.NO, Sent.REJECTED])
def test_the_next_leader_sends_what_has_certainly_failed_although_no_worker_answers(
    stage: Stage, failure: Sent
) -> None:
    jobs = job("first"), job("second")
    leader, stage.broker, stage.fleet.state = stage.term(*jobs), failure, Workers.NONE
    stage.at(60)
    leader.plan_due()
    stage.broker = Sent.YES
    stage.recover(stage.term(*jobs))
    assert stage.sent == [("02:01:00", 1, 0)] * 2


# --- whether the beat itself is at fault ---


def setback_after(stage: Stage, leader: Planner, *seconds: int) -> LastingError:
    for each in seconds:
        stage.at(each)
        leader.plan_due()
        stage.recover(leader)
    with time_machine.travel(stage.now, tick=False):
        return leader.dispatcher.setback()


@pytest.mark.parametrize("names", [["work"], ["a", "b", "work"]])
def test_a_beat_whose_messages_are_all_rejected_has_a_setback_until_one_leaves(
    stage: Stage, names: list[str]
) -> None:
    leader = stage.term(*(job(name, every_s=3600) for name in names))
    stage.broker, stage.error = Sent.REJECTED, "ACCESS_REFUSED"
    assert setback_after(stage, leader, 3600) == LastingError("ACCESS_REFUSED", 0)
    assert setback_after(stage, leader, 3631) == LastingError("ACCESS_REFUSED", 31)
    assert problems(stage) != []
    stage.broker = Sent.YES
    assert setback_after(stage, leader, 3662) == LastingError()
    assert ([each.job for each in work(stage)], problems(stage)) == (names, [])


def test_rejected_messages_of_one_job_among_several_are_no_setback(stage: Stage) -> None:
    leader = stage.term(job(every_s=3600), job("nightly", every_s=86400))
    stage.broker, stage.error = Sent.REJECTED, "no such queue"
    assert setback_after(stage, leader, 3600, 3631) == LastingError()
    assert [each.jobs for each in concerns(stage)] == [["work"]]


def test_a_setback_ends_when_no_message_is_tried_any_more(stage: Stage) -> None:
    leader = stage.term(job(every_s=3600, start_deadline=10))
    stage.broker, stage.error = Sent.REJECTED, "ACCESS_REFUSED"
    assert setback_after(stage, leader, 3600, 3631).error
    assert setback_after(stage, leader, 3661) == LastingError()
    assert ["ACCESS_REFUSED" in each.text for each in concerns(stage)] == [True]
