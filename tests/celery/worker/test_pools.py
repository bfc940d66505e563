"""Pools without processes claim as prefork does. A body that cannot be stopped is rejected at its end."""

import os
import signal
from typing import Any

import pytest

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Verdict
from tests.celery.worker.faults import ENDLESS
from tests.harness.celery_version import SPAWNED, needs_celery
from tests.harness.redis_broker import is_running
from tests.harness.workers import Bench, WorkerProcess, until

pytestmark = pytest.mark.slow

TTL = 4.0  # where it is the subject
in_each_pool = pytest.mark.parametrize("pool", ["threads", "gevent", "solo"])


@pytest.fixture
def worker(bench: Bench, pool: str) -> WorkerProcess:
    return bench.worker("-P", pool, "-c", "4", TEST_TTL="6")


@pytest.fixture
def hasty(bench: Bench, pool: str) -> WorkerProcess:
    return bench.worker("-P", pool, "-c", "4", TEST_TTL=f"{TTL:.0f}")


def lost(bench: Bench, occurrence: Occurrence) -> None:
    """Wait until the claim is gone and the attempt counts as lost."""
    until(lambda: bench.active(occurrence) is None, "the claim is freed")
    attempt = bench.attempt(occurrence, 1)
    assert attempt is not None
    assert attempt.outcome == "lost", attempt


@pytest.mark.covers("T16")
@in_each_pool
def test_of_four_copies_one_runs(bench: Bench, pool: str) -> None:
    worker = bench.worker("-P", pool, "-c", "4", TEST_TTL="600")
    occurrence, gate = bench.plan("digest", "run_once"), bench.gate("digest")
    for _ in range(4):
        bench.send(occurrence, "run_once", 1, str(gate))
    bench.started(occurrence)
    if pool != "solo":  # there the next comes when the first is done
        until(lambda: worker.log.count(": second delivery, already running on ") == 3, "three are told")
    gate.touch()
    assert bench.verdict(occurrence).verdict is Verdict.RAN
    until(lambda: worker.log.count(" not run: ") == 3, "three are dropped")
    assert bench.events(occurrence) == ["started", "finished"]
    assert worker.stop() == 0
    until(lambda: not bench.advertised(), "its lease goes with it")  # by itself it would live on


@pytest.mark.covers("T12", "C2")
@in_each_pool
def test_what_celery_makes_of_a_task_is_one_run(bench: Bench, pool: str) -> None:
    assert_one_run_of_each(bench, bench.worker("-P", pool, "-c", "4", **ENDLESS))


@pytest.mark.covers("C8")
def test_spawned_processes_guard_as_forked_ones_do(bench: Bench) -> None:
    worker = bench.worker("-c", "2", TEST_SPAWN="1", **SPAWNED, **ENDLESS)
    killed = bench.plan("killed", "run_once")
    sent = bench.send(killed, "run_once", 1, str(bench.gate("never")))
    os.kill(bench.started(killed)["pid"], signal.SIGKILL)
    lost(bench, killed)
    until(lambda: bench.state(sent) == "FAILURE", "its caller is told")
    assert_one_run_of_each(bench, worker)


def assert_one_run_of_each(bench: Bench, worker: WorkerProcess) -> None:
    """Run tasks that are retried, replaced or sent back, and a copy of one that callers wait for."""
    cases: list[tuple[str, list[Any], Any, int, int]] = [  # task, arguments, result, last retry, starts
        ("retry_once", [{}], 2, 2, 3),
        ("autoretry", [], 2, 2, 3),
        ("replace", [], "result", 1, 2),
        ("replace_by_many", [], [2, 3], 0, 1),
        ("reject_first", [str(bench.gate("rejected"))], "second time", 0, 2),
    ]
    runs = {task: bench.plan(task, task) for task, *_ in cases}
    sent = {task: bench.send(runs[task], task, 1, *args) for task, args, *_ in cases}
    late = bench.plan("late", "run_late")
    awaited = bench.send_awaited(late, "run_late")
    for task, _, result, r, starts in cases:
        done = (bench.verdict_after_workflow if task == "replace_by_many" else bench.verdict)(runs[task])
        assert (done.verdict, done.n, done.r) == (Verdict.RAN, 1, r), task
        until(lambda task=task: bench.state(sent[task]) == "SUCCESS", f"{task} has its result")  # type: ignore[misc]
        assert (bench.result(sent[task]) or {})["result"] == result
        assert bench.events(runs[task]).count("started") == starts
    until(lambda: bench.state(awaited.end) == "SUCCESS", "the chain and the chord go on")
    awaited.again()
    until(lambda: f"[{awaited.id}] not run: " in worker.log, "the copy is dropped")
    assert bench.verdict(late).verdict is Verdict.RAN
    assert bench.events(late) == ["started", "finished"]
    assert bench.told() == ["result", [2, "result"]]


