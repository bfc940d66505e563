"""On an imitation of Windows, jobguard does no harm while it is off, and says what it needs once it is on."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from jobguard.system.posix import NEEDS_POSIX
from tests.harness import windows
from tests.harness.ports import REFUSING

pytestmark = pytest.mark.slow

STARTED = 42
PROJECT = f"""
import os
from celery import Celery, signals
from jobguard import *
import jobguard.apscheduler, jobguard.fencing.redis, jobguard.fencing.sqlalchemy, jobguard.schedules

app = Celery("proj", broker="memory://")
app.conf.beat_schedule = {{"digest": {{"task": "digest", "schedule": cron("0 3 * * *")}}}}

@signals.worker_ready.connect
@signals.beat_init.connect
def started(**_):
    os._exit({STARTED})
"""
DJANGO_SITE = f"""
import django.conf
django.conf.settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "jobguard.django", "jobguard.fencing.django"]
)
django.setup()
import jobguard.django.urls, jobguard.django.periodic_tasks
raise SystemExit({STARTED})
"""
FLASK_SITE = f"import jobguard_webui; jobguard_webui.create_app(); raise SystemExit({STARTED})"
CELERY = ("-m", "celery", "-A", "proj")
WORKER = (*CELERY, "worker", "--pool", "solo")
BEAT = (*CELERY, "beat")

Python = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def python(tmp_path: Path) -> Python:
    shutil.copy(windows.__file__, tmp_path / "sitecustomize.py")
    (tmp_path / "proj.py").write_text(PROJECT)

    def run(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        variables |= {"PYTHONPATH": str(tmp_path), "JOBGUARD_ENDPOINTS": f"http://{REFUSING}"}
        command = [sys.executable, *words]
        return subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=200
        )

    return run


@pytest.mark.parametrize(
    "words",
    [WORKER, BEAT, ("-c", DJANGO_SITE), ("-c", FLASK_SITE)],
    ids=["worker", "beat", "Django", "Flask"],
)
def test_a_project_starts_while_jobguard_is_off(python: Python, words: tuple[str, ...]) -> None:
    ended = python(*words, JOBGUARD_ENABLED="0")
    assert ended.returncode == STARTED, ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize(
    "words", [WORKER, BEAT, (*CELERY, "jobguard", "hold")], ids=["worker", "beat", "command"]
)
def test_switched_on_it_names_the_systems_that_it_needs(python: Python, words: tuple[str, ...]) -> None:
    ended = python(*words, JOBGUARD_ENABLED="1")
    assert ended.returncode == 1
    assert NEEDS_POSIX in ended.stderr
    assert "Traceback" not in ended.stderr


def test_isolation_stops_no_test_that_does_without_jobguard(python: Python) -> None:
    ended = python("-c", "import jobguard.testing; jobguard.testing.isolated().start().stop()")
    assert ended.returncode == 0, ended.stderr


def test_a_lock_names_the_systems_that_it_needs(python: Python) -> None:
    ended = python("-c", "import jobguard; jobguard.client().lock('reports').acquire()")
    assert ended.stderr.endswith(f"ConfigurationError: {NEEDS_POSIX}\n")
