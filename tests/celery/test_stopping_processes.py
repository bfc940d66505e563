"""Workers and beats that are told to stop at the moment their broker and their store are gone.

A supervisor tells all of them at once, gives them a few seconds, then kills. Nothing of ours may wait for a
store that does not answer any more.
"""

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest
from celery import Celery

from tests.harness import redis_broker
from tests.harness.beats import beats
from tests.harness.clocks import HOUR_S
from tests.harness.stores import nodes
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("C6")]

PATIENT = {"TEST_TTL": str(HOUR_S), "TEST_TIMEOUT": str(HOUR_S), "TEST_CLAIM_TIMEOUT": str(HOUR_S)}


def test_they_stop_without_waiting_for_a_broker_and_a_store_that_are_gone(tmp_path: Path) -> None:
    """An ordinary call to the store would take an hour. How soon: tests/simulation/fleet/delays.py."""
    with (
        redis_broker.running(tmp_path / "broker") as server,
        nodes() as (node,),
        closing(Bench(tmp_path, node, server.url)) as bench,
        beats(bench) as stage,
    ):
        worker = bench.worker("-Q", "other", ready=False, **PATIENT)
        processes = [worker.process, *(stage.start(**PATIENT).process for _ in range(2))]
        worker.wait_until_ready()
        stage.wait_for_messages(1)
        until(lambda: bench.advertised().get("w1@test"), "the worker has its lease")
        candidates = bench.keys.prefix("elections")
        until(lambda: len(bench.client.prefix(candidates).kvs) == 2, "both beats stand for election")
        bench.store.kill()
        os.kill(server.pid, signal.SIGKILL)
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(PATIENCE_S)


def test_a_worker_stops_although_the_broker_has_died_before_it_could_answer_a_question(
    tmp_path: Path,
) -> None:
    """Beats ask often. Celery would try to send the answer forever, and do nothing else meanwhile."""
    with (
        redis_broker.running(tmp_path / "broker") as server,
        nodes() as (node,),
        closing(Bench(tmp_path, node, server.url)) as bench,
        Celery(broker=server.url, set_as_current=False) as asking,
    ):
        worker = bench.worker("-Q", "other", **PATIENT)
        until(lambda: asking.control.ping(limit=1), "the worker has a connection for its answers")
        os.kill(worker.process.pid, signal.SIGSTOP)
        asking.control.ping(timeout=0.2)
        os.kill(server.pid, signal.SIGKILL)
        os.kill(worker.process.pid, signal.SIGCONT)
        log, signs = tmp_path / "w1.log", ("Control command error", "Connection to broker lost")
        until(lambda: any(each in log.read_text() for each in signs), "it notices that the broker is gone")
        worker.process.terminate()
        worker.process.wait(PATIENCE_S)
