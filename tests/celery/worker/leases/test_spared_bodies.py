"""A body outlives its worker's lease, and no other start comes alongside it."""

import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from jobguard import Client, schedules
from jobguard.observe import NotFound
from jobguard.observe.health.jobs.check import health_of
from jobguard.observe.ids import run_id
from jobguard.observe.problems import Kind
from jobguard.operate.audited import Actor
from jobguard.operate.manual_runs import repeat_of
from jobguard.operate.release_holders import run_to_stop, stop_run
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Verdict
from tests.harness.beats import BeatProcess, beats
from tests.harness.proxy import proxied
from tests.harness.redis_broker import is_running
from tests.harness.stores import Node
from tests.harness.workers import Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("on_suspect")]

ANN = Actor(by="ann", via="test", reason="not to wait")
TTL = float(os.environ.get("TEST_TTL", "6"))
# A beat's promise takes up to three seconds on a busy host, and two must fit into 80% of the TTL.
TTL_FOR_PROMISES = max(TTL, 15.0)
OUTAGE_S = float(os.environ.get("TEST_OUTAGE_S", 2.5 * TTL_FOR_PROMISES))


@dataclass
class Project:
    """A beat with jobs that start by hand. The body of each waits for the gate that has its name."""

    bench: Bench
    client: Client
    beat: BeatProcess
    app: dict[str, str]

    def start(self, job: str) -> Occurrence:
        return schedules.trigger(self.client, job, actor=ANN)

    def lease_of(self, run: Occurrence) -> int:
        claim = self.bench.client.get(self.bench.keys.active(run))
        return claim.lease if claim else 0

    def checkpoint_of(self, run: Occurrence) -> bytes:
        stored = self.bench.client.get(self.bench.keys.checkpoint(run))
        return stored.value if stored else b""


@contextmanager
def project(
    bench: Bench, policies: dict[str, dict[str, str]], *, queues: bool = False, ttl: float = TTL, **tasks: str
) -> Iterator[Project]:
    entries = {
        job: {"task": task, "schedule": 3e7, "args": [str(bench.gate(job))]} for job, task in tasks.items()
    }
    for job in entries if queues else ():
        entries[job]["options"] = {"queue": job}
    app = {"TEST_ENTRIES": json.dumps(entries), "TEST_JOBS": json.dumps(policies), "TEST_TTL": str(ttl)}
    with beats(bench) as stage, Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        beat = stage.start("tests.celery.worker_app", **app)
        until(lambda: beat.leads, "the beat leads")
        yield Project(bench, client, beat, app)


def test_a_restart_of_the_only_node_harms_no_running_job(bench: Bench, store: Node) -> None:
    tasks = {"during": "run_once", "after": "run_once", "checks": "check", "stops": "cling_to_all"}
    tasks |= {
        "acks_late": "run_late",
        "resumable": "resume",
        "unasked": "run_once",
        "locks": "lock_and_cling",
    }
    with project(bench, {"stops": {"on_suspect": "stop"}}, queues=True, ttl=TTL_FOR_PROMISES, **tasks) as our:
        worker = bench.worker("-c", "6", "-Q", ",".join(tasks.keys() - {"unasked", "locks"}), **our.app)
        bench.worker("-c", "2", "-Q", "unasked,locks", TEST_NO_CONTROL="1", **our.app)
        runs = {job: our.start(job) for job in tasks}
        started = {job: bench.started(run) for job, run in runs.items()}

        store.kill()
        began = time.monotonic()
        try:
            until(lambda: time.monotonic() > began + 1.5 * TTL_FOR_PROMISES, "the worker's lease has ended")
            bench.gate("during").touch()
            bench.gate("checks").touch()
            until(lambda: worker.log.count("] succeeded in") == 2, "callers get results without the store")
            until(lambda: time.monotonic() > began + OUTAGE_S, "the outage is over")
        finally:
            store.start()

        until(lambda: worker.log.count("kept running without") == 3, "the worker has its claims again")
        saved = our.checkpoint_of(runs["resumable"])
        until(lambda: our.checkpoint_of(runs["resumable"]) != saved, "checkpoints are stored again")
        assert bench.verdict(our.start("acks_late")).verdict is Verdict.SKIPPED
        for job in tasks.keys() - {"stops", "locks"}:
            bench.gate(job).touch()
            done = bench.verdict(runs[job])
            assert (done.verdict, done.n, done.token) == (Verdict.RAN, 1, started[job]["token"]), job
        assert bench.verdict(runs["locks"]).n == 2, "without remote control, a task with a rerun is killed"
        until(lambda: health_of(our.client, "locks").kind is Kind.AFTER_KILL, "that is reported")
        killed = bench.verdict(runs["stops"])
        assert killed.verdict is Verdict.LOST
        assert "jobguard killed its process, because the worker's lease was" in killed.reason
        errors = [line for line in worker.log.splitlines() if "ERROR" in line]
        assert any("jobguard killed its process" in line for line in errors)
        assert not [line for line in errors for job in runs if job != "stops" and f"{job} 2" in line]
        assert not [line for line in errors if "run_once" in line or "run_late" in line or "resume" in line]


