"""Projects run their own isolated tests, with pytest, unittest and Django. No store answers them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.ports import REFUSING
from tests.harness.source_tree import ROOT
from tests.harness.wheel import Environment, wheel

__all__ = ["wheel"]

pytestmark = pytest.mark.slow

SHOP = """
import dataclasses, jobguard

@dataclasses.dataclass(frozen=True)
class Flags:
    checkout: bool = True

flags = jobguard.client().config("flags", Flags)
stock = jobguard.client().lock("stock")
"""

WITH_PYTEST = """
import datetime, subprocess, sys
import freezegun, jobguard, pytest, shop
from jobguard import schedules

@pytest.mark.parametrize("turn", range(4))
def test_each_test_begins_empty(jobguard_client, turn):
    assert shop.flags.value.checkout and shop.stock.acquire(timeout=0)
    shop.flags.update(checkout=False)
    assert jobguard.Config("flags", jobguard_client)["checkout"] is False

@freezegun.freeze_time("2020-03-01 02:00")
def test_frozen_time(jobguard_isolation):
    shop.flags.update(checkout=False)
    with jobguard_isolation.hold_lock("stock"), jobguard_isolation.hold_lead("importer"):
        assert not shop.stock.acquire(timeout=0.1)
        assert not jobguard.client().election("importer").campaign(timeout=0.1)
    backup = jobguard.client().once("backup", cron="0 2 * * *", zone="UTC")(datetime.date.today)
    assert (backup().year, backup()) == (2020, None)
    later = schedules.Definition(task="remind", at=datetime.datetime(2020, 4, 1, tzinfo=datetime.UTC))
    schedules.add(jobguard.client(), "remind", later, actor=schedules.Actor(by="test", via="python"))

def test_a_subprocess_is_refused():
    child = subprocess.run([sys.executable, "-c", "import shop; shop.flags.value"], capture_output=True)
    assert b"an isolated test has started this process" in child.stderr
"""

WITH_UNITTEST = """
import unittest, jobguard.testing, shop

class Tests(unittest.TestCase):
    # In Django, this client is made after the tests have begun, and the shop's before.
    flags = jobguard.client().config("flags", shop.Flags)

    def setUp(self):
        self.isolation = self.enterContext(jobguard.testing.isolated())

    def test_one(self):
        assert shop.flags.value.checkout and self.flags.value.checkout
        self.isolation.set_config("flags/checkout", False)
        assert not shop.flags.value.checkout and not self.flags.value.checkout
        assert shop.stock.acquire(timeout=0)
        assert not jobguard.client().lock("stock").acquire(timeout=0)
        self.isolation.lose_lock("stock")
        assert not shop.stock.is_valid()

    test_two = test_one
"""

FROZEN_FROM_THE_START = """
import unittest, freezegun, jobguard.testing

@freezegun.freeze_time("2020-03-01 02:00")
class Tests(unittest.TestCase):
    def test_backup(self):
        with jobguard.testing.isolated():
            backup = jobguard.client().once("backup", every="1h")(lambda: "done")
            assert (backup(), backup()) == ("done", None)
"""

WITH_EXIT_HANDLER = """
import atexit, shop

def test_it():
    atexit.register(lambda: print("at exit:", shop.stock.acquire(timeout=0)))
"""

FROZEN_WAITS = """
import sys
import freezegun, jobguard, pytest
from jobguard import schedules

def test_a_wait_for_a_run_ends(jobguard_client):
    actor = schedules.Actor(by="test", via="python")
    with freezegun.freeze_time("2020-03-01"):
        schedules.add(jobguard_client, "poll", schedules.Definition(task="t", every_seconds=60), actor=actor)
        run = schedules.trigger(jobguard_client, "poll", actor=actor)
        with pytest.raises(TimeoutError):
            schedules.wait_for(jobguard_client, run, timeout=0.1)

def test_a_module_that_loads_later_has_the_real_time():
    assert "jobguard.alarms.outbox" not in sys.modules
    from jobguard.alarms import outbox
    with freezegun.freeze_time("2020-03-01"):
        assert len({outbox.time.monotonic() for _ in range(1000)}) > 1
"""

INVOICES = """
import celery

