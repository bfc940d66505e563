"""Tasks of celery-singleton and celery-once, whose lock is taken when they are sent, keep running."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import celery_once.backends.redis
import celery_singleton.backends
import pytest
from celery import Celery, Task
from celery.app.task import Context
from celery_once import QueueOnce
from celery_singleton import Singleton
from redis import Redis

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import NotRun
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.run import Verdict
from jobguard.runs.whereabouts import Workers
from tests.celery.beat.messages import NOON, NOWHERE, record
from tests.celery.stage import Stage, concerns, job, problems_of_jobs, publish, work

OPTIONS = {
    "singleton": {"base": Singleton},
    "singleton that raises": {"base": Singleton, "raise_on_duplicate": True},
    "once": {"base": QueueOnce},
    "graceful once": {"base": QueueOnce, "once": {"graceful": True}},
}
NEXT = record(nominal=NOON + timedelta(minutes=1))


def sweep(shop: int) -> None: ...


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("locks", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = NOWHERE
        app.conf.beat_schedule = {"work": {"task": "beats.work", "schedule": 60.0, "args": (1,)}}
        yield app


@pytest.fixture
def locks(app: Celery, redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Redis]:
    """The Redis of both libraries, which each keep one client for the process."""
    url = redis_url.rpartition("/")[0] + "/13"
    app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {}}
    backend = celery_singleton.backends.RedisBackend(url)
    with backend.redis as redis:
        monkeypatch.setattr(celery_singleton.backends, "_backend", backend)
        monkeypatch.setattr(celery_once.backends.redis, "redis", redis)
        yield redis
        redis.flushdb()


@pytest.fixture(params=OPTIONS)
def task(app: Celery, locks: Redis, request: pytest.FixtureRequest) -> Any:
    return app.task(name="beats.work", shared=False, lazy=False, **OPTIONS[request.param])(sweep)


def meet(task: Any, headers: dict[str, Any], event: NotRun) -> None:
    """A worker gets this message, and does not run it."""
    request = Context(headers, args=[1], kwargs={}, delivery_info={})
    delivery = Delivery.read(task, request, headers[HEADER])
    resend.carry_out(delivery, delivery.fate(event), notify_beat=lambda: None)


@pytest.mark.parametrize("event", [NotRun.OVER, NotRun.MUST_WAIT])
def test_the_next_run_is_sent_once_a_worker_has_dropped_the_message_that_had_the_lock(
    app: Celery, task: Any, sent: list[dict[str, Any]], event: NotRun
) -> None:
    send = partial(publish, Scheduler(app))
    assert [send(record()).sent, send(NEXT).sent] == [Sent.YES, Sent.LOCKED]
    (first,) = sent
    meet(task, first, event)
    assert (send(NEXT).sent, len(sent)) == (Sent.YES, 2)


def test_the_lock_of_another_call_is_never_freed(
    app: Celery, task: Any, locks: Redis, sent: list[dict[str, Any]]
) -> None:
    send = partial(publish, Scheduler(app))
    send(record())
    locks.flushdb()  # the lock expires
    task.delay(1)
    theirs = {key: locks.get(key) for key in locks.scan_iter()}
    meet(task, sent[0], NotRun.OVER)
    assert [send(record(published=1)).sent, send(record(n=2)).sent] == [Sent.LOCKED] * 2
    assert {key: locks.get(key) for key in locks.scan_iter()} == theirs != {}


def test_a_duplicate_leaves_the_lock_to_the_copy_that_runs(
    app: Celery, task: Any, sent: list[dict[str, Any]]
) -> None:
    send = partial(publish, Scheduler(app))
    send(record())
    meet(task, sent[0], NotRun.IN_USE)
    assert send(NEXT).sent is Sent.LOCKED


def test_a_run_is_not_locked_out_by_its_own_earlier_message(
    app: Celery, task: Any, sent: list[dict[str, Any]]
) -> None:
    send = partial(publish, Scheduler(app))
    send(record())
    meet(task, sent[0], NotRun.CANNOT_CLAIM)  # it is handed on
    send(record(published=1))  # it was lost
    send(record(n=2))  # its process was killed
    assert (len(sent), send(NEXT).sent) == (4, Sent.LOCKED)


@pytest.mark.parametrize("task", ["once"], indirect=True)
def test_the_lock_keeps_its_expiry(app: Celery, task: Any, locks: Redis) -> None:
    publish(Scheduler(app), record())
    assert 0 < locks.ttl(task.get_key([1])) <= 3600


@pytest.mark.usefixtures("task")
def test_its_only_message_may_wait_for_a_day_unless_the_job_has_a_deadline(app: Celery) -> None:
    ours = Scheduler(app)._loop.source.reading.jobs["work"]
    hurried = replace(ours, policy=replace(ours.policy, start_deadline=30))
    deadlines = [each.opened(NOON, NOON, several=False, planner="").deadline for each in (ours, hurried)]
    assert deadlines == [NOON + timedelta(days=1), NOON + timedelta(seconds=30)]


@pytest.mark.parametrize(("accepts", "result"), [(False, Sent.UNSEEN), (True, Sent.YES)])
def test_a_projects_own_apply_async_may_send_nothing(app: Celery, accepts: bool, result: Sent) -> None:
    class Outbox(Task):  # type: ignore[misc]
        def apply_async(self, *_: Any, task_id: str, **__: Any) -> Any:
            return self.AsyncResult(task_id) if accepts else None

    app.task(name="beats.work", shared=False, lazy=False, base=Outbox)(sweep)
    assert publish(Scheduler(app), record()).sent is result


# --- what the leader makes of it ---


def test_runs_are_skipped_without_an_alarm_while_the_one_with_the_lock_waits_for_a_worker(
    stage: Stage,
) -> None:
    leader = stage.term(replace(job(), locks_when_sent=True))
    stage.fleet.state = Workers.QUEUED
    for minute in range(1, 6):
        stage.at(60 * minute)
        leader.plan_due()
        stage.recover(leader)
        stage.broker = Sent.LOCKED
    assert [each.verdict for each in stage.done()] == [Verdict.SKIPPED] * 4
    assert "blocked" not in problems_of_jobs(stage)
    assert (len(work(stage)), concerns(stage)) == (1, [])


def test_status_names_a_lock_that_no_run_holds(stage: Stage) -> None:
    leader = stage.term()
    stage.broker, stage.error = Sent.LOCKED, "celery_once sent no message"
    for minute in range(1, 4):
        stage.at(60 * minute)
        leader.plan_due()
    assert [(each.kind, stage.error in each.text) for each in concerns(stage)] == [("blocked", True)]


@pytest.mark.parametrize(("answer", "overlap"), [(Sent.UNSEEN, "skip"), (Sent.LOCKED, "queue-one")])
def test_a_run_that_may_still_start_stays_open_and_does_not_count_as_published(
    stage: Stage, answer: Sent, overlap: str
) -> None:
    leader = stage.term(job(overlap=overlap))
    stage.broker, stage.error = answer, "no message"
    stage.at(60)
    leader.plan_due()
    stage.recover(leader)
    assert [(each.published, each.send_error) for each in stage.open()] == [(0, "no message")]
    stage.broker, stage.fleet.state = Sent.YES, Workers.GUARDED
    stage.at(95)
    stage.recover(leader)
    assert (len(work(stage)), concerns(stage)) == (1, [])


@pytest.mark.parametrize(("refusals", "sent_by"), [(1, 60.5), (2, 66)])
def test_a_waiting_run_is_tried_again_at_once_if_its_predecessor_was_still_freeing_the_lock(
    stage: Stage, refusals: int, sent_by: float
) -> None:
    leader = stage.term(job(overlap="queue-one"))
    stage.broker, stage.error = Sent.LOCKED, "no message"
    stage.at(60)
    leader.plan_due()
    for _ in range(refusals):
        stage.recover(leader)
    stage.broker, stage.fleet.state = Sent.YES, Workers.GUARDED
    for second in (60.5, 66):
        stage.at(second)
        stage.recover(leader)
        assert [each.published for each in stage.open()] == [second >= sent_by]