def test_a_restart_of_the_store_stops_no_task_with_a_lock(bench: Bench, store: Node) -> None:
    with project(bench, {}, ttl=TTL_FOR_PROMISES, export="run_alone", other="run_alone") as our:
        worker = bench.worker("-c", "2", TEST_LOCKS="1", **our.app)

        def leases(part: str) -> set[int]:
            return {kv.lease for kv in bench.client.prefix(bench.keys.prefix(part)).kvs}

        def uses_lock_lease() -> bool:
            """The pool learns of that lease a moment after the store."""
            bench.gate("other").unlink(missing_ok=True)
            bench.started(other := our.start("other"))
            lock_leases = leases("lock-leases") - {our.lease_of(other)}
            is_used = bool(leases("locks") & lock_leases)
            bench.gate("other").touch()
            assert bench.verdict(other).verdict is Verdict.RAN
            return is_used

        until(uses_lock_lease, "a call takes its lock on the worker's lock lease")
        run = our.start("export")
        bench.started(run)
        store.kill()
        try:
            until(lambda: "is lost" in worker.log, "the worker's lease has ended")
        finally:
            store.start()
        until(lambda: "kept running without" in worker.log, "the worker has its claim again")
        assert bench.verdict(our.start("other")).verdict is Verdict.SKIPPED
        bench.gate("export").touch()
        assert (bench.verdict(run).verdict, bench.events(run)) == (Verdict.RAN, ["started", "finished"])
        assert not health_of(our.client, "export").troubled
        assert "ERROR" not in worker.log


def test_in_the_other_pools_the_outcome_counts_too(bench: Bench, store: Node) -> None:
    """The store is frozen, so it ends the leases when it continues."""
    pools = ("threads", "gevent", "solo")
    with project(bench, {}, queues=True, **dict.fromkeys(pools, "run_once")) as our:
        runs, workers = [], []
        for pool in pools:
            workers.append(bench.worker("-P", pool, "-Q", pool, **our.app))
            runs.append(our.start(pool))
            bench.started(runs[-1])
        store.pause()
        try:
            until(lambda: all("is lost" in each.log for each in workers), "their leases have ended")
        finally:
            store.resume()
        for pool, run, worker in zip(pools, runs, workers, strict=True):
            until(lambda worker=worker: "kept running without" in worker.log, "it has its claim again")  # type: ignore[misc]
            bench.gate(pool).touch()
            assert bench.verdict(run).verdict is Verdict.RAN
            assert "ERROR" not in worker.log


