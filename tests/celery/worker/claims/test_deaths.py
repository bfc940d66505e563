"""Processes, workers and stores that die, hang or come late: claims are freed, and late outcomes rejected."""

import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import celery
import pytest
from celery import Celery
from sqlalchemy import create_engine, text

from jobguard.celery.task.messages.saved_results import kept_result
from jobguard.fencing.sqlalchemy import advance, create_guards
from jobguard.runs.records.run import Done, Verdict
from tests.celery.worker.faults import ENDLESS, freed, hanging, silent, stopped
from tests.harness.clocks import HOUR_S
from tests.harness.redis_broker import is_running
from tests.harness.stores import Node
from tests.harness.workers import PATIENCE_S, RESULT_KEY, Bench, directory_of, until

pytestmark = pytest.mark.slow

TTL = 4.0  # where the end of a lease is the subject
SHORT = {"TEST_TTL": f"{TTL:.0f}"}


def test_the_report_of_a_process_that_is_told_to_end_stays_until_it_is_reaped(bench: Bench) -> None:
    """A hard limit ends the process first. Without the report the run would count as lost, not as failed."""
    worker = bench.worker()
    occurrence = bench.plan("limited", "run_once")
    bench.send(occurrence, "run_once", 1, str(bench.gate("never")))
    bench.started(occurrence)
    active = bench.active(occurrence)
    assert active is not None
    with stopped(worker.process.pid):
        os.kill(active.pid, signal.SIGTERM)
        until(lambda: not is_running(active.pid), "the process ends")
        assert directory_of(worker.process.pid).reports()[active.pid].nonce == active.nonce


def test_what_a_body_started_dies_with_it(bench: Bench) -> None:
    bench.worker()
    occurrence = bench.plan("clinging", "cling")
    bench.send(occurrence, "cling", 1, str(bench.gate("never")))
    pid = bench.started(occurrence)["pid"]
    (grandchild,) = _children_of(pid)
    os.kill(pid, signal.SIGKILL)
    freed(bench, occurrence)
    assert _was_killed(grandchild), "before the claim was freed"


