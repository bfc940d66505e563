"""A worker that reaches the broker but not the store hands runs on, and keeps running other tasks."""

import pytest
from celery import Celery

from jobguard.doctor import celery_app as doctor
from jobguard.runs.records.run import Verdict
from tests.harness.proxy import proxied
from tests.harness.workers import WORLDS, Bench, until

pytestmark = pytest.mark.slow

CLAIM_TIMEOUT = {"TEST_CLAIM_TIMEOUT": "2"}


@WORLDS
def test_a_healthy_worker_gets_the_runs_that_a_cut_off_worker_took(bench: Bench) -> None:
    """No beat runs here, so a message that was dropped would never come again."""
    runs = [bench.plan(f"job {number}", "run_once") for number in range(3)]
    with proxied(bench.store.url) as network:
        cut_off = bench.worker(TEST_STORE=network.url, TEST_TTL="4", **CLAIM_TIMEOUT)
        until(bench.advertised, "it has a lease")
        network.freeze()
        for run in runs:
            bench.send(run, "run_once")
        until(lambda: cut_off.log.count("left unclaimed") >= len(runs), "it has taken them all")
        plain = bench.send_plain(1)
        until(lambda: bench.state(plain) == "SUCCESS", "it runs other tasks")

        bench.worker()
        for run in runs:
            done = until(lambda run=run: bench.done(run), "the healthy worker runs it", 60)  # type: ignore[misc]
            assert (done.verdict, done.n, done.worker) == (Verdict.RAN, 1, "w2@test")
            assert bench.events(run) == ["started", "finished"]


def test_the_doctor_says_that_a_worker_cannot_reach_the_store(bench: Bench) -> None:
    with proxied(bench.store.url) as network, Celery(broker=bench.broker, set_as_current=False) as app:
        network.freeze()
        bench.worker(TEST_STORE=network.url)

        def ask() -> doctor.WorkerReports | None:
            """Return None if a busy host has answered too late."""
            workers = doctor._ask_workers(app, bench.client, store_answers=True, broker_answers=True)
            return workers if workers.answered and workers.cut_off else None

        (finding,) = doctor._workers(until(ask, "the worker answers", 30), store_answers=True)
    assert finding.status == "fail"
    assert finding.text == "w1@test cannot reach the store, and so cannot start scheduled runs"


def test_the_doctor_names_both_namespaces_if_a_worker_uses_another(bench: Bench) -> None:
    with Celery(broker=bench.broker, set_as_current=False) as app:
        bench.worker(TEST_NAMESPACE=f"{bench.namespace}-shpo")

        def ask() -> doctor.WorkerReports | None:
            workers = doctor._ask_workers(app, bench.client, store_answers=True, broker_answers=True)
            return workers if workers.answered and workers.elsewhere else None

        (finding,) = doctor._workers(until(ask, "the worker answers", 30), store_answers=True)
    assert finding.status == "fail"
    assert finding.text == f"w1@test uses the namespace '{bench.namespace}-shpo', and this app 'default'"
