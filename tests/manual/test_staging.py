"""A running production is copied to staging, as docs/staging.md says, and each keeps to its own jobs."""

import json
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine

from jobguard import Client, Config, observe, schedules
from jobguard.fencing.sqlalchemy import create_guards
from jobguard.observe.problems import Kind
from tests.harness import postgres, stores
from tests.harness.beats import Beats
from tests.harness.pages import blocks, steps
from tests.harness.postgres import Postgres
from tests.harness.redis_broker import running as redis
from tests.harness.source_tree import ROOT
from tests.harness.workers import Bench, until
from tests.processes.operator_commands import flags_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = (ROOT / "docs" / "staging.md").read_text()
NAMESPACE = blocks(PAGE, "ini")[0].strip().removeprefix("JOBGUARD_NAMESPACE=")
DUMP_AND_RESTORE, NEW_CLUSTER, DELETE_GUARDS = blocks(PAGE, "console")
APP = "tests.manual.staging_app"
ANN = schedules.Actor(by="ann", via="test", reason="only in production")


@dataclass
class Site:
    """One environment, with its own broker, database and store."""

    name: str
    database: str
    beats: Beats

    @property
    def bench(self) -> Bench:
        return self.beats.bench

    @property
    def url(self) -> str:
        return self.database.replace("postgresql:", "postgresql+psycopg:")

    def client(self) -> Client:
        return Client(self.bench.store.url, namespace=self.bench.namespace, timeout=60)

    def start(self) -> None:
        self.bench.worker(app=APP, TEST_SITE=self.name, TEST_DATABASE=self.url)
        self.beats.start(APP, TEST_SITE=self.name, TEST_DATABASE=self.url)

    def ledger(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.bench.journal_path.read_text().split("\n")[:-1]]

    def wait_for_runs(self, *jobs: str) -> None:
        """Wait until each job has run three more times."""
        before = len(self.ledger())

        def have_run() -> bool:
            ran = [run["job"] for run in self.ledger()[before:]]
            return all(ran.count(job) >= 3 for job in jobs)

        until(have_run, f"{self.name} runs {jobs}", 300)


@dataclass
class Team:
    server: Postgres
    production: Site
    staging: Site

    def paste(self, block: str) -> None:
        urls = {"$PRODUCTION_URL": self.production.database, "$STAGING_URL": self.staging.database}
        for (command,) in steps(block):
            for variable, url in urls.items():
                command = command.replace(variable, url)
            ended = postgres.tool(*shlex.split(command))
            assert ended.returncode == 0, ended.stderr

    def by_pg_dump(self) -> None:
        self.paste(DUMP_AND_RESTORE)

    def by_template(self) -> None:
        """A template may have no connections, so production loses its database for a moment."""
        source, copy = (site.database.rpartition("/")[2] for site in (self.production, self.staging))
        with self.server.admin("postgres") as admin:
            admin.execute(f"DROP DATABASE {copy} WITH (FORCE)")
            admin.execute(f"ALTER DATABASE {source} ALLOW_CONNECTIONS false")
            admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [source]
            )
            admin.execute(f"CREATE DATABASE {copy} OWNER app TEMPLATE {source}")
            admin.execute(f"ALTER DATABASE {source} ALLOW_CONNECTIONS true")

    def by_store_backup(self) -> None:
        node, backup = self.staging.bench.store, str(self.staging.bench.directory / "production.jobguard")
        store = [sys.executable, "-m", "jobguard_store"]
        own = flags_of(node, "name", "data-dir", "initial-cluster")
        subprocess.run([*store, "backup", backup, "--endpoints", self.production.bench.store.url], check=True)
        node.kill()
        subprocess.run([*store, "restore", backup, "--replace", *own], check=True)
        node.start()
        node.wait_until_ready()
        self.by_pg_dump()


Copy = Callable[[Team], None]


@pytest.fixture
def team(copy: Copy, namespace: str, tmp_path: Path) -> Iterator[Team]:
    """Production runs, and has a run-time schedule, a pause, a configuration and guards."""
    with ExitStack() as stack:
        server = stack.enter_context(postgres.server(tmp_path))

        def site(name: str, namespace: str) -> Site:
            (folder := tmp_path / name).mkdir()
            store: stores.Node = replace(server, url=(database := server.url_of(server.new_database())))
            if copy is Team.by_store_backup:
                (store,) = stack.enter_context(stores.running("jobguard", folder)).nodes
            broker = stack.enter_context(redis(folder / "redis"))
            bench = stack.enter_context(closing(Bench(folder, store, broker.url, namespace)))
            made = Site(name, database, stack.enter_context(closing(Beats(bench))))
            create_guards(create_engine(made.url, poolclass=NullPool))
            return made

        team = Team(server, site("production", "default"), site("staging", namespace))
        team.production.start()
        team.production.wait_for_runs("sync")
        yield team


def assert_production_lost_and_repeated_nothing(production: Site) -> None:
    production.wait_for_runs("sync", "charge")
    for job in ("sync", "charge"):
        times = sorted(run["due"] for run in production.ledger() if run["job"] == job)
        assert {later - earlier for earlier, later in pairwise(times)} == {2.0}
    assert {run["account"] for run in production.ledger()} == {"production"}


@pytest.mark.parametrize("namespace", [NAMESPACE])
@pytest.mark.parametrize("copy", [Team.by_pg_dump, Team.by_template, Team.by_store_backup])
def test_with_the_recipe_staging_gets_nothing_of_productions(team: Team, copy: Copy) -> None:
    production, staging = team.production, team.staging
    with production.client() as client:
        export = schedules.Definition(task="work", every_seconds=2, args=["production"])
        schedules.add(client, "export", export, actor=ANN)
        schedules.pause(client, "report", actor=ANN)
        with closing(Config("payments", client)) as payments:
            payments["host"] = "live"
    production.wait_for_runs("export")

    copy(team)
    if copy is not Team.by_store_backup:
        team.paste(NEW_CLUSTER)
    team.paste(DELETE_GUARDS)
    staging.start()

    staging.wait_for_runs("sync", "report")
    ran = {(run["job"], run["account"], run["has_fenced"]) for run in staging.ledger()}
    assert ran == {("sync", "staging", True), ("report", "staging", True)}
    with staging.client() as client, closing(Config("payments", client)) as payments:
        assert dict(payments) == {}
        problems = {concern.kind for concern in observe.status(client).attention if concern.needs_attention}
    assert problems <= {Kind.LOST_WRITES}
    assert_production_lost_and_repeated_nothing(production)


@pytest.mark.parametrize("namespace", ["default"])
@pytest.mark.parametrize(
    "copy", [Team.by_store_backup, pytest.param(Team.by_pg_dump, marks=pytest.mark.release)]
)
@pytest.mark.parametrize("is_running", [True, pytest.param(False, marks=pytest.mark.release)])
def test_in_productions_namespace_staging_still_runs_its_own_code(
    team: Team, copy: Copy, is_running: bool
) -> None:
    staging = team.staging
    if is_running:
        staging.start()
        staging.wait_for_runs("sync")
    copy(team)
    if not is_running:
        staging.start()
    staging.wait_for_runs("sync", "report")
    ran = {(run["job"], run["account"]) for run in staging.ledger()}
    assert ran == {("sync", "staging"), ("report", "staging")}
    assert "none of them answers" not in staging.beats.beats[0].log
    assert_production_lost_and_repeated_nothing(team.production)
