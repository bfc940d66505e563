"""jobguard on Amazon SQS, which has no remote control. The server is a stand-in."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

import jobguard
from jobguard.celery.beat.recover import lost_messages, message_search
from jobguard.celery.beat.recover.lost_messages import LostMessages
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.client import Client
from jobguard.doctor.celery_app import check_app
from jobguard.runs.keys import Occurrence
from jobguard.runs.whereabouts import Workers
from tests.celery.beat.questions import DUE, WORK, answered, run
from tests.celery.stage import publish
from tests.harness import sqs
from tests.harness.beats import PATIENT, beats
from tests.harness.proxy import proxied
from tests.harness.stores import Node
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server() -> Iterator[sqs.Sqs]:
    with sqs.running() as running:
        yield running


@pytest.fixture(autouse=True)
def empty_kombu_caches(server: sqs.Sqs) -> None:
    """Older versions of kombu cache a queue's URL and client per process, even if they lead to a proxy."""
    from kombu.transport.SQS import Channel  # only now, because it imports boto3, which takes seconds

    for name in ("_queue_cache", "_predefined_queue_clients"):
        if isinstance(cache := getattr(Channel, name, None), dict):
            cache.clear()


@pytest.fixture
def queue(server: sqs.Sqs) -> Iterator[str]:
    url = server.client.create_queue(QueueName="celery")["QueueUrl"]
    yield url
    server.client.delete_queue(QueueUrl=url)


@pytest.fixture
def bench(tmp_path: Path, store: Node, server: sqs.Sqs, queue: str) -> Iterator[Bench]:
    bench = Bench(tmp_path, store, server.url, namespace=tmp_path.name)
    yield bench
    bench.close()


def project(bench: Bench, options: dict[str, Any]) -> Celery:
    app = Celery("beats", broker=bench.broker, set_as_current=False)
    app.conf.update(
        broker_transport_options=options,
        beat_scheduler="jobguard",
        beat_schedule={"work": {"task": WORK, "schedule": 1.0}},
        jobguard_endpoints=[bench.store.url],
        jobguard_namespace=bench.namespace,
    )
    jobguard.install(app)
    return app


@pytest.mark.parametrize("predefined", [False, True])
def test_jobs_run_and_the_doctor_sees_the_worker_without_making_a_queue(
    bench: Bench, server: sqs.Sqs, queue: str, predefined: bool
) -> None:
    options = {"wait_time_seconds": 1} | (
        {"predefined_queues": {"celery": {"url": queue}}} if predefined else {}
    )
    environment = {**PATIENT, "TEST_GUARD": "1", "TEST_TRANSPORT": json.dumps(options)}
    bench.worker(app="tests.celery.beat_app", ready=False, **environment)
    with beats(bench) as on:
        beat = on.start(**environment)
        until(lambda: len(bench.client.prefix(bench.keys.prefix("done", "work")).kvs) >= 2, "two runs end")
    assert "Traceback" not in beat.log
    with (
        project(bench, options) as app,
        Client([bench.store.url], namespace=bench.namespace, timeout=30) as client,
    ):
        found = {each.check: each for each in check_app(app, client)}
    assert [found[check].status for check in ("broker", "workers", "tasks")] == ["pass"] * 3
    assert "w1@test" in found["workers"].text
    assert "JOBGUARD_ALL_WORKERS_GUARDED" in found["remote-control"].fix
    assert server.queues() == [queue]


@pytest.mark.parametrize("predefined", [False, True])
def test_a_message_is_unsent_if_sqs_has_become_unreachable(
    bench: Bench, queue: str, predefined: bool
) -> None:
    options = {"predefined_queues": {"celery": {"url": queue}}} if predefined else {}
    with ExitStack() as way, project(bench, options) as app:
        proxy = way.enter_context(proxied("http://" + bench.broker.rpartition("@")[2]))
        app.conf.update(
            broker_url=proxy.url.replace("http://", "sqs://dummy:dummy@"), task_publish_retry=False
        )
        scheduler = Scheduler(app)
        assert publish(scheduler, run()).sent is Sent.YES
        way.close()
        assert publish(scheduler, run(1)).sent is Sent.NO


def test_a_message_is_followed_from_the_queue_to_a_worker_that_dies(
    bench: Bench, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_search, "SQS_LAG_S", 0.0)
    monkeypatch.setattr(lost_messages, "_GAP_S", 0.0)
    options = {"wait_time_seconds": 1, "predefined_queues": {"celery": {"url": queue}}}
    with project(bench, options) as app:
        unsure, sure = (
            LostMessages(app, bench.client, bench.keys, all_guarded=each) for each in (False, True)
        )
        bench.send(Occurrence("work", DUE), WORK, countdown=600)
        assert answered(unsure) is answered(sure) is Workers.QUEUED
        worker = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1", TEST_TRANSPORT=json.dumps(options))
        until(lambda: answered(sure) is Workers.RECEIVED, "the worker notes it in the store")
        bench.crash(worker)
        until(lambda: answered(sure) is Workers.GUARDED, "its lease ends")
        until(lambda: answered(unsure) is Workers.VANISHED, "a worker without jobguard may have taken it")
