"""Projects that never name jobguard, started with nothing but variables."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from jobguard import observe
from jobguard.client import Client
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule
from tests.harness import forked
from tests.harness.beats import BeatProcess, Beats, beats
from tests.harness.celery_command import CELERY
from tests.harness.workers import Bench, WorkerProcess, until

PROJECTS = "tests.celery.kept_scheduler.projects"
# No run is missed or skipped, even if the host pauses for a while.
PATIENT = {"*": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}}


@dataclass
class Project:
    """One of the modules in projects/, with its processes."""

    app: str
    bench: Bench
    beats: Beats
    client: Client
    variables: dict[str, str]
    migrated: Callable[[], Path]
    _shell: subprocess.Popen[str] | None = field(default=None, repr=False)

    def beat(self, **variables: str) -> BeatProcess:
        return self.beats.start(self.app, **self.variables | variables)

    def leading_beat(self, **variables: str) -> BeatProcess:
        beat = self.beat(**variables)
        until(lambda: beat.leads or beat.process.poll() is not None, "the beat leads")
        assert beat.leads, beat.log
        return beat

    def worker(self, *options: str, **variables: str) -> WorkerProcess:
        return self.bench.worker(*options, app=self.app, **self.variables | variables)

    def command(self, *words: str, **variables: str) -> tuple[int, str]:
        """Run `celery -A proj jobguard …`, and return its exit code and output."""
        path = self.bench.directory / "command.log"
        with path.open("wb") as log:
            environment = self.bench.environment(**self.variables | variables)
            code = forked.start([*CELERY, "-A", self.app, "jobguard", *words], log, environment).wait(120)
        return code, path.read_text()

    def django(self, expression: str) -> Any:
        """Evaluate an expression in another process of the Django project, as the application would."""
        if self._shell is None:
            if not Path(self.variables["TEST_DATABASE"]).exists():
                shutil.copy(self.migrated(), self.variables["TEST_DATABASE"])
            self._shell = forked.popen(
                [sys.executable, "-m", self.app],
                env=self.bench.environment(**self.variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        assert self._shell.stdin
        assert self._shell.stdout
        print(expression, file=self._shell.stdin, flush=True)
        return json.loads(self._shell.stdout.readline())

    def sql(self, *statements: str) -> list[Any]:
        path = self.variables["TEST_DATABASE"]
        with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database:
            return [database.execute(each).fetchall() for each in statements][-1]

    def close(self) -> None:
        if self._shell is not None:
            self._shell.communicate(timeout=60)

    # --- what happened ---

    def journal(self, kind: str) -> list[dict[str, Any]]:
        lines = self.bench.journal_path.read_text().split("\n")[:-1]
        return [each for line in lines if kind in (each := json.loads(line))]

    def bodies(self, job: str) -> list[dict[str, Any]]:
        return [each for each in self.journal("ran") if each["ran"] == job]

    def verdicts(self, job: str) -> list[Done]:
        return [decode(kv.value, Done) for kv in self.client.prefix(self.bench.keys.prefix("done", job)).kvs]

    def ran(self, job: str) -> int:
        return sum(each.verdict is Verdict.RAN for each in self.verdicts(job))

    def wait_for_runs(self, job: str, more: int = 1) -> None:
        wanted = self.ran(job) + more
        until(lambda: self.ran(job) >= wanted, f"{job} has run {wanted} times")

    def stored(self) -> dict[str, StoredSchedule]:
        found = (
            decode(kv.value, StoredSchedule)
            for kv in self.client.prefix(self.bench.keys.prefix("schedules")).kvs
        )
        return {each.job: each for each in found if each.job != CLEAN_UP}

    def concern(self, state: str) -> Any:
        return next((each for each in observe.status(self.client).attention if each.state == state), None)


@pytest.fixture(scope="session")
def migrated(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Path]:
    """An empty database of django-celery-beat, to be copied. Its migrations take a second."""

    @cache
    def make() -> Path:
        path = tmp_path_factory.mktemp("migrated") / "db.sqlite3"
        variables = {"TEST_DATABASE": str(path), "TEST_BROKER": "memory://"}
        command = [sys.executable, "-m", f"{PROJECTS}.with_django"]
        forked.run(command, env=os.environ | variables, stdin=subprocess.DEVNULL, check=True)
        return path

    return make


@pytest.fixture
def project(bench: Bench, migrated: Callable[[], Path]) -> Iterator[Callable[..., Project]]:
    made: list[Project] = []
    with beats(bench) as started, Client(bench.store.url, namespace=bench.namespace, timeout=30) as client:

        def make(name: str, **more: Any) -> Project:
            variables = {
                "JOBGUARD_ENABLED": "1",
                "JOBGUARD_ENDPOINTS": bench.store.url,
                "JOBGUARD_NAMESPACE": bench.namespace,
                "JOBGUARD_JOBS": json.dumps(PATIENT),
                "TEST_DATABASE": str(bench.directory / "db.sqlite3"),
                **{key: each if isinstance(each, str) else json.dumps(each) for key, each in more.items()},
            }
            made.append(Project(f"{PROJECTS}.{name}", bench, started, client, variables, migrated))
            if name == "own_scheduler":
                made[-1].sql("CREATE TABLE jobs (name, how DEFAULT '', enabled DEFAULT 1, runs DEFAULT 0)")
            return made[-1]

        yield make
        for each in made:
            each.close()
