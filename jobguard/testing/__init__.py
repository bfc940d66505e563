"""Fixtures for users' tests: a real node of the store, and a run for task bodies that a test calls itself.

    pytest_plugins = ["jobguard.testing"]       # in conftest.py

    def test_digest(jobguard_run):
        send_digest.apply()                     # in the task, jobguard.current() returns a run
        assert jobguard_run.checkpoints == [1, 2, 3]
        jobguard_run.given(last_checkpoint=2)   # as if an earlier attempt had come so far
        jobguard_run.lose()                     # from here on, the run's check() raises LockLost

    def test_import(jobguard_client):
        with jobguard_client.lock("import"): ...

Without pytest, use `node()` and `fake_run()`.
"""

from jobguard.testing.fake_runs import FakeRun, fake_run
from jobguard.testing.fixtures import jobguard_client, jobguard_run, jobguard_store
from jobguard.testing.real_node import node

__all__ = ["FakeRun", "fake_run", "jobguard_client", "jobguard_run", "jobguard_store", "node"]
