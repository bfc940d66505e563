"""A worker whose pool cannot interrupt a task says that the task has outlived its stop."""

import pytest

from jobguard import Client, observe
from jobguard.operate.release_holders import release
from tests.harness.sample_records import ANN
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow


def test_a_stopped_task_in_a_thread_is_reported_until_it_ends(bench: Bench) -> None:
    bench.worker("-P", "threads", "-c", "2")
    run = bench.plan("export", "run_once")
    bench.send(run, "run_once", 1, str(bench.gate("export")))
    bench.started(run)
    with Client(bench.client.urls, namespace=bench.namespace, timeout=30) as client:

        def is_running() -> bool:
            return observe.run_in_full(client, observe.run_id(run), output=False).still_running is True

        (lock,) = observe.locks(client).items
        release(client, lock.id, revision=lock.revision, actor=ANN)
        until(lambda: is_running() or None, "the worker reports the task")
        bench.gate("export").touch()
        until(lambda: not is_running() or None, "the task has ended")
