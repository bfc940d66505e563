"""Processes that die, leases that end and messages that come again between two steps of a run."""

import json
import os
import signal
import subprocess
import sys
import textwrap

import pytest
from celery import Celery

from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from tests.harness.clocks import HOUR_S
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = pytest.mark.slow


@pytest.mark.covers("X4")
def test_the_message_of_a_process_killed_beside_its_claim_is_sent_again_at_once(bench: Bench) -> None:
    """There is no beat, so the main process sends it. Its next look at the claims would come too late."""
    asked, hour = bench.gate("claim"), str(HOUR_S)
    bench.worker("-c", "2", TEST_TTL=hour, TEST_LATER_S=hour, TEST_HOLD_CLAIM=str(asked))
    for when in ("landed", "unsent"):
        occurrence = bench.plan(when, "run_once")
        asked.write_text(when)
        sent = bench.send(occurrence, "run_once")
        pid = held_claim(bench)
        assert (bench.active(occurrence) is not None) == (when == "landed")
        os.kill(pid, signal.SIGKILL)
        assert bench.verdict(occurrence).verdict is Verdict.RAN
        until(lambda sent=sent: bench.state(sent) == "SUCCESS", "its caller has the result")


@pytest.mark.covers("X4")
def test_a_message_is_sent_again_for_a_retry_too_and_by_a_worker_that_stops(bench: Bench) -> None:
    """The retry waits for the first try, which has not ended yet."""
    asked, gate = bench.gate("claim"), bench.gate("retry")
    worker = bench.worker("-c", "2", TEST_HOLD_CLAIM=str(asked))
    retried, leaving = bench.plan("retried", "retry_slowly"), bench.plan("leaving", "run_once")
    bench.send(retried, "retry_slowly", 1, str(gate))
    until(gate.with_name(f"{gate.name}.held").exists, "the first try has published the retry")
    asked.write_text("unsent")
    os.kill(held_claim(bench), signal.SIGKILL)
    until(lambda: worker.log.count("; sent again") == 1, "so does its worker")
    gate.touch()
    assert bench.verdict(retried).r == 1
    asked.write_text("landed")
    bench.send(leaving, "run_once")
    pid = held_claim(bench)
    bench.wait_until_busy(worker)
    worker.process.terminate()
    until(lambda: "Warm shutdown" in worker.log, "the worker is told to stop")
    os.kill(pid, signal.SIGKILL)
    worker.process.wait(PATIENCE_S)
    assert worker.log.count("; sent again") == 2


def held_claim(bench: Bench) -> int:
    """Find the process that worker_app.hold_claim holds."""
    (held,) = until(lambda: list(bench.directory.glob("gate-claim.*")), "a process claims")
    held.unlink()
    return int(held.suffix[1:])


def test_a_lease_that_somebody_revoked_stops_the_body_and_another_takes_its_place(bench: Bench) -> None:
    bench.worker()
    occurrence = bench.plan("revoked lease", "cling")
    bench.send(occurrence, "cling", 1, str(bench.gate("never")))
    start = bench.started(occurrence)
    kv = bench.client.get(bench.keys.active(occurrence))
    assert kv
    bench.client.revoke(kv.lease)
    until(lambda: not bench.running_guarded(start["pid"]), "the body stops")
    until(lambda: bench.advertised().get("w1@test"), "the worker has a lease again")
    assert bench.events(occurrence) == ["started"]
    following = bench.plan("following", "run_once")
    bench.send(following, "run_once")
    assert bench.verdict(following).verdict is Verdict.RAN


def test_a_process_whose_incarnation_is_gone_takes_another_and_the_delivery_runs(bench: Bench) -> None:
    """Incarnations end with a lease that was revoked, and a delivery may come before the next lease."""
    bench.worker()
    warm, occurrence = bench.plan("warm", "run_once"), bench.plan("nameless", "run_once")
    bench.send(warm, "run_once")
    bench.verdict(warm)
    (name,) = bench.client.prefix(bench.keys.prefix("children"), keys_only=True).kvs
    bench.client.delete(name.key)
    bench.send(occurrence, "run_once")
    assert bench.verdict(occurrence).verdict is Verdict.RAN
    (other,) = bench.client.prefix(bench.keys.prefix("children"), keys_only=True).kvs
    assert other.key != name.key


