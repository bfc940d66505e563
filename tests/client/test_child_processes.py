"""A child of `multiprocessing` shares its parent's locks and configuration, although it has no Celery app."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent, indent

import pytest

from jobguard import Client

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["jobguard"], indirect=True)]

REPORTS = """
import os
from concurrent.futures import ProcessPoolExecutor

import jobguard

settings = jobguard.Config("mail")

def in_child(function):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(function).result()

def namespace():
    return jobguard.client().namespace

def of_grandchild():
    return in_child(namespace)

def is_free():
    return jobguard.client().lock("reports").acquire(timeout=0)

def host():
    return settings["host"]

def by_variable():
    os.environ["JOBGUARD_NAMESPACE"] = "own"
    return namespace()

def by_app():
    from celery import Celery

    Celery("other").conf.jobguard_namespace = "own"
    return namespace()
"""

type Program = Callable[..., str]


@pytest.fixture
def program(client: Client, tmp_path: Path) -> Program:
    """Run a main module that, like manage.py, loads the app only when it runs."""

    def run(main: str, at_import: str = "", **variables: str) -> str:
        conf = {"jobguard_endpoints": client.urls, "jobguard_namespace": client.namespace}
        if not (proj := tmp_path / "proj.py").exists():
            proj.write_text(f"from celery import Celery\napp = Celery()\napp.conf.update({conf})")
        (tmp_path / "reports.py").write_text(REPORTS)
        body = indent(f"import proj, jobguard, reports\n{dedent(main)}", "    ")
        (tmp_path / "manage.py").write_text(f"{dedent(at_import)}\nif __name__ == '__main__':\n{body}")
        environment = os.environ | {"JOBGUARD_ENDPOINTS": ",".join(client.urls)} | variables
        command = [sys.executable, str(tmp_path / "manage.py")]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=110, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_child_waits_for_its_parents_lock_and_reads_its_values(program: Program, method: str) -> None:
    main = f"""
        import multiprocessing
        multiprocessing.set_start_method({method!r})
        reports.settings["host"] = "mx1"
        with jobguard.client().lock("reports"):
            print(reports.in_child(reports.is_free), reports.in_child(reports.host))
    """
    assert program(main) == "False mx1"


def test_the_app_overrides_the_environment_in_all_descendants(program: Program, client: Client) -> None:
    """The parent itself never uses the store."""
    assert (
        program("print(reports.in_child(reports.of_grandchild))", JOBGUARD_NAMESPACE="x") == client.namespace
    )


def test_the_module_of_a_target_already_has_the_namespace(
    program: Program, client: Client, tmp_path: Path
) -> None:
    (tmp_path / "target.py").write_text(
        "import jobguard\nc = jobguard.client()\ndef show(): print(c.namespace)"
    )
    main = "import multiprocessing, target\nmultiprocessing.Process(target=target.show).start()"
    assert program(main) == client.namespace


def test_a_child_that_names_a_namespace_and_any_other_program_keep_theirs(program: Program) -> None:
    main = """
        import subprocess, sys
        print(reports.in_child(reports.by_variable), reports.in_child(reports.by_app), flush=True)
        subprocess.run([sys.executable, "-c", "import jobguard; print(jobguard.client().namespace)"])
    """
    assert program(main).split() == ["own", "own", "default"]


def test_a_lock_of_the_main_module_stays_and_does_not_raise(program: Program, client: Client) -> None:
    at_import = f"""
        import jobguard
        client = jobguard.client()
        lock = client.lock({client.namespace!r})
        def take():
            with lock:
                return client.namespace
    """
    assert program("print(reports.in_child(take))", at_import) == "default"


def test_wrong_settings_keep_no_child_from_starting(program: Program) -> None:
    main = "import os\nproj.app.conf.jobguard_timeout = 'soon'\nprint(reports.in_child(os.getpid) > 0)"
    assert program(main) == "True"


def test_a_child_starts_after_a_test_has_restored_sys_modules(program: Program) -> None:
    """`mock.patch.dict(sys.modules)` removes the modules that were imported within it."""
    main = """
        import multiprocessing, sys
        for name in [name for name in sys.modules if name.startswith("jobguard")]:
            del sys.modules[name]
        child = multiprocessing.Process(target=print, args=("child ran",))
        child.start()
        child.join()
    """
    assert program(main) == "child ran"


def test_an_early_child_costs_the_app_no_job(program: Program, tmp_path: Path) -> None:
    tasks = """
        import multiprocessing
        from celery import Celery

        app = Celery("shop")
        manager = multiprocessing.Manager()

        @app.on_after_configure.connect
        def add_jobs(sender, **_):
            sender.add_periodic_task(10, sender.signature("tick"), name="tick")
    """
    (tmp_path / "tasks.py").write_text(dedent(tasks))
    assert program("import tasks\nprint(*tasks.app.conf.beat_schedule)") == "tick"


@pytest.mark.parametrize(
    ("key", "arguments"), [("CELERY_JOBGUARD_NAMESPACE", ", namespace='CELERY'"), ("JOBGUARD_NAMESPACE", "")]
)
def test_a_child_inherits_from_an_app_that_has_not_loaded_its_configuration(
    program: Program, tmp_path: Path, key: str, arguments: str
) -> None:
    (tmp_path / "conf.py").write_text(f"CELERY_TIMEZONE = 'UTC'\n{key} = 'shop'")
    (tmp_path / "proj.py").write_text(
        "from celery import Celery\n"
        "app = Celery(broker='memory://')\n"
        f"app.config_from_object('conf'{arguments})"
    )
    assert program("print(reports.in_child(reports.namespace), proj.app.configured)") == "shop False"
