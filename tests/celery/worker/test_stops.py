"""A stopped task leaves nothing at work, and a signal is never taken for the task's own exit."""

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from jobguard.runs.keys import Occurrence
from tests.celery.worker.faults import freed, hanging
from tests.harness.celery_version import SPAWNED
from tests.harness.clocks import HOUR_S
from tests.harness.redis_broker import is_running
from tests.harness.workers import Bench, WorkerProcess, directory_of, until

pytestmark = pytest.mark.slow

Database = psycopg.Connection[Any]


def start(bench: Bench, *options: str, **environment: str) -> WorkerProcess:
    return bench.worker(*options, app="tests.celery.stops_app", TEST_TTL=str(HOUR_S), **environment)


def begin(bench: Bench, task: str, *args: object) -> tuple[Occurrence, int]:
    run = bench.plan(task, task)
    bench.send(run, task, 1, *args)
    return run, bench.started(run)["pid"]


def stop(bench: Bench, pid: int) -> None:
    """Have the body stopped. Its claim stays, so that the test sees when the worker frees it."""
    directory_of(pid).ask_to_stop(bench.report(pid).nonce)


def lines(path: Path) -> list[str]:
    return until(lambda: (path.exists() and path.read_text().split()) or None, f"{path.name} is written")


def helper(bench: Bench, *, own_session: bool) -> int:
    bench.run(run := bench.plan(f"helper-{own_session}", "start_helper"), "start_helper", own_session)
    return bench.started(run)["helper"]


@pytest.fixture
def database(stores: Callable[[str], Any]) -> Iterator[Database]:
    """A connection with the lock for which the task's query waits."""
    (server,) = stores("postgres").nodes
    with server.admin(server.new_database()) as connection:
        connection.execute("select pg_advisory_lock(1)")
        yield connection


def is_querying(database: Database) -> bool:
    blocked = "select 1 from pg_stat_activity where pg_backend_pid() = any(pg_blocking_pids(pid))"
    return bool(database.execute(blocked).fetchall())


def test_a_coroutine_on_a_kept_loop_does_not_continue_in_the_next_task(bench: Bench) -> None:
    worker = start(bench)
    run, pid = begin(bench, "mail_on_kept_loop", 30_000)
    bench.send(following := bench.plan("next", "mail_on_kept_loop"), "mail_on_kept_loop", 1, 5)
    stop(bench, pid)
    assert bench.verdict(following).verdict == "ran"
    jobs = [each["job"] for each in bench.journal()]
    assert run.job not in jobs[jobs.index("next") :]
    assert "exited with" not in worker.log


def test_the_claim_is_freed_after_the_hooks_the_process_and_its_own_programs(
    bench: Bench, tmp_path: Path
) -> None:
    start(bench)
    earlier = helper(bench, own_session=False)
    run, pid = begin(bench, "convert_in_thread", str(path := tmp_path / "programs"))
    lines(path)
    stop(bench, pid)
    assert lines(path.with_suffix(".failed")) == ["LockLost"]
    directory_of(pid).leave_unsent("zz", b"{}")
    until(lambda: "zz" not in directory_of(pid).unsent(), "the main process has sent all that it may")
    assert bench.active(run)
    path.with_suffix(".gate").touch()
    assert "jobguard stopped it" in freed(bench, run).error
    assert not is_running(pid)
    until(lambda: not any(is_running(int(each)) for each in lines(path)), "its programs are gone")
    assert is_running(earlier)
    os.kill(earlier, signal.SIGKILL)


def test_a_hook_that_hangs_does_not_keep_a_thread_working_past_the_lease(
    bench: Bench, tmp_path: Path
) -> None:
    worker = start(bench)
    run, pid = begin(bench, "convert_in_thread", str(path := tmp_path / "programs"))
    stop(bench, pid)
    lines(path.with_suffix(".failed"))
    with hanging(bench, worker, lambda lease: lease.kill_at):
        until(lambda: not is_running(pid), "the process ends itself")
    freed(bench, run)


def test_a_released_call_with_an_idle_thread_fails_and_does_not_start_again(
    bench: Bench, tmp_path: Path
) -> None:
    bench.worker(app="tests.celery.stops_app", TEST_LOCKS="1")
    (path := tmp_path / "starts").with_suffix(".gate").touch()
    bench._publish("idle_thread", [str(path)])
    (pid,) = lines(path)
    bench.client.delete(bench.client.prefix(bench.keys.prefix("locks")).kvs[0].key)
    assert lines(path.with_suffix(".failed")) == ["LockLost"]
    following = bench.send_plain(1)
    until(lambda: bench.state(following) == "SUCCESS", "the next task has run")
    assert (lines(path), is_running(int(pid))) == ([pid], False)


@pytest.mark.parametrize(
    "pool", [{"TEST_SPAWN": "1", **SPAWNED}, {"TEST_NO_EVENT_LOOP": "1"}], ids=["spawn", "blocking"]
)
def test_a_process_retires_beside_an_idle_one_in_other_prefork_pools(
    bench: Bench, pool: dict[str, str]
) -> None:
    start(bench, "-c", "2", **pool)
    run, pid = begin(bench, "run_once", str(bench.gate("never")))
    stop(bench, pid)
    assert "jobguard stopped it" in freed(bench, run).error
    assert not is_running(pid)
    assert bench.run(bench.plan("next", "run_once"), "run_once").verdict == "ran"


def test_a_stop_cancels_a_statement_of_psycopg_from_libpq_17_on(bench: Bench, database: Database) -> None:
    start(bench)
    run, pid = begin(bench, "wait_in", "psycopg", database.info.dsn)
    until(lambda: is_querying(database), "the query waits")
    stop(bench, pid)
    freed(bench, run)
    assert is_querying(database) == (psycopg.pq.version() < 17_00_00)


@pytest.mark.parametrize("library", ["psycopg", "psycopg2", "uvloop", "gevent"])
def test_a_run_that_sigterm_ends_is_lost(bench: Bench, database: Database, library: str) -> None:
    start(bench)
    run, pid = begin(bench, "wait_in", library, database.info.dsn)
    until(lambda: "psycopg" not in library or is_querying(database), "the query waits")
    os.kill(pid, signal.SIGTERM)
    # psycopg2 lets Python handle a signal only after the query.
    if library == "psycopg2":
        database.execute("select pg_advisory_unlock(1)")
    assert freed(bench, run).outcome == "lost"


def test_a_hard_time_limit_spares_only_a_helper_with_its_own_session(bench: Bench) -> None:
    start(bench)
    plain, apart = helper(bench, own_session=False), helper(bench, own_session=True)
    run = bench.plan("slow", "run_once")
    bench.send(run, "run_once", 1, str(bench.gate("never")), time_limit=1)
    until(lambda: not is_running(plain), "the limit has struck")
    assert is_running(apart)
    os.kill(apart, signal.SIGKILL)
