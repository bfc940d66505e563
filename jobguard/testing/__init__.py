"""Tools for users' tests: an empty store for each test, and a run for task bodies that a test calls itself.

    jobguard_isolate = true                     # in pytest's configuration

    def test_import(jobguard_isolation):
        jobguard_isolation.set_config("import/batch", 10)
        jobguard_isolation.hold_lock("import")  # as another server would

    def test_digest(jobguard_run):
        send_digest.apply()                     # in the task, jobguard.current() returns a run
        assert jobguard_run.checkpoints == [1, 2, 3]
        jobguard_run.given(last_checkpoint=2)   # as if an earlier attempt had come so far
        jobguard_run.lose()                     # from here on, the run's check() raises LockLost

Without that option, the fixtures need `pytest_plugins = ["jobguard.testing"]` in your conftest. Without
pytest, use `isolated()`, `fake_run()` and `node()`.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before pytest asks for it.
"""

from importlib.util import find_spec

from jobguard.testing.fake_runs import FakeRun, fake_run
from jobguard.testing.isolation import Isolation, isolated
from jobguard.testing.real_node import node

__all__ = ["FakeRun", "Isolation", "fake_run", "isolated", "node"]

if find_spec("pytest") is not None:
    from jobguard.testing.fixtures import jobguard_client, jobguard_isolation, jobguard_run, jobguard_store

    __all__ += ["jobguard_client", "jobguard_isolation", "jobguard_run", "jobguard_store"]
    # A project may have switched off the plugins that pytest finds by itself.
    pytest_plugins = ["jobguard._pytest_plugin"]
