"""Beats, workers and commands of the latest release work alongside a run that has checkpoints."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from jobguard import Client
from jobguard.runs.keys import task_id
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Verdict
from tests.celery.conftest import bench, broker_url, redis_url, store
from tests.celery.digest import APP, Digest
from tests.harness import releases
from tests.harness.workers import PATIENCE_S, Bench, CeleryProcess, until

pytestmark = pytest.mark.slow

__all__ = ["bench", "broker_url", "redis_url", "store"]


class Released:
    def __init__(self, bench: Bench, build: Path) -> None:
        path = os.pathsep.join((str(build), str(Path(__file__).parents[1] / "celery")))
        self._bench, self._environment = bench, bench.environment(PYTHONPATH=path)
        self.started: list[CeleryProcess] = []

    def celery(self, *arguments: str) -> CeleryProcess:
        log = self._bench.directory / f"released{len(self.started)}.log"
        command = [sys.executable, "-m", "celery", "-A", "digest_app", *arguments]
        with log.open("wb") as written:
            process = subprocess.Popen(
                command, cwd=log.parent, env=self._environment, stdout=written, stderr=written
            )
        self.started.append(CeleryProcess(log.stem, process, log))
        return self.started[-1]


@pytest.fixture
def released(bench: Bench) -> Iterator[Released]:
    found = Released(bench, releases.build(releases.LATEST))
    yield found
    for each in found.started:
        each.kill()


def test_a_run_resumes_under_a_released_beat_and_leaves_no_key_for_good(
    bench: Bench, released: Released
) -> None:
    settings = {"TEST_RECIPIENTS": "6", "TEST_FAILS": "1"}
    old_beat = released.celery("beat", "-l", "INFO", "--pidfile=")
    for _ in range(2):
        bench.worker(app=APP, **settings)
    until(lambda: bench.client.get(bench.keys.schedule("digest")), "the schedule is installed")
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        digest = Digest(bench, client)
        run = digest.trigger("before 2", "before 5")
    leaving, _ = digest.waits_at("before 2")
    leaving.process.terminate()
    until(lambda: bench.shared_files("leaving"), "the worker knows that it shuts down")
    digest.open("before 2")
    last, pid = digest.waits_at("before 5")
    os.kill(pid, signal.SIGKILL)
    done = bench.verdict(run)
    assert (done.verdict, digest.sent()) == (Verdict.FAILED, [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (6, 3)])

    last.stop()
    old_worker = released.celery("worker", "-P", "solo", "-l", "INFO", "--without-mingle")
    bench.send(run, "digest", 1)
    until(lambda: f"[{task_id(bench.namespace, run, 1)}] not run" in old_worker.log, "it drops the copy")
    shown = released.celery("jobguard", "runs", "show", "digest", run.stamp)
    assert shown.process.wait(PATIENCE_S) == 0, shown.log
    assert "handed over" in shown.log

    later = msgspec.structs.replace(done, nominal=run.nominal + timedelta(days=1))
    aged = msgspec.structs.replace(done, finished=done.finished - timedelta(days=500))
    old_beat.stop()
    for each in (later, aged):
        bench.client.put(bench.keys.done(each.occurrence), encode(each))
    old_beat = released.celery("beat", "-l", "INFO", "--pidfile=")
    until(lambda: not bench.done(run), "the verdict is trimmed")
    old_beat.stop()
    # `runs show` prints the task's own traceback.
    assert not any("Traceback" in each.log for each in released.started if each is not shown)
    assert not bench.client.get(bench.keys.checkpoint(run))
