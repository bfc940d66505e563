"""A busy worker is not an absent one: the beat knows where a run's message waits, and for whom."""

from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery
from kombu import Exchange, Queue
from msgspec.structs import replace

from jobguard import observe, schedules
from jobguard.celery.beat.recover.lost_messages import LostMessages
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.operate.audited import Actor
from jobguard.runs.keys import task_id
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.worker import Deliveries, Worker, task_digests
from jobguard.runs.whereabouts import Workers
from tests.celery.beat.questions import answered, run
from tests.celery.stage import Stage, operators
from tests.harness.workers import Bench, until

TOPICS = Exchange("by-priority", type="topic")


@pytest.mark.parametrize(
    ("settings", "queue"),
    [
        ({"task_default_exchange_type": "topic", "task_default_queue": "topical"}, "topical"),
        (
            {
                "task_queues": [Queue(name, TOPICS, routing_key=f"{name}.#") for name in ("high", "low")],
                "task_routes": {"work": {"queue": "low", "routing_key": "low.harvest"}},
            },
            "low",
        ),
    ],
)
def test_a_run_on_a_topic_exchange_may_wait_for_a_worker_of_its_queue(
    stage: Stage, settings: dict[str, Any], queue: str
) -> None:
    def is_sent() -> bool:
        scheduler.tick()
        return any(each.published for each in stage.open())

    with operators(stage) as client, Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.update(settings, jobguard_endpoints=client.urls, jobguard_namespace=client.namespace)
        app.conf.result_expires = None
        actor = Actor(by="ann", via="test", reason="asked for")
        schedules.add(client, "work", schedules.Definition(task="work", cron="0 3 29 2 *"), actor=actor)
        schedules.trigger(client, "work", actor=actor)
        now, tasks = datetime.now(UTC), task_digests(["work"])
        entry = Worker(worker="w1@h", host="h", pid=1, since=now, queues=(queue,), tasks=tasks)
        client.put(stage.keys.worker(entry.worker), encode(entry))
        scheduler = Scheduler(app)
        try:
            until(is_sent, "the run is sent")
            assert [each.queue for each in stage.open()] == [queue]
            with patch.object(client, "store_time", lambda: now + timedelta(minutes=5)):
                status = observe.status(client)
        finally:
            scheduler.close()
            with app.connection_for_write() as connection:  # all apps of this process share the broker
                connection.default_channel.queue_purge(queue)
    assert (status.state, [each.state for each in status.attention if each.job]) == ("well", ["waiting"])


# --- a solo worker, which answers no question while it runs a task ---


def list_solo_worker(bench: Bench, full: bool = False, **deliveries: Any) -> None:
    entry = replace(advertisement("solo@h", "solo", 8), full=full)
    entry = replace(
        entry, queues=("celery",), tasks=task_digests(["work"]), deliveries=Deliveries(**deliveries)
    )
    bench.client.put(bench.keys.worker(entry.worker), encode(entry))


def test_a_message_waits_for_a_busy_solo_worker_and_is_never_taken_for_lost(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 0.1)
    monkeypatch.setattr("jobguard.celery.beat.recover.lost_messages._GAP_S", 0.0)
    monkeypatch.setattr("jobguard.celery.beat.recover.message_search.HELD_S", 0.0)
    record = run()
    with Celery("beats", broker=bench.broker, set_as_current=False) as app:
        fleet = LostMessages(app, bench.client, bench.keys)

        def found() -> tuple[Workers, bool]:
            return answered(fleet), fleet.is_held_up(record)

        app.send_task("work")
        list_solo_worker(bench, taken=(("celery", 0, 3),))
        assert found() == (Workers.QUEUED, True)
        app.control.purge()
        list_solo_worker(bench, held=task_digests([task_id(bench.namespace, record.occurrence, 1)]))
        assert found() == (Workers.RECEIVED, True)
        list_solo_worker(bench)
        assert [found() for _ in range(3)] == [(Workers.NONE, False)] * 3, "an unguarded one may have it"
        list_solo_worker(bench, full=True)
        assert found() == (Workers.NONE, True), "RabbitMQ may have delivered it unread"


def test_a_solo_worker_is_full_with_one_task() -> None:
    assert [advertisement("w@h", pool, 8).concurrency for pool in ("solo", "prefork")] == [1, 8]