def test_a_run_whose_worker_alone_has_lost_the_store_still_keeps_others_from_starting(bench: Bench) -> None:
    with project(bench, {}, ends="run_once", hangs="run_once") as our, proxied(bench.store.url) as network:
        cut_off = bench.worker("-c", "2", "--prefetch-multiplier", "1", TEST_STORE=network.url, **our.app)
        ends, hangs = our.start("ends"), our.start("hangs")
        bench.started(ends), bench.started(hangs)
        bench.worker(**our.app)
        first = our.lease_of(ends)
        network.freeze()
        second = until(lambda: (now := our.lease_of(ends)) != first and now, "the beat holds the claim")
        until(lambda: our.lease_of(ends) not in (0, second), "and holds it again")

        assert bench.verdict(our.start("ends")).verdict is Verdict.SKIPPED
        with pytest.raises(NotFound, match="has not ended yet"):
            repeat_of(our.client, run_id(ends), actor=ANN)
        bench.gate("ends").touch()
        done = bench.verdict(ends)
        assert (done.verdict, done.worker, bench.events(ends)) == (
            Verdict.RAN,
            "w1@test",
            ["started", "finished"],
        )
        assert "ERROR" not in cut_off.log

        until(lambda: our.lease_of(hangs), "the beat holds the other claim")
        stop_run(our.client, run_to_stop(our.client, "hangs"), actor=ANN)
        until(
            lambda: "stopped it, because its claim was taken" in cut_off.log, "the beat has told the worker"
        )
        assert not bench.running_guarded(bench.started(hangs)["pid"])


@pytest.fixture
def frequent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let runs that the test starts believe that their job's next run is due."""
    monkeypatch.setattr("jobguard.operate.manual_runs.known_period_s", lambda *_: 1)


@pytest.mark.release
@pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True, scope="session")
@pytest.mark.usefixtures("frequent")
def test_a_worker_that_shuts_down_without_the_store_finishes_its_jobs(bench: Bench) -> None:
    """As at a reboot. Celery answers no remote control then, so the bodies were stopped."""
    # A promise takes up to three seconds, and such a worker listens only once its lease is overdue.
    with project(bench, {}, ttl=20, plain="run_once", acks_late="run_late") as our:
        worker = bench.worker("-c", "2", **our.app)
        runs = {job: our.start(job) for job in ("plain", "acks_late")}
        for run in runs.values():
            bench.started(run)
        # Only promises of beats that it knows count, and a worker looks them up in its first second.
        lease = our.lease_of(runs["plain"])
        until(lambda: our.client.time_to_live(lease).TTL < 17, "the worker has run for three seconds")
        bench.store.pause()
        try:
            worker.process.terminate()
            until(lambda: "is lost" in worker.log, "its lease has ended")
        finally:
            bench.store.resume()
        until(lambda: worker.log.count("kept running without") == 2, "the worker has its claims again")
        for job, run in runs.items():
            bench.gate(job).touch()
            assert (bench.verdict(run).verdict, bench.events(run)) == (Verdict.RAN, ["started", "finished"])
            assert not health_of(our.client, job).troubled
        assert "ERROR" not in worker.log


@pytest.mark.usefixtures("frequent")
def test_a_body_whose_worker_cannot_be_asked_is_gone_before_the_next_run_starts(bench: Bench) -> None:
    """The next run is due while the first is lapsed. It waits for the beat's decision, and is not skipped."""
    # With this TTL, a body that is asked to stop has two seconds until it is killed.
    with project(bench, {}, ttl=14, work="run_once") as our:
        frozen = bench.worker(**our.app)
        first = our.start("work")
        pid = bench.started(first)["pid"]
        bench.worker(**our.app)
        os.kill(frozen.process.pid, signal.SIGSTOP)
        until(lambda: not our.lease_of(first), "its lease has expired")
        assert not is_running(pid)
        second = our.start("work")
        assert bench.started(second, 2)["pid"] != pid
        lost = bench.verdict(first)
        assert lost.verdict is Verdict.LOST
        # Only the main process can end what the body has started, so nobody reports the stop as complete.
        assert "its lease expired" in lost.reason
        assert "jobguard stopped it, because the worker's lease was not renewed" in frozen.log