@in_each_pool
def test_a_body_without_its_claim_learns_that_and_its_outcome_is_rejected(
    bench: Bench, worker: WorkerProcess
) -> None:
    occurrence, gate = bench.plan("careful", "check"), bench.gate("careful")
    bench.send(occurrence, "check", 1, str(gate))
    bench.started(occurrence)
    bench.client.delete(bench.keys.active(occurrence))
    until(lambda: "cannot be stopped" in worker.log, "the worker says so")
    gate.touch()
    until(lambda: "refused" in bench.events(occurrence), "check() refuses")
    assert bench.events(occurrence) == ["started", "refused"]
    until(lambda: "was gone" in worker.log, "so does the store")
    assert bench.verdict(occurrence).verdict is Verdict.UNRECORDED
    until(lambda: not bench.shared_files("stop-*"), "the request to stop is forgotten")


@pytest.mark.covers("C10")
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_body_whose_lease_expired_learns_that_and_its_outcome_is_rejected(
    bench: Bench, hasty: WorkerProcess
) -> None:
    occurrence, gate = bench.plan("late", "check"), bench.gate("late")
    bench.send(occurrence, "check", 1, str(gate))
    bench.started(occurrence)
    hasty.process.send_signal(signal.SIGSTOP)
    until(lambda: bench.active(occurrence) is None, "its lease has ended")
    hasty.process.send_signal(signal.SIGCONT)
    until(lambda: "cannot be stopped" in hasty.log, "the worker says so")
    gate.touch()
    until(lambda: "refused" in bench.events(occurrence), "check() refuses")
    assert bench.verdict(occurrence).verdict is Verdict.UNRECORDED


@in_each_pool
def test_a_body_that_would_end_its_process_ends_its_run_and_the_worker_lives(
    bench: Bench, worker: WorkerProcess
) -> None:
    for how in ("SystemExit", "KeyboardInterrupt"):
        occurrence = bench.plan(how, "leave")
        sent = bench.send(occurrence, "leave", 1, how)
        bench.started(occurrence)
        if how == "SystemExit":
            assert bench.verdict(occurrence).verdict is Verdict.FAILED
        else:
            lost(bench, occurrence)
        until(lambda sent=sent: bench.state(sent) == "FAILURE", "its caller is told")
    following = bench.plan("following", "run_once")
    bench.send(following, "run_once")
    assert bench.verdict(following).verdict is Verdict.RAN
    assert is_running(worker.process.pid)


@pytest.mark.covers("C9")
@pytest.mark.parametrize("pool", ["gevent"])
@pytest.mark.usefixtures("hasty")
def test_a_body_that_computes_for_longer_than_the_ttl_keeps_its_claim(bench: Bench) -> None:
    """It lets no other greenlet run, but a real thread renews the lease."""
    occurrence = bench.plan("computing", "spin")
    bench.send(occurrence, "spin", 1, 1.3 * TTL)
    assert bench.verdict(occurrence).verdict is Verdict.RAN
    assert bench.events(occurrence) == ["started", "finished"]


@pytest.mark.covers("C9", "P4")
def test_in_prefork_a_body_may_even_hold_the_interpreter(bench: Bench) -> None:
    """No thread of its process runs during one long call of C, but the main process renews the lease."""
    bench.worker(TEST_TTL=f"{TTL:.0f}")
    occurrence = bench.plan("hogging", "hog")
    bench.send(occurrence, "hog", 1, 1.3 * TTL)
    done = bench.verdict(occurrence)
    assert done.verdict is Verdict.RAN
    assert done.started is not None
    assert (done.finished - done.started).total_seconds() > TTL


@needs_celery(5, 5, "revoking a running greenlet")
@pytest.mark.parametrize("pool", ["gevent"])
def test_a_greenlet_that_was_revoked_has_a_verdict(bench: Bench, worker: WorkerProcess) -> None:
    revoked = bench.plan("revoked", "run_once")
    sent = bench.send(revoked, "run_once", 1, str(bench.gate("never")))
    bench.started(revoked)
    bench.revoke(sent)
    done = bench.verdict(revoked)
    assert (done.verdict, done.reason) == (Verdict.FAILED, "terminated by a revoke")
    assert is_running(worker.process.pid)


@pytest.mark.parametrize("pool", ["gevent"])
def test_a_greenlet_that_took_too_long_has_a_verdict(bench: Bench, worker: WorkerProcess) -> None:
    done = bench.run(bench.plan("limited", "limited"), "limited", str(bench.gate("never")))
    assert (done.verdict, done.reason) == (Verdict.FAILED, "hard time limit: 1 second")
    assert is_running(worker.process.pid)


def test_a_worker_whose_imports_are_all_lazy_runs_a_job(bench: Bench) -> None:
    bench.worker(PYTHON_LAZY_IMPORTS="all")
    occurrence = bench.plan("report", "spin")
    assert bench.run(occurrence, "spin", 0).verdict is Verdict.RAN
