"""`jobguard.testing`, as users' tests use it; and what it costs them."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from celery import Celery

import jobguard
from jobguard.testing import fake_run, node


@pytest.fixture
def app() -> Celery:
    return Celery("project", set_as_current=False)


def test_an_eager_body_has_a_run_and_loses_it(app: Celery) -> None:
    def body() -> tuple[str, int]:
        run = jobguard.current()
        run.check()
        return run.job, run.fencing_token

    app.task(name="digest", shared=False)(body)
    with fake_run("digest", fencing_token=7) as run:
        assert app.tasks["digest"].apply().get() == ("digest", 7)
        run.lose()
        with pytest.raises(jobguard.LockLost, match="digest was lost"):
            app.tasks["digest"].apply().get()
    with pytest.raises(jobguard.NotGuarded):
        app.tasks["digest"].apply().get()


def test_an_eager_subtask_has_the_fake_run_as_its_parent(app: Celery) -> None:
    def body() -> jobguard.ParentRun:
        return jobguard.parent_run()

    subtask = app.task(name="mail", shared=False)(body)
    with fake_run("digest") as run:
        assert subtask.apply().get() == jobguard.ParentRun(
            job="digest", nominal_time=run.nominal_time, key=run.key
        )
    with fake_run("news") as other:
        assert other.key != run.key
    with pytest.raises(jobguard.NotGuarded, match="no scheduled run has sent"):
        subtask.apply().get()


def test_an_eager_body_of_a_task_with_an_option_holds_its_key(app: Celery) -> None:
    """Of a worker alone it asks the store; a test's call holds what the test says."""

    def body(customer: int) -> int:
        held = jobguard.held()
        held.check()
        return held.fencing_token

    app.task(name="invoice", shared=False, jobguard={"lock": ["customer"]})(body)
    with fake_run("invoice", fencing_token=7) as run:
        assert app.tasks["invoice"].apply((1,)).get() == 7
        run.lose()
        with pytest.raises(jobguard.LockLost, match="invoice was lost"):
            app.tasks["invoice"].apply((1,)).get()
    with pytest.raises(jobguard.NotGuarded):
        app.tasks["invoice"].apply((1,)).get()


def test_a_later_run_has_a_larger_token() -> None:
    with fake_run() as first:
        pass
    with fake_run() as second:
        assert jobguard.current() is second
    assert second.fencing_token > first.fencing_token


def test_without_isolation_a_fake_token_fits_an_integer_column() -> None:
    with fake_run() as run:
        assert run.fencing_token < 2**31


@pytest.mark.slow
def test_a_node_imports_little_to_start() -> None:
    """Imports are most of its start. It needs about 530 modules."""
    code = "import sys, jobguard_store.__main__; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=110).split()
    assert len(modules) < 700
    assert not {"alembic", "celery", "flask", "grpc", "urllib3"} & set(modules)


@pytest.mark.slow
def test_a_node_serves_until_the_block_ends() -> None:
    with node() as url, jobguard.Client([url], timeout=30) as client:
        client.put("/x", "1")
        assert client.get("/x") is not None
    with pytest.raises(jobguard.Unavailable), jobguard.Client([url], timeout=0.2) as client:
        client.get("/x")


@pytest.mark.slow
def test_the_fixtures_in_a_project_of_their_own(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["jobguard.testing"]\n')
    (tmp_path / "test_project.py").write_text(
        textwrap.dedent(
            """
            import jobguard

            def test_lock(jobguard_client):
                with jobguard_client.lock("import") as lock:
                    assert lock.fencing_token > 0
                jobguard_client.put(jobguard_client.key("config", "x"), "1")

            def test_apart(jobguard_client):
                assert jobguard_client.get(jobguard_client.key("config", "x")) is None

            def test_run(jobguard_run):
                assert jobguard.current() is jobguard_run
                assert jobguard_run.job == "test_run"
            """
        )
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert "3 passed" in done.stdout, done.stdout + done.stderr


def test_a_body_stores_checkpoints_and_resumes_where_the_test_says() -> None:
    def body() -> object:
        run = jobguard.current()
        for step in range((run.last_checkpoint or 0) + 1, 4):
            run.checkpoint(step)
        return run.last_success

    with fake_run() as run:
        assert (body(), run.checkpoints) == (None, [1, 2, 3])
        run.given(last_checkpoint=2, last_success=run.nominal_time)
        assert (body(), run.checkpoints) == (run.nominal_time, [1, 2, 3, 3])
        with pytest.raises(jobguard.ConfigurationError, match="must be JSON"):
            run.checkpoint(run.nominal_time)
        run.lose()
        with pytest.raises(jobguard.LockLost):
            body()
