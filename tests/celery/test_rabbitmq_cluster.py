"""Two beats and a worker on three real RabbitMQ nodes, with a quorum queue and confirmations."""

import os
import signal
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from jobguard import Client, observe
from jobguard.runs.records.run import Verdict
from tests.harness import rabbitmq
from tests.harness.beats import PATIENT, Beats, beats
from tests.harness.celery_version import needs_celery
from tests.harness.workers import Bench, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), needs_celery(5, 5, "quorum queues")]

APP = {**PATIENT, "TEST_GUARD": "1", "TEST_QUORUM": "1", "TEST_TTL": "3600", "TEST_SCHEDULE": '{"work": 3}'}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[rabbitmq.Broker]]:
    with rabbitmq.cluster(tmp_path / "rabbitmq", 3) as started:
        started[0].control("await_online_nodes", "3")
        yield started


def wait_for_a_new_run(bench: Bench) -> None:
    now = datetime.now(UTC)
    until(lambda: any(datetime.fromisoformat(line["nominal"]) > now for line in bench.journal()), "a new run")


def has_failed_with(on: Beats, error: str) -> bool:
    return any(error in record.send_error for record in on.opened().values())


def status_says(bench: Bench, words: str) -> bool:
    with Client([bench.store.url], namespace=bench.namespace) as client:
        return any(words in concern.text for concern in observe.status(client).attention)


def test_jobs_outlive_a_memory_alarm_and_a_dead_first_node(
    bench: Bench, nodes: list[rabbitmq.Broker]
) -> None:
    first, *others = nodes
    # Celery's own worker may not survive the crash of its node, so it uses one that stays.
    bench.worker(
        "--without-heartbeat", app="tests.celery.beat_app", ready=True, TEST_BROKER=others[-1].url, **APP
    )
    with beats(bench) as on:
        for _ in range(2):
            on.start(TEST_BROKER=";".join(node.url for node in nodes), **APP)
        wait_for_a_new_run(bench)

        first.control("set_vm_memory_high_watermark", "0")
        until(lambda: status_says(bench, "memory or disk alarm"), "status names the alarm")
        waiting = set(on.opened())
        first.control("set_vm_memory_high_watermark", "0.6")
        wait_for_a_new_run(bench)
        assert sum(beat.terms for beat in on.beats) == 1, "the leader has not hung"

        # For a moment, no node accepts the beats. The first one never comes back.
        for node in others:
            node.control("suspend_listeners")
        os.killpg(first.pid, signal.SIGKILL)
        until(lambda: has_failed_with(on, "refused"), "a message fails")
        waiting |= on.opened().keys()
        for node in others:
            node.control("resume_listeners")
        wait_for_a_new_run(bench)
        assert {bench.verdict(run).verdict for run in waiting} == {Verdict.RAN}
    ran = [line["nominal"] for line in bench.journal()]
    assert len(set(ran)) == len(ran)