app = celery.Celery("shop", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task(jobguard={"once": ["customer"], "window": 3600})
def statement(customer):
    return "sent"
"""

READS_AT_START = """
import dataclasses, jobguard

@dataclasses.dataclass(frozen=True)
class Database:
    host: str

database = jobguard.client().config("db", Database)
HOST = database.value.host

def test_it():
    assert HOST == database.value.host == "localhost"
"""

DJANGO_SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "jobguard.django", "shop"]
"""


def write(folder: Path, **modules: str) -> None:
    for name, source in {"shop": SHOP, **modules}.items():
        (folder / f"{name}.py").write_text(source)


def run(folder: Path, command: str, python: str | Path = sys.executable, **variables: str) -> str:
    environment = os.environ | {"JOBGUARD_ENDPOINTS": f"http://{REFUSING}"} | variables
    done = subprocess.run(
        [python, "-m", *command.split()],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("workers", [0, 2])
def test_one_option_isolates_pytest_from_its_first_import_on(tmp_path: Path, workers: int) -> None:
    write(tmp_path, test_shop=WITH_PYTEST, conftest="import shop; shop.flags.on_change(print)")
    assert "6 passed" in run(tmp_path, f"pytest -W error -o jobguard_isolate=true -n {workers}")


def test_a_conftest_may_load_the_plugin(tmp_path: Path) -> None:
    write(tmp_path, test_shop=WITH_PYTEST, conftest='pytest_plugins = ["jobguard.testing"]')
    assert "6 passed" in run(tmp_path, "pytest -o jobguard_isolate=true", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_code_that_outlives_the_last_test_keeps_the_test_store(tmp_path: Path) -> None:
    write(tmp_path, test_shop=WITH_EXIT_HANDLER)
    assert "at exit: True" in run(tmp_path, "pytest -o jobguard_isolate=true")


def test_the_first_isolation_may_begin_in_frozen_time(tmp_path: Path) -> None:
    write(tmp_path, test_shop=FROZEN_FROM_THE_START)
    assert "Ran 1 test" in run(tmp_path, "unittest")


def test_without_the_option_pytest_loads_nothing_else_of_jobguard(tmp_path: Path) -> None:
    """Every import of the package loads `inheritance`, so that a pool's children find their store."""
    ours = "sorted(name for name in sys.modules if name.startswith('jobguard.'))"
    loaded = ["jobguard._pytest_plugin", "jobguard.system", "jobguard.system.inheritance"]
    write(tmp_path, test_it=f"import sys\ndef test_it(): assert {ours} == {loaded}")
    assert "1 passed" in run(tmp_path, "pytest")


def test_in_django_the_models_and_the_views_share_the_test_store(tmp_path: Path) -> None:
    write(tmp_path, test_shop=WITH_UNITTEST, settings=DJANGO_SETTINGS)
    said = run(tmp_path, "django test --settings settings")
    assert "Ran 2 tests" in said
    assert "stays in the namespace" not in said


def test_a_new_venv_runs_unittest_and_the_example_without_the_extra_store(
    wheel: Path, tmp_path: Path
) -> None:
    venv = Environment(tmp_path)
    venv.install(f"{wheel}[testing]")
    write(tmp_path, test_shop=WITH_UNITTEST)
    assert "Ran 2 tests" in run(tmp_path, "unittest", venv.bin / "python")
    for package in ("fastapi", "httpx", "pytest"):
        venv.install(package)
    assert not {"sqlalchemy", "bcrypt"} & venv.packages()
    example = shutil.copytree(ROOT / "examples" / "fastapi", tmp_path / "example")
    assert "5 passed" in run(example, "pytest", venv.bin / "python")


def test_all_timeouts_keep_the_real_time_under_freezegun(tmp_path: Path) -> None:
    write(tmp_path, test_shop=FROZEN_WAITS)
    assert "2 passed" in run(tmp_path, "pytest -o jobguard_isolate=true")


def test_pytest_uses_the_bytecode_of_an_installed_jobguard(tmp_path: Path) -> None:
    """For a wheel with a plugin, pytest marks each package as this conftest does."""
    conftest = "import pytest; pytest.register_assert_rewrite('jobguard')"
    test = (
        "import jobguard.lock as lock\ndef test_it(): assert 'pytest' not in type(lock.__loader__).__module__"
    )
    write(tmp_path, conftest=conftest, test_it=test)
    assert "1 passed" in run(tmp_path, "pytest")


def example_with(words: str) -> str:
    page = (ROOT / "docs" / "testing.md").read_text()
    (example,) = [code for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if words in code]
    return example


def test_the_manuals_test_worker_obeys_a_tasks_options(tmp_path: Path) -> None:
    write(
        tmp_path,
        shop=INVOICES,
        test_shop=example_with("start_worker") + "test_again = test_a_statement_is_sent_once",
    )
    assert "2 passed" in run(tmp_path, "pytest -o jobguard_isolate=true")


RATED = """
import time
import jobguard
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("shop", broker="memory://", backend="cache+memory://")
jobguard.install(app)
CRM = {"limit": [], "at_most": 1, "per": 3, "name": "crm"}

@app.task(jobguard=CRM)
def push(): return time.time()

@app.task(jobguard=CRM)
def pull(): return time.time()

def test_rate():
    with start_worker(app, perform_ping_check=False):
        first = push.delay().get(timeout=30)
        assert pull.delay().get(timeout=30) >= first + 3
"""


def test_a_test_worker_obeys_a_shared_rate(tmp_path: Path) -> None:
    write(tmp_path, test_shop=RATED)
    assert "1 passed" in run(tmp_path, "pytest -o jobguard_isolate=true")


def test_the_manuals_seed_serves_the_start_and_each_test(tmp_path: Path) -> None:
    write(tmp_path, seed=example_with("def seed"), test_shop=READS_AT_START)
    assert "1 passed" in run(tmp_path, "pytest -W error -o jobguard_isolate=true -p seed")
