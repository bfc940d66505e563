"""Callers of a run that no worker completes get an answer from the leading beat."""

from datetime import timedelta

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from celery.result import AsyncResult

from jobguard import observe
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.recover.callers import CallerNotifier
from jobguard.operate.audited import Actor
from jobguard.operate.release_holders import release
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.run import Verdict
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, job, operators


@pytest.fixture
def app() -> Celery:
    app = Celery("asking", set_as_current=False)
    app.conf.update(result_backend="cache+memory://")
    return app


def call(app: Celery, stage: Stage, n: int = 1) -> AsyncResult:
    """Return the result for which callers of attempt `n` of the first run wait."""
    first = Occurrence("work", START + timedelta(minutes=1))
    return AsyncResult(task_id(stage.keys.namespace, first, n), app=app)


def answer(app: Celery, leader: Planner) -> None:
    callers = CallerNotifier(app)
    for _ in range(2):
        callers.round(leader.store)


def lose(stage: Stage, leader: Planner) -> None:
    """Let the worker's host die while it runs the first run."""
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    stage.lapse(1)
    stage.recover(leader)


def test_callers_of_a_run_that_is_late_are_told_though_its_message_is_gone(app: Celery, stage: Stage) -> None:
    """A worker had dropped the message, because it could not reach the store. `get()` waited for ever."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.fleet.state = Workers.GUARDED
    stage.at(3600)
    stage.recover(leader)
    assert [each.verdict for each in stage.done()] == [Verdict.LATE]
    answer(app, stage.term())  # another beat leads by now
    with pytest.raises(TaskRevokedError, match="late: no worker started it before its start_deadline"):
        call(app, stage).get(timeout=30)
    assert not stage.client.prefix(stage.keys.prefix("unanswered")).kvs


def test_callers_of_a_lost_attempt_are_told_though_a_rerun_follows(app: Celery, stage: Stage) -> None:
    """The rerun has another task id."""
    leader = stage.term(job(reruns=1))
    lose(stage, leader)
    answer(app, leader)
    with pytest.raises(TaskRevokedError, match="lost: its lease expired"):
        call(app, stage).get(timeout=30)
    assert call(app, stage, n=2).state == "PENDING"


def test_callers_of_a_run_that_an_operator_releases_are_told(app: Celery, stage: Stage) -> None:
    """Its worker tells them, too, if there still is one."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.claim(1)
    with operators(stage) as client:
        (run,) = observe.locks(client).items
        release(client, run.id, revision=run.revision, actor=Actor("ann", "test", "it hangs"))
    answer(app, leader)
    with pytest.raises(TaskRevokedError, match="released by ann: it hangs"):
        call(app, stage).get(timeout=30)


def test_a_result_stays(app: Celery, stage: Stage) -> None:
    leader = stage.term()
    lose(stage, leader)
    app.backend.store_result(call(app, stage).id, 42, "SUCCESS")
    answer(app, leader)
    assert call(app, stage).get(timeout=30) == 42


def test_a_worker_without_jobguard_may_have_stored_the_result(app: Celery, stage: Stage) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.fleet.state = Workers.MIXED
    stage.at(3600)
    stage.recover(leader)
    assert [each.verdict for each in stage.done()] == [Verdict.UNCLAIMED]
    answer(app, leader)
    assert call(app, stage).state == "PENDING"


def test_callers_are_told_when_the_result_backend_answers_again(
    app: Celery, stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader = stage.term()
    lose(stage, leader)
    with monkeypatch.context() as patch:
        patch.setattr(type(app.backend), "store_result", lambda *_, **__: 1 / 0)
        answer(app, leader)
    assert "cannot be notified yet: division by zero" in caplog.text
    answer(app, leader)
    assert call(app, stage).state == "REVOKED"


def test_after_a_day_nobody_is_told_any_more(app: Celery, stage: Stage) -> None:
    leader = stage.term()
    lose(stage, leader)
    stage.at(2 * 86400)
    answer(app, leader)
    assert call(app, stage).state == "PENDING"
    assert not stage.client.prefix(stage.keys.prefix("unanswered")).kvs
