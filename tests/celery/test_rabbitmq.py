"""What RabbitMQ does and Redis does not: it refuses or confirms messages, and has quorum queues."""

import os
import signal

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from jobguard.celery.ask_broker import connection_error
from jobguard.celery.ask_workers import ask, why_no_remote_control
from jobguard.runs.records.run import Open, Verdict
from tests.harness import rabbitmq
from tests.harness.beats import PATIENT, Message, beats
from tests.harness.celery_version import needs_celery
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True, scope="session"),
    pytest.mark.timeout(300),  # the first sets the broker up, and its rabbitmqctl takes seconds
]


def test_a_refused_login_counts_as_no_connection(broker_url: str) -> None:
    """For kombu it is an error of a channel. A leader with an old password took it for an answer."""
    with Celery(broker=broker_url, set_as_current=False) as app:
        assert connection_error(app) is None
    with Celery(broker=broker_url.replace(":guest@", ":outdated@"), set_as_current=False) as app:
        assert "ACCESS_REFUSED" in str(connection_error(app))


@pytest.mark.covers("B4")
def test_a_message_that_the_broker_refuses_is_sent_again_when_it_takes_it(bench: Bench) -> None:
    """The queue is full, so the message is not noted as published. It runs once when there is room."""
    app = {"TEST_GUARD": "1", "TEST_QUEUE_LIMIT": "1", **PATIENT}
    with beats(bench) as on:
        beat = on.start(**app)
        until(lambda: beat.log.count("Message Error") >= 1, "the second one is refused")

        def first_two() -> list[Open] | None:
            two = sorted(on.opened().values(), key=lambda each: each.nominal)[:2]
            return two if [each.published for each in two] == [1, 0] else None

        first, second = until(first_two, "the first one is noted as published, alone")
        beat.stop()  # the next leader has not just failed with it, and does not wait for half a minute
        bench.worker(app="tests.celery.beat_app", **app)
        on.start(**app)
        for each in (first, second):
            assert bench.verdict(each.occurrence).verdict is Verdict.RAN
    assert_each_ran_once(bench)


@pytest.mark.covers("B4")
def test_a_connection_that_ends_before_the_confirmation_makes_a_copy_and_no_second_run(bench: Bench) -> None:
    with beats(bench) as on, rabbitmq.ConfirmLost(bench.broker) as url:
        on.start(TEST_BROKER=url, **PATIENT)

        def twice() -> Message | None:
            messages = on.messages()
            ids = [each.task_id for each in messages]
            return next((each for each in messages if ids.count(each.task_id) == 2), None)

        first = until(twice, "the first is sent again")
        worker = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1", **PATIENT)
        assert bench.verdict(first.occurrence).verdict is Verdict.RAN
        until(lambda: " not run: " in worker.log, "the copy is dropped")
    assert_each_ran_once(bench)


@pytest.mark.covers("B4")
def test_a_broker_that_takes_nothing_for_a_while_costs_no_run(
    bench: Bench, rabbitmq_server: rabbitmq.Broker
) -> None:
    """With an alarm of its memory or disk, RabbitMQ accepts connections and reads no messages."""
    app = {"TEST_GUARD": "1", **PATIENT}
    app["TEST_OPTIONS"] = '{"confirm_timeout": 0.2}'  # 3 s, if the entry says nothing
    rabbitmq_server.control("set_vm_memory_high_watermark", "0")
    try:
        with beats(bench) as on:
            beat = on.start(**app)
            until(lambda: len(on.opened()) >= 1, "one is planned")
            until(lambda: len(on.opened()) >= 2, "it plans on")
            assert {each.published for each in on.opened().values()} == {0}
            assert beat.process.poll() is None
            waiting = list(on.opened())
            rabbitmq_server.control("set_vm_memory_high_watermark", "0.6")
            bench.worker(app="tests.celery.beat_app", **app)
            for each in waiting:
                assert bench.verdict(each).verdict is Verdict.RAN
    finally:
        rabbitmq_server.control("set_vm_memory_high_watermark", "0.6")
    assert_each_ran_once(bench)


