"""Each service of a worker has a test through its whole main process, which fails if it is not connected.

The others are tested beside their parts:

    lease, keeper, unsent outcomes,
    leaving the broker, lost claims   test_main_process.py
    the store's clock                 test_with_celery.py
    rejected deliveries               test_rejected_deliveries.py
    subtasks, unknown tasks           test_subtasks.py
    other beats                       test_other_beats.py
    stack requests                    test_insight.py
    bodies that cannot be stopped     test_pools.py
    revoked tasks                     test_deliveries.py
    tasks that are added later        test_wrap_tasks.py
    memory shared with the pool       test_memory.py
    reaping, and the stop itself      claims/test_reaper.py, claims/test_deaths.py
    regained claims, beats' promises  leases/test_spared_bodies.py
    which store it serves             leases/test_cut_off.py
    telling bodies of a shutdown      tests/celery/test_resume.py
    requeueing at a shutdown          tests/celery/beat/recover/test_lost_messages.py
    refused replies                   test_replies.py
    answers without a broker          tests/celery/test_stopping_processes.py
    replay after a failover           tests/postgres/test_celery.py
"""

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from celery import Celery

from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.remote_control import REPORTS
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.stalls import Symptom
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.client import Client
from jobguard.etcd import wire
from jobguard.etcd.txn import put_op
from jobguard.locking.lock_queue import Contender
from jobguard.runs.lock_leases import LockLease
from jobguard.runs.records.encoding import decode, readable
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.subtasks import Origin, Subtask
from jobguard.runs.records.worker import RefusedLogin
from jobguard.runs.subtasks.counting import SubtaskEnd
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from tests.harness.clocks import HOUR_S
from tests.harness.postgres import Postgres
from tests.harness.redis_broker import is_running
from tests.harness.workers import PATIENCE_S, Bench, directory_of, until
from tests.postgres.conftest import database, server, url

__all__ = ["database", "server", "url"]

pytestmark = pytest.mark.slow

Start = Callable[..., MainProcess]


