"""A digest that stores checkpoints survives killed workers and deploys, with real processes."""

import os
import signal
from collections import Counter
from collections.abc import Iterator

import pytest
from celery import Celery

from jobguard import Client
from jobguard.runs.keys import task_id
from jobguard.runs.records.run import Verdict
from tests.celery.digest import APP, Digest
from tests.harness.beats import beats
from tests.harness.workers import PATIENCE_S, WORLDS, Bench, until

pytestmark = pytest.mark.slow


@pytest.fixture
def digest(bench: Bench) -> Iterator[Digest]:
    with beats(bench) as stage, Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        stage.start(APP)
        until(lambda: bench.client.get(bench.keys.schedule("digest")), "the schedule is installed")
        yield Digest(bench, client)


@WORLDS
@pytest.mark.release
def test_everybody_gets_a_digest_that_is_killed_five_times(bench: Bench, digest: Digest) -> None:
    """Three kills come between an e-mail and its checkpoint. Then a worker is suspended, and wakes up."""
    # Without `continue`, the body would be stopped before it could try to store a checkpoint.
    settings = {"TEST_RECIPIENTS": "1000", "TEST_TTL": "6", "TEST_POLICY": '{"on_suspect": "continue"}'}
    for _ in range(3):
        bench.worker(app=APP, **settings)
    kills = ("after 100", "before 250", "after 400", "before 550", "after 700")
    run = digest.trigger(*kills, "after 800", "before 900")
    for gate in kills:
        worker, pid = digest.waits_at(gate)
        worker.kill() if gate == "after 400" else os.kill(pid, signal.SIGKILL)

    suspended, pid = digest.waits_at("after 800")
    for each in (suspended.process.pid, pid):
        os.kill(each, signal.SIGSTOP)
    digest.waits_at("before 900")
    digest.open("after 800")
    for each in (suspended.process.pid, pid):
        os.kill(each, signal.SIGCONT)
    refused = until(lambda: [each for each in bench.journal() if each["event"] == "refused"], "it is refused")
    assert [(each["pid"], each["error"]) for each in refused] == [(pid, "LockLost")]
    assert digest.checkpoint(run) == "899"

    digest.open("before 900")
    done = bench.verdict(run)
    assert (done.verdict, done.lost) == (Verdict.RAN, 6)
    assert Counter(to for to, _ in digest.sent()) == Counter([*range(1, 1001), 100, 400, 700, 800])
    assert not bench.client.prefix(bench.keys.prefix("checkpoints")).kvs


@WORLDS
def test_in_a_rolling_restart_each_worker_leaves_after_one_step(bench: Bench, digest: Digest) -> None:
    """Two workers are there at a time, of each pool in turn. The last one is stopped by remote control."""
    pools = ["prefork", "threads", "gevent", "solo", "prefork", "prefork"]
    gates = [f"before {recipient}" for recipient in (2, 4, 6, 8, 10)]
    leaving = bench.worker("-P", pools[0], app=APP, TEST_RECIPIENTS="12")
    run = digest.trigger(*gates)
    for gate, pool in zip(gates, pools[1:], strict=True):
        assert digest.waits_at(gate)[0] is leaving
        following = bench.worker("-P", pool, app=APP, TEST_RECIPIENTS="12")
        if gate == gates[-1]:
            with Celery("operator", broker=bench.broker, set_as_current=False) as app:
                app.control.shutdown(destination=[f"{leaving.name}@test"])
        else:
            leaving.process.terminate()
        until(lambda: bench.shared_files("leaving"), "the worker knows that it shuts down")
        digest.open(gate)
        assert leaving.process.wait(PATIENCE_S) == 0
        assert "handed over, its worker is shutting down" in leaving.log
        assert "ERROR" not in leaving.log
        leaving = following

    done = bench.verdict(run)
    assert (done.verdict, done.n, done.lost) == (Verdict.RAN, 6, 0)
    assert digest.sent() == [(recipient, (recipient + 1) // 2) for recipient in range(1, 13)]
    ids = [task_id(bench.namespace, run, n) for n in range(1, 7)]
    until(lambda: bench.state(ids[-1]) == "SUCCESS", "its result is stored")
    assert {bench.state(each) for each in ids[:-1]} == {"REVOKED"}
    assert until(bench.told, "the link is called") == ["all sent"]