def test_without_confirmations_an_alarm_is_named_and_its_end_is_noticed(
    bench: Bench, rabbitmq_server: rabbitmq.Broker
) -> None:
    with beats(bench) as on:
        rabbitmq_server.control("set_vm_memory_high_watermark", "0")
        try:
            on.start(TEST_TRANSPORT="{}", **PATIENT)
            blocked = until(
                lambda: [run for run, record in on.opened().items() if "disk alarm" in record.send_error],
                "a run waits for the end of the alarm",
            )
        finally:
            rabbitmq_server.control("set_vm_memory_high_watermark", "0.6")
        until(lambda: on.opened()[blocked[0]].published, "it is sent")


def test_an_alarm_is_no_refusal_of_remote_control(
    broker_url: str, rabbitmq_server: rabbitmq.Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first question's blocked connection keeps its queue, whose name kombu may choose again."""
    monkeypatch.setattr("kombu.pidbox.oid_from", lambda _: "the same address")
    with Celery(broker=broker_url, set_as_current=False) as app:
        app.conf.broker_transport_options = {"confirm_publish": True, "read_timeout": 2}
        rabbitmq_server.control("set_vm_memory_high_watermark", "0")
        try:
            for _ in range(2):
                with pytest.raises((OperationalError, TimeoutError)) as failure:
                    ask(app, "ping")
                assert why_no_remote_control(app, failure.value) == ""
        finally:
            rabbitmq_server.control("set_vm_memory_high_watermark", "0.6")


def assert_each_ran_once(bench: Bench) -> None:
    ran = [line["nominal"] for line in bench.journal()]
    assert len(set(ran)) == len(ran)


# --- quorum queues need a fixed prefetch count, and keep retries until they are due --------------

NAME = "quorum"
QUEUE = Queue(
    NAME, Exchange(NAME, type="topic"), routing_key=NAME, queue_arguments={"x-queue-type": "quorum"}
)


@pytest.mark.covers("P2")
@needs_celery(5, 5, "quorum queues")
def test_copies_retries_and_crashes_with_a_quorum_queue(bench: Bench) -> None:
    environment = {"app": "tests.celery.call_limits_app", "TEST_QUORUM_QUEUE": NAME}
    worker = bench.worker(**environment)
    assert "Global QoS is disabled" in worker.log
    for job, seconds in (("never", 3600), ("later", 1)):
        occurrence = bench.plan(job, "retry_later")
        bench.send(occurrence, "retry_later", 1, seconds, queue=QUEUE)
        bench.started(occurrence)
    assert bench.verdict(occurrence).verdict is Verdict.RAN, "the one that is not due is in nobody's way"
    once = bench.plan("once", "run_once")
    for _ in range(3):
        bench.send(once, "run_once", queue=QUEUE)
    assert bench.verdict(once).verdict is Verdict.RAN
    until(lambda: worker.log.count(" not run: ") == 2, "two copies are dropped")
    assert bench.events(once) == ["started", "finished"]

    gate = bench.gate("late")
    with bench.caller() as app:
        sent = app.send_task("late", (1, str(gate)), queue=QUEUE)

        def starts() -> list[int]:
            return [line["pid"] for line in bench.journal() if line["job"] == "late(customer=1)"]

        until(lambda: len(starts()) == 1, "it runs")
        os.kill(starts()[0], signal.SIGKILL)
        until(lambda: len(starts()) == 2, "it is delivered again, and has its key")
        gate.touch()
        assert sent.get(PATIENCE_S) == "result"

    running, prefetched = bench.plan("running", "run_late"), bench.plan("prefetched", "run_late")
    bench.send(running, "run_late", 1, str(bench.gate("running")), queue=QUEUE)
    bench.started(running)
    bench.send(prefetched, "run_late", queue=QUEUE)
    worker.kill()
    second = bench.worker(**environment)
    assert bench.verdict(prefetched).verdict is Verdict.RAN
    until(lambda: second.log.count(" not run: ") == 1, "the leading beat repeats what was claimed")
    assert bench.events(running) == ["started"]