@pytest.fixture
def start(
    bench: Bench, directory: WorkerDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Start]:
    """Return a function that starts a main process. With the default TTL, only the test makes it audit."""
    monkeypatch.setattr("jobguard.celery.worker.main_process._STOP_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr("jobguard.celery.task.pool.claim_journal.ROOT", tmp_path)

    def start(
        store: str = bench.store.url, *, ttl: float = HOUR_S, has_locks: bool = False, in_loop: Any = None
    ) -> MainProcess:
        settings = Settings(endpoints=(store,), namespace=bench.namespace, session_ttl=ttl, timeout=30)
        main = MainProcess(Shared(settings, directory, "w1@test"), advertisement("w1@test", "prefork", 1))
        main.lock_lease.is_wanted = has_locks
        main.start(in_loop)
        started.callback(main.stop)
        until(lambda: main.shared.lease.spared_until, "it has a lease")
        return main

    with ExitStack() as started:
        yield start


def add_beat(bench: Bench, host: str) -> None:
    candidate = msgspec.json.encode(Contender(host=host, pid=7))
    bench.client.put(bench.keys.key("elections", "beat", host, "nonce"), candidate)


def beats_of_lock_leases(bench: Bench) -> list[tuple[str, ...]]:
    stored = bench.client.prefix(bench.keys.prefix("lock-leases")).kvs
    return [lock_lease.beats for lock_lease in readable(stored, LockLease)]


# --- while it runs ---


def test_the_audit_is_repeated_and_forgets_a_dead_process(start: Start, directory: WorkerDirectory) -> None:
    with subprocess.Popen(["true"]) as process:
        directory.new_report_file(process.pid)
    assert directory.reports()
    start(ttl=4)
    until(lambda: not directory.reports(), "it is forgotten")


def test_the_beats_are_looked_up_with_a_new_lease_and_in_each_audit(bench: Bench, start: Start) -> None:
    add_beat(bench, "a")
    main = start(has_locks=True)
    assert beats_of_lock_leases(bench) == [("a pid 7",)]
    add_beat(bench, "b")
    main._audit()
    assert beats_of_lock_leases(bench) == [("a pid 7", "b pid 7")]


def test_a_worker_whose_pool_starts_no_task_says_so(
    bench: Bench, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.worker.main_process.STALL_LOOK_S", 0.05)
    monkeypatch.setattr("celery.worker.state.reserved_requests", {"a task"})
    monkeypatch.setattr("celery.worker.state.active_requests", set())
    worker = SimpleNamespace(
        app=Celery(set_as_current=False),
        consumer=SimpleNamespace(task_consumer=None, initial_prefetch_count=2),
        pool=SimpleNamespace(num_processes=1, is_green=False),
    )
    start().entry.report_routes_of(worker)
    until(lambda: Symptom.STARTS_NONE in {each.stall for each in bench.advertised().values()}, "it is listed")


def test_a_worker_reports_that_the_database_refuses_new_logins(
    bench: Bench, server: Postgres, database: str, url: str, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.worker.pool_logins.TRY_AGAIN_S", 0.1)
    main = start(url)
    key = bench.keys.refused_login("w1@test")
    with Client(url, timeout=30) as operator, server.admin() as admin:
        assert operator.get(key) is None
        admin.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
        main.shared.directory.note_no_answer()
        stored = until(lambda: operator.get(key), "it is reported")
        admin.execute(f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")
    assert "not currently accepting connections" in decode(stored.value, RefusedLogin).error


def test_the_audit_renews_a_lost_journal_and_the_stop_removes_it(url: str, start: Start) -> None:
    main = start(url)
    assert main.replay
    journal = main.replay.journal
    assert journal
    journal.remove()
    main._audit()
    assert journal.coverage()
    main.stop()
    assert not journal.folder.exists()


def test_celery_hears_of_a_dead_process_in_its_event_loop(start: Start) -> None:
    in_loop: list[Callable[[], None]] = []
    told: list[object] = []
    main = start(in_loop=in_loop.append)
    main.reaper.process_ended(os.getpid(), None, Verdict.LOST, "terminated", told.append)
    until(lambda: in_loop, "the event loop has a call to make")
    assert told == []
    in_loop[0]()
    assert told == [None]


# --- in a real worker ---


def test_a_worker_says_who_it_is_what_it_consumes_and_that_it_shuts_down(bench: Bench) -> None:
    worker = bench.worker()
    until(
        lambda: [each.queues for each in bench.advertised().values()] == [("celery",)], "it lists its queue"
    )
    run = bench.plan("work", "run_once")
    bench.send(run, "run_once", 1, str(bench.gate("never")))
    bench.wait_until_busy(worker)
    with Celery("operator", broker=bench.broker, set_as_current=False) as app:
        (queue,) = until(app.control.inspect(["w1@test"]).active_queues, "it answers")["w1@test"]
        assert queue[REPORTS] == [bench.namespace, bench.advertised()["w1@test"].incarnation]
        # Unlike SIGTERM, this makes Celery send no `worker_shutting_down`.
        app.control.shutdown(destination=["w1@test"])
    until(lambda: any(each.shutting_down for each in bench.advertised().values()), "it is listed as stopping")


def test_a_body_gets_more_time_without_the_store_while_remote_control_reaches_its_worker(
    bench: Bench,
) -> None:
    ttl_s = 10
    bench.worker(TEST_TTL=str(ttl_s))
    run = bench.plan("work", "run_once")
    headers = {HEADER: header(bench.namespace, run, 1, asks=True)}
    with Celery("beat", broker=bench.broker, set_as_current=False) as app:
        app.send_task("run_once", [str(bench.gate("never"))], headers=headers)
    lease_file = directory_of(bench.started(run)["pid"]).lease_file()
    bench.store.pause()
    try:
        expired_by = boottime() + ttl_s
        until(lambda: lease_file.read().spared_until > expired_by, "the body may outlive the lease")
    finally:
        bench.store.resume()
        bench.store.wait_until_ready()


# --- when it stops ---


def test_a_worker_that_stops_stores_the_last_outcomes_of_runs_and_subtasks(
    bench: Bench, start: Start
) -> None:
    main = start()
    # Otherwise this thread might store them before the stop.
    main.shared.background.stop(PATIENCE_S)
    outcome = bench.keys.key("outcome")
    main.shared.directory.leave_unsent(
        "a" * 32, wire.encode(wire.TxnRequest(success=(put_op(outcome, "1"),)))
    )
    run = bench.plan("work", "t")
    origin = Origin(ns=bench.namespace, job=run.job, nominal=run.stamp)
    subtask = Subtask(origin=origin, n=1, task_id="1", sender="s", number=0)
    main.subtasks.note(SubtaskEnd(subtask, "t", datetime.now(UTC)), chain=None, chord=None)
    main.stop()
    assert bench.client.get(outcome)
    assert bench.client.get(bench.keys.subtasks(run))


def test_a_worker_that_stops_kills_the_programs_of_a_stopped_body(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise the keeper's thread might kill them before the stop.
    monkeypatch.setattr("jobguard.celery.worker.leases.lease_keeper.end_leftovers", lambda _: None)
    main = start()
    command = ["sh", "-c", "sleep 600 >/dev/null & echo $!"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0) as body:
        program = int(body.communicate()[0])
    try:
        main.shared.directory.note_retiring(body.pid, "a" * 32, began=0.0)
        main.stop()
        until(lambda: not is_running(program), "the program is killed")
    finally:
        if is_running(program):
            os.kill(program, signal.SIGKILL)


def test_a_worker_that_stops_leaves_no_lease_thread_or_directory(bench: Bench, start: Start) -> None:
    add_beat(bench, "a")
    before = set(threading.enumerate())
    main = start(has_locks=True)
    assert main.shared.lock_session
    leases = main.shared.lease.id, main.shared.lock_session.lease_id
    main.stop()
    assert [bench.client.time_to_live(lease).TTL for lease in leases] == [-1, -1]
    assert WorkerDirectory.announced() is None
    until(lambda: set(threading.enumerate()) <= before, "its threads have ended")