def test_processes_that_are_replaced_after_each_task_leave_nothing(bench: Bench) -> None:
    bench.worker("-c", "2", "--max-tasks-per-child", "1", TEST_TTL="6")
    done = [bench.plan("replaced", "run_once", overlap="allow") for _ in range(6)]
    for occurrence in done:
        bench.send(occurrence, "run_once", overlap="allow")
    assert {bench.verdict(occurrence).verdict for occurrence in done} == {Verdict.RAN}
    until(lambda: len(bench.shared_files("child-*")) <= 2, "the files of those replaced are gone")
    assert len(bench.client.prefix(bench.keys.prefix("children")).kvs) <= 2, "so are their names"
    assert len(bench.client.prefix(bench.keys.prefix("running")).kvs) == 0


def test_a_body_that_calls_exit_has_failed_and_its_caller_hears_of_it(bench: Bench) -> None:
    bench.worker()
    occurrence = bench.plan("leaving", "leave", reruns=3)
    sent = bench.send(occurrence, "leave", 1, "SystemExit")
    assert "TaskExited: the task called sys.exit()" in bench.verdict(occurrence).error
    until(lambda: bench.state(sent) == "FAILURE", "its caller is told")


@pytest.mark.parametrize("how", ["SIGTERM", "KeyboardInterrupt"])
def test_a_body_that_ends_its_process_is_lost_and_not_stuck(bench: Bench, how: str) -> None:
    bench.worker()
    occurrence = bench.plan("leaving", "leave")
    bench.send(occurrence, "leave", 1, how)
    bench.started(occurrence)
    until(lambda: bench.active(occurrence) is None, "the claim is freed")
    attempt = bench.attempt(occurrence, 1)
    assert attempt
    assert attempt.outcome == "lost"
    following = bench.plan("following", "run_once")
    bench.send(following, "run_once")
    assert bench.verdict(following).verdict is Verdict.RAN


@pytest.mark.covers("P15")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_bodies_of_one_worker_hold_a_lock_one_after_the_other(bench: Bench, pool: str) -> None:
    """They may share a client and a worker's name, but that does not make two of them one holder."""
    bench.worker("-P", pool, "-c", "2")
    with Celery("sender", broker=bench.broker, set_as_current=False) as app:
        sent = [app.send_task("hold_the_lock").id for _ in range(6)]
    until(lambda: {bench.state(each) for each in sent} == {"SUCCESS"}, "all had it")
    said = bench.journal()
    assert [line["event"] for line in said] == ["enters", "leaves"] * 6
    tokens = [line["token"] for line in said]
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 6


def test_a_process_that_tests_has_one_worker_after_the_other(bench: Bench) -> None:
    """Celery's fixture `celery_worker` starts them so. The second worker has a lease of its own."""
    occurrence = bench.plan("expired", "alone")
    program = """
        import json, os
        from celery import Celery
        from celery.contrib.testing.worker import start_worker
        import jobguard
        app = Celery("tested", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
        app.conf.jobguard_endpoints = [os.environ["TEST_STORE"]]
        app.conf.jobguard_namespace = os.environ["TEST_NAMESPACE"]
        jobguard.install(app)
        @app.task(name="alone", jobguard={"lock": []})
        def alone(): return jobguard.held().name
        for headers in ({}, json.loads(os.environ["TEST_HEADERS"])):
            with start_worker(app, perform_ping_check=False):
                alone.apply_async(expires=-1, headers=headers)
                assert alone.delay().get(timeout=100) == "alone()"
    """
    headers = json.dumps({HEADER: header(bench.namespace, occurrence, 1)})
    subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)],
        env=bench.environment(TEST_HEADERS=headers),
        check=True,
        timeout=4 * PATIENCE_S,
    )
    assert bench.verdict(occurrence).verdict is Verdict.EXPIRED
