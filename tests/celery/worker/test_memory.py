"""A worker shares the app's memory with its pool processes, and loads nothing of the beat."""

import subprocess
import sys

import pytest

from tests.harness.workers import Bench

pytestmark = pytest.mark.slow


def test_the_collector_leaves_alone_what_pool_processes_inherit_and_still_frees_the_rest(
    bench: Bench,
) -> None:
    worker = bench.worker("--max-tasks-per-child", "1", app="tests.celery.worker.memory_app")
    for job in ("first", "second"):
        bench.run(bench.plan(job, "look_at_memory"), "look_at_memory")
    first, replacement = bench.journal()
    assert first["pid"] != replacement["pid"]
    assert [(each["visited"], each["freed"]) for each in (first, replacement)] == [(False, True)] * 2
    assert worker.stop() == 0
    assert (bench.directory / "farewell").exists()


def test_a_worker_that_is_switched_on_by_the_setting_does_not_load_the_beat() -> None:
    code = """if True:
        import sys, celery, jobguard.celery.install, jobguard.celery.worker.boot
        jobguard.celery.install.obey_setting()
        app = celery.Celery(changes={"jobguard_enabled": True})
        app.loader.import_default_modules()
        print(celery.beat.Service.__name__, *sys.modules)
    """
    service, *modules = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=110).split()
    assert service == "GuardedService"
    assert not {"jobguard.celery.beat", "jobguard.observe", "jobguard.alarms"} & set(modules)
