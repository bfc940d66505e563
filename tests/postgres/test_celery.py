"""Real beats and workers, with nothing but PostgreSQL and a broker."""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
import redis

from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.celery.conftest import redis_url
from tests.harness.beats import PATIENT, Beats, beats
from tests.harness.postgres import PASSWORD, Postgres, pgbouncer
from tests.harness.receiver import receiver
from tests.harness.stores import running
from tests.harness.workers import Bench, until
from tests.postgres.commands import run
from tests.postgres.conftest import let_the_wait_end

__all__ = ["redis_url"]

pytestmark = pytest.mark.slow

APP = "tests.celery.beat_app"
GUARDED = PATIENT | {"TEST_GUARD": "1"}


@contextmanager
def fleet(directory: Path, server: Postgres, url: str, broker: str) -> Iterator[tuple[Bench, Beats]]:
    bench = Bench(directory, replace(server, url=url), broker)
    with bench.client, beats(bench) as stage:
        try:
            yield bench, stage
        finally:
            bench.close()


@pytest.fixture(autouse=True)
def empty_broker(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as connection:
        connection.flushdb()


def wait_for_runs(bench: Bench, count: int) -> None:
    seen = len(bench.journal())
    until(lambda: len(bench.journal()) >= seen + count, f"{count} more runs")


def assert_each_ran_once(bench: Bench) -> None:
    assert set(Counter(line["nominal"] for line in bench.journal()).values()) == {1}


def connections_of(pid: int, port: int) -> int:
    """Count the open connections of a process to a port."""
    files = set()
    for each in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed meanwhile
            files.add(os.readlink(each))
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return len({row[9] for row in rows if row[2].endswith(f":{port:04X}") and f"socket:[{row[9]}]" in files})


def test_jobs_continue_after_a_crash_of_the_database(
    tmp_path: Path, own_server: Postgres, redis_url: str
) -> None:
    url = own_server.url_of(own_server.new_database(owner="guarded"), f"guarded:{PASSWORD}")
    with fleet(tmp_path, own_server, url, redis_url) as (bench, stage), receiver() as alarms:
        settings = GUARDED | {"JOBGUARD_NOTIFY": alarms.url.replace("http", "json")}
        bench.worker(app=APP, **settings)
        bench.worker("-P", "gevent", app=APP, **settings)
        stage.start(**settings)
        stage.start(**settings)
        wait_for_runs(bench, 3)
        cluster = bench.client.cluster_id()

        own_server.kill()
        assert "The store does not answer" in run(url, "status", timeout="0.5").output
        until(lambda: any(b"cannot use the store" in each.body for each in alarms.requests), "an alarm")
        own_server.start()
        own_server.wait_until_ready()

        wait_for_runs(bench, 3)
        until(lambda: "The beat could not use the store from" in run(url, "status").output, "its report")
        until(lambda: run(url, "status").output.startswith("Nothing is urgent."), "no problem is left")
        assert " ran " in run(url, "runs list").output
        assert bench.client.range("k").cluster_id == cluster
        stored = bench.client.prefix("").kvs
    assert_each_ran_once(bench)
    written = [each.read_bytes() for each in tmp_path.glob("*.log")]
    written += [each.body for each in alarms.requests] + [kv.value for kv in stored]
    assert not any(PASSWORD.encode() in each for each in written)


def test_jobs_continue_after_a_platform_has_rotated_the_password(
    tmp_path: Path, own_server: Postgres, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A platform changes only DATABASE_URL, and restarts the processes."""
    database = own_server.new_database(owner="guarded")
    for password in (PASSWORD, "rotated"):
        url = own_server.url_of(database, f"guarded:{password}")
        with own_server.admin() as admin:
            admin.execute(f"ALTER ROLE guarded PASSWORD '{password}'")
        settings = GUARDED | {"TEST_STORE": "$DATABASE_URL", "DATABASE_URL": url}
        (folder := tmp_path / f"with-{len(password)}").mkdir()
        # The beat leaves its pulse there.
        monkeypatch.setattr("tempfile.tempdir", str(folder))
        with fleet(folder, own_server, url, redis_url) as (bench, stage):
            worker, beat = bench.worker(app=APP, **settings), stage.start(**settings)
            wait_for_runs(bench, 3)
            until(lambda: run(url, "status").exit_code == 0, "status finds no problem")  # noqa: B023
            assert run(url, "health").exit_code == 0
            beat.stop()
            worker.stop()
        assert_each_ran_once(bench)
    assert run(own_server.url_of(database, f"guarded:{PASSWORD}"), "status", timeout="0.5").exit_code == 6


def test_beats_and_workers_hold_few_connections(
    tmp_path: Path, server: Postgres, url: str, redis_url: str
) -> None:
    with fleet(tmp_path, server, url, redis_url) as (bench, stage):
        worker = bench.worker("-c", "2", app=APP, **GUARDED)
        leader = stage.start(**GUARDED)
        until(lambda: leader.leads, "the first beat leads")
        standby = stage.start(**GUARDED)
        pids = [leader.process.pid, standby.process.pid, worker.process.pid, *bench.children(worker)]

        def held() -> list[int]:
            counts = [connections_of(pid, server.port) for pid in pids]
            assert max(counts) <= 3
            return counts

        until(lambda: any(held()[3:]) and len(bench.journal()) >= 5, "a pool process has run the job")
        assert run(url, "pause work --reason enough").exit_code == 0
        until(lambda: held() == [1, 1, 1, 0, 0], "one connection each, and none in the pool")


def test_a_copy_of_the_database_starts_none_of_its_open_runs(
    tmp_path: Path, server: Postgres, database: str, redis_url: str
) -> None:
    with fleet(tmp_path, server, server.url_of(database), redis_url) as (production, stage):
        beat = stage.start(**GUARDED)
        stage.wait_for_messages(2)
        beat.stop()
        copied = set(stage.opened())
    assert copied
    copy = server.new_database(template=database)
    with fleet(tmp_path, server, server.url_of(copy), redis_url) as (staging, stage):
        with server.admin(copy) as admin:
            let_the_wait_end(admin)
        staging.worker(app=APP, **GUARDED)  # it even gets production's messages
        stage.start(**GUARDED)
        wait_for_runs(staging, 1)
        until(lambda: not copied & stage.opened().keys(), "the copied runs have ended")
        verdicts = {
            decode(staging.client.range(staging.keys.done(each)).kvs[0].value, Done).verdict
            for each in copied
        }
    assert verdicts == {Verdict.MISSED}
    with production.client as client:
        assert client.prefix(production.keys.prefix("open")).count == len(copied)


def test_a_failover_costs_no_run_and_repeats_none_even_if_it_has_lost_writes(
    tmp_path: Path, own_server: Postgres, redis_url: str
) -> None:
    url = own_server.url
    with fleet(tmp_path, own_server, url, redis_url) as (bench, stage), receiver() as alarms:

        def verdicts() -> set[Verdict]:
            return {
                decode(kv.value, Done).verdict for kv in bench.client.prefix(bench.keys.prefix("done")).kvs
            }

        stage.start(**GUARDED, JOBGUARD_NOTIFY=alarms.url.replace("http", "json"))
        stage.wait_for_messages(2)
        waiting = set(stage.opened())
        own_server.promote(own_server.crash_with_synchronous_standby())
        bench.worker(app=APP, **GUARDED)
        until(lambda: not waiting & stage.opened().keys(), "the runs that waited have ended")
        assert verdicts() == {Verdict.RAN}
        until(lambda: run(url, "status").exit_code == 0, "`status` finds no problem")

        lagging = own_server.backup()
        wait_for_runs(bench, 2)
        own_server.promote(lagging)
        wait_for_runs(bench, 2)
        assert verdicts() == {Verdict.RAN}
        said = run(url, "status")
        assert (said.exit_code, "The store: lost writes" in said.output) == (1, True)
        until(lambda: any(b"The database may have lost" in each.body for each in alarms.requests), "an alarm")
    assert_each_ran_once(bench)


def test_a_team_moves_to_our_store_and_back_with_its_history(
    tmp_path: Path, server: Postgres, url: str, redis_url: str
) -> None:
    with running("jobguard", tmp_path / "store") as ours:
        earlier: dict[bytes, bytes] = {}
        urls = [url, ours.endpoints[0], server.url_of(server.new_database())]
        for former, present in pairwise([None, *urls]):
            assert present
            if former:
                assert run(present, f"store import --from {former} --prefix /jobguard/ --yes").exit_code == 0
            with fleet(tmp_path, server, present, redis_url) as (bench, stage):
                worker, beat = bench.worker(app=APP, **GUARDED), stage.start(**GUARDED)
                wait_for_runs(bench, 2)
                worker.stop()
                until(stage.messages, "a message that only the next store's worker gets")
                beat.stop()
                history = {kv.key: kv.value for kv in bench.client.prefix(bench.keys.prefix("done")).kvs}
                assert earlier.items() < history.items()
                earlier = history
    assert_each_ran_once(bench)


def test_jobs_run_through_pgbouncer(tmp_path: Path, server: Postgres, database: str, redis_url: str) -> None:
    with (
        pgbouncer(server, database) as pooler,
        fleet(tmp_path, server, pooler.url, redis_url) as (bench, stage),
    ):
        bench.worker(app=APP, **GUARDED)
        stage.start(**GUARDED)
        wait_for_runs(bench, 2)
        until(lambda: run(pooler.url, "status").exit_code == 0, "`status` finds no problem")
    assert_each_ran_once(bench)