def _was_killed(pid: int) -> bool:
    """Whether a process has got SIGKILL. It may still need a turn of the processor to be gone."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True
    pending = int(status.partition("ShdPnd:")[2].split()[0], 16)
    return bool(pending >> (signal.SIGKILL - 1) & 1) or not is_running(pid)


@pytest.mark.parametrize(
    ("kill", "signum"),
    [(os.killpg, signal.SIGKILL), (os.kill, signal.SIGKILL), (os.kill, signal.SIGQUIT)],
    ids=["group", "main process", "cold shutdown"],
)
def test_what_a_body_started_dies_with_its_worker(
    bench: Bench, kill: Callable[[int, int], None], signum: int
) -> None:
    worker = bench.worker()
    occurrence = bench.plan("dump", "start_programs")
    bench.send(occurrence, "start_programs", 1, str(bench.gate("never")))
    with _ended_afterwards(_children_of(bench.started(occurrence)["pid"])) as started:
        kill(worker.process.pid, signum)
        worker.process.wait(PATIENCE_S)
        until(lambda: not any(map(is_running, started)), "the body's processes die, too", 10)


def test_what_a_stopped_body_started_is_stopped_too(bench: Bench) -> None:
    worker = bench.worker()
    occurrence = bench.plan("dump", "start_programs")
    bench.send(occurrence, "start_programs", 1, str(bench.gate("never")))
    pid = bench.started(occurrence)["pid"]
    with _ended_afterwards(_children_of(pid)) as started:
        active = bench.active(occurrence)
        assert active
        directory_of(worker.process.pid).ask_to_stop(active.nonce)
        until(lambda: not any(map(is_running, started)), "the body's processes die, too", 30)


def test_what_a_finished_body_left_running_outlives_an_orderly_exit(bench: Bench) -> None:
    worker = bench.worker("--max-tasks-per-child", "1")
    done = bench.run(bench.plan("launch", "start_programs"), "start_programs")
    with _ended_afterwards(json.loads(kept_result(done, RESULT_KEY) or "")) as started:
        until(lambda: not is_running(done.pid), "the pool process is replaced")
        worker.stop()
        assert all(map(is_running, started))


@contextmanager
def _ended_afterwards(started: list[int]) -> Iterator[list[int]]:
    assert len(started) == 2
    try:
        yield started
    finally:
        for pid in filter(is_running, started):
            os.kill(pid, signal.SIGKILL)


def _children_of(pid: int) -> list[int]:
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return [int(child) for task in tasks for child in (task / "children").read_text().split()]


@pytest.mark.covers("T21")
def test_a_revoked_run_is_not_run_again(bench: Bench) -> None:
    worker = bench.worker()
    occurrence = bench.plan("revoked", "run_once")
    sent = bench.send(occurrence, "run_once", 1, str(bench.gate("never")))
    bench.started(occurrence)
    bench.revoke(sent)
    done = bench.verdict(occurrence)
    assert (done.verdict, done.reason) == (Verdict.FAILED, "terminated by a revoke")
    # If a process dies before it has begun, Celery takes the main process for it.
    process = bench.run(bench.plan("following", "run_once"), "run_once").pid
    with Celery("operator", broker=bench.broker, set_as_current=False) as app:
        until(lambda: app.control.inspect(limit=1).active() == {"w1@test": []}, "the process is free")
    os.kill(process, signal.SIGSTOP)
    occurrence = bench.plan("not begun", "run_once")
    sent = bench.send(occurrence, "run_once")
    until(lambda: f"{sent}] received" in worker.log, "its message is there")
    bench.revoke(sent)
    until(lambda: f"Terminating {sent}" in worker.log, "it is revoked")
    os.kill(process, signal.SIGKILL)
    end = until(lambda: bench.done(occurrence) or worker.process.poll(), "the run ends, or the worker")
    assert isinstance(end, Done)
    assert end.verdict is Verdict.EXPIRED


# --- when the lease expires ----------------------------------------------------------------------


@pytest.mark.covers("C6", "on_suspect", "P4")
def test_a_body_stops_before_its_lease_can_pass_on(bench: Bench) -> None:
    """The main process hangs and renews nothing, so the pool process's own watchdog stops the body.

    It stops one that catches Exception. One that swallows even RunAborted and returns has not run, because it
    may be too late.
    """
    worker = bench.worker("-c", "2", TEST_TTL=str(HOUR_S))
    both = [bench.plan(task, task) for task in ("cling", "swallow_and_return")]
    sent = [bench.send(each, each.job, 1, str(bench.gate("never"))) for each in both]
    pids = [bench.started(each)["pid"] for each in both]
    with hanging(bench, worker, lambda lease: lease.stop_at):
        until(lambda: {bench.state(each) for each in sent} == {"FAILURE"}, "the attempts failed, and say why")
    attempts = [freed(bench, each) for each in both]
    assert all("not renewed in time" in each.error for each in attempts)  # not by the lease's end
    assert not any(map(is_running, pids))
    assert [bench.events(each) for each in both] == [["started"]] * 2
    assert all("was stopped" in str(bench.result(each)) for each in sent)


@pytest.mark.covers("C6")
def test_a_body_that_clings_is_killed_before_its_lease_can_pass_on(bench: Bench) -> None:
    worker = bench.worker(TEST_TTL=str(HOUR_S))
    occurrence = bench.plan("clinging", "cling_to_all")
    bench.send(occurrence, "cling_to_all", 1, str(bench.gate("never")))
    pid = bench.started(occurrence)["pid"]
    with hanging(bench, worker, lambda lease: lease.kill_at):
        until(lambda: not is_running(pid), "the process ends itself")
        assert bench.active(occurrence) is not None
    freed(bench, occurrence)


def test_bodies_are_killed_by_the_main_process_too(bench: Bench, store: Node) -> None:
    """The store is silent and the body ignores exceptions. How soon: tests/simulation/fleet/delays.py."""
    bench.worker(**SHORT)
    occurrence = bench.plan("clinging", "cling_to_all")
    bench.send(occurrence, "cling_to_all", 1, str(bench.gate("never")))
    pid = bench.started(occurrence)["pid"]
    with silent(store):
        until(lambda: not is_running(pid), "the process is killed")
    freed(bench, occurrence)


@pytest.mark.covers("C10", "P4")
def test_a_host_that_slept_too_long_writes_nothing_after_another(bench: Bench, tmp_path: Path) -> None:
    """The body may run for some moments before it is stopped. Its fenced writes are rejected."""
    worker = bench.worker(**SHORT)
    occurrence, gate = bench.plan("sleeping", "write_fenced"), bench.gate("sleeping")
    engine = create_engine(f"sqlite:///{tmp_path / 'outbox.db'}")
    with engine.begin() as tx:
        create_guards(tx)
        tx.execute(text("create table effects (number integer)"))
    bench.send(occurrence, "write_fenced", 1, str(tmp_path / "outbox.db"), str(gate))
    until(lambda: "written" in bench.events(occurrence), "the first effect")
    start = bench.started(occurrence)
    with stopped(worker.process.pid), stopped(start["pid"]):
        until(lambda: bench.active(occurrence) is None, "its lease has ended")
        with engine.begin() as tx:
            advance(tx, "outbox", start["token"] + 1, bench.client.cluster_id())  # whoever took over
        gate.touch()
    following = bench.plan("following", "run_once")
    bench.send(following, "run_once")
    bench.verdict(following)  # by the only process, or by the one that replaced it
    assert bench.events(occurrence) == ["started", "written"]
    with engine.begin() as tx:
        assert tx.execute(text("select number from effects")).scalars().all() == [0]
    engine.dispose()
    verdict = bench.done(occurrence)
    assert verdict is None or verdict.verdict is Verdict.UNRECORDED


# --- the store is away --------------------------------------------------------------------------


def test_a_soft_limit_is_for_the_body(bench: Bench, store: Node) -> None:
    """The signal comes after the body has ended in time, while its outcome waits for the store."""
    bench.worker(TEST_TTL="20")
    occurrence = bench.plan("soft", "run_once")
    gate = bench.gate("soft")
    sent = bench.send(occurrence, "run_once", 1, str(gate))
    pid = bench.started(occurrence)["pid"]
    with silent(store):
        gate.touch()
        until(lambda: bench.shared_files("unsent-*"), "the body has ended")
        os.kill(pid, signal.SIGUSR1)  # as Celery does when the limit is over
    assert bench.verdict(occurrence).verdict is Verdict.RAN
    until(lambda: bench.state(sent) == "SUCCESS", "the result is that of the body")


@pytest.mark.covers("T16")
def test_a_worker_boots_without_a_store_and_leaves_deliveries_unclaimed(bench: Bench, store: Node) -> None:
    """The worker sends both messages again, also a retry with arguments of its own, which no beat can."""
    occurrence = bench.plan("early", "run_once")
    made = bench.plan("made by its task", "run_once", r=1, own_call=True)
    with silent(store):
        worker = bench.worker(TEST_CLAIM_TIMEOUT="1", TEST_LATER_S="1")
        bench.send(occurrence, "run_once")
        bench.send(made, "run_once", retries=1, own_call=True)
        given_up = re.compile("(early|made by its task) .* left unclaimed, to be published again")
        until(lambda: len(set(given_up.findall(worker.log))) == 2, "the deliveries are given up")
    assert bench.attempt(occurrence, 1) is None
    until(lambda: bench.advertised().get("w1@test"), "the worker finds its store")
    assert bench.run(occurrence, "run_once").verdict is Verdict.RAN
    assert (bench.verdict(made).verdict, bench.verdict(made).r) == (Verdict.RAN, 1)


def test_a_claim_whose_answer_was_lost_is_taken_back(bench: Bench, store: Node) -> None:
    """The claim may have taken effect. No process runs it, so it must neither stay nor count as lost."""
    worker = bench.worker(TEST_CLAIM_TIMEOUT="1", TEST_TTL="20")
    bench.run(bench.plan("warm", "run_once"), "run_once")
    occurrence = bench.plan("lost answer", "run_once")
    given_up = re.compile("lost answer .* left unclaimed, to be published again")
    with silent(store):
        bench.send(occurrence, "run_once")
        until(lambda: given_up.search(worker.log), "the delivery is given up")
    until(lambda: not bench.shared_files("unsent-*"), "the claim is taken back")
    done = bench.run(occurrence, "run_once")  # the copy that the worker has handed on may be faster
    assert (done.verdict, done.n, done.lost) == (Verdict.RAN, 1, 0)
    assert bench.events(occurrence) == ["started", "finished"]


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGQUIT])
def test_a_worker_that_is_told_to_stop_leaves_nothing(bench: Bench, signum: signal.Signals) -> None:
    """In a warm shutdown the body ends first. In a cold one it is terminated, and the run is lost."""
    worker = bench.worker(**ENDLESS)
    occurrence = bench.plan("stopped", "run_once")
    gate = bench.gate("stopped")
    sent = bench.send(occurrence, "run_once", 1, str(gate))
    bench.started(occurrence)
    bench.wait_until_busy(worker)
    worker.process.send_signal(signum)
    if signum is signal.SIGTERM:
        until(lambda: "Warm shutdown" in worker.log, "the worker has heard it")
        assert bench.active(occurrence) is not None
        gate.touch()
        assert bench.verdict(occurrence).verdict is Verdict.RAN
    worker.process.wait(PATIENCE_S)
    if signum is signal.SIGQUIT:
        freed(bench, occurrence)
        if celery.VERSION >= (5, 5):  # an older one cancels no request, so the leading beat tells the caller
            assert bench.state(sent) == "FAILURE", "its caller is told"
    until(lambda: not bench.advertised(), "its lease goes with it")
