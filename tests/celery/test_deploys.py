"""Each way to deploy, in each state that a site may be in, with real beats, workers and `jobguard hold`."""

import json
import os
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta

import pytest

from jobguard import Client, observe, schedules
from jobguard.operate.holds import hold_state
from tests.harness import forked
from tests.harness.beats import Beats, beats
from tests.harness.forked import JOBGUARD
from tests.harness.workers import PATIENCE_S, Bench, CeleryProcess, until

pytestmark = pytest.mark.slow

APP = "tests.celery.deploy_app"
ANN = schedules.Actor(by="ann", via="test")
DAY_S = 86_400


@dataclass
class Site:
    bench: Bench
    beats: Beats
    client: Client

    def start(self, release: str) -> list[CeleryProcess]:
        beat = self.beats.start(APP, TEST_RELEASE=release)
        return [beat, self.bench.worker("-c", "2", app=APP, TEST_RELEASE=release)]

    def stop(self, processes: list[CeleryProcess]) -> None:
        self.let_slow_work_end()
        for each in processes:
            if each.process.poll() is None:
                each.stop()

    def let_slow_work_end(self) -> None:
        (self.bench.directory / "gate").touch()

    def trigger(self, job: str) -> None:
        run = schedules.trigger(self.client, job, actor=ANN)
        until(lambda: not (found := self.bench.open(run)) or found.published, f"the message of {job}")

    def events(self, event: str) -> list[str]:
        return [each["name"] for each in self.bench.journal() if each["event"] == event]

    def note(self, event: str) -> None:
        with self.bench.journal_path.open("a") as journal:
            journal.write(json.dumps({"event": event, "name": "", "release": ""}) + "\n")

    def migrate(self) -> None:
        """Change the tables, and take so long that a daily job becomes due."""
        self.note("migration")
        # If this time passes before the job is added, its first run is tomorrow.
        due = self.client.store_time().replace(microsecond=0) + timedelta(seconds=3)
        offset_s = int(due.timestamp()) % DAY_S
        daily = schedules.Definition(
            task="site.work", args=["daily"], every_seconds=DAY_S, offset_seconds=offset_s
        )
        schedules.add(self.client, "daily", daily, actor=ANN)
        until(lambda: self.client.store_time() > due + timedelta(seconds=1), "the daily job is due")
        (self.bench.directory / "tables").write_text("new")
        self.note("migrated")

    @contextmanager
    def hold(self, *words: str) -> Iterator[None]:
        """Run `jobguard hold`. The block is its command, or begins when it has returned."""
        store = ["--endpoints", self.bench.store.url, "--namespace", self.bench.namespace]
        command = ["--", "sh", "-c", "echo begun; read line"] * (words == ("--until-restart",))
        log = self.bench.directory / "hold.log"
        with (
            log.open("w") as errors,
            forked.popen(
                [JOBGUARD, "hold", *store, "--timeout", "100s", *words, *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            ) as process,
        ):
            assert process.stdout
            # Slow work ends only once the hold is waiting for it, or has decided not to.
            until(lambda: log.read_text() or process.poll() is not None, "the hold's first look")
            self.let_slow_work_end()
            assert process.stdout.readline(), log.read_text()
            yield
            process.communicate("\n" if command else None, timeout=PATIENCE_S)
        assert (process.returncode, "WARNING" in log.read_text()) == (0, False), log.read_text()


# --- the ways to deploy ---


def release_step(site: Site, old: list[CeleryProcess]) -> None:
    with site.hold("--until-restart"):
        site.migrate()
    site.stop(old)
    site.start("new")


def rolling_restart(site: Site, old: list[CeleryProcess]) -> None:
    with site.hold("--until-restart"):
        site.migrate()
    site.start("new")
    site.stop(old)


def stopping_everything(site: Site, old: list[CeleryProcess]) -> None:
    site.stop(old)
    with site.hold("--until-restart"):
        site.migrate()
    site.start("new")


def separate_steps(site: Site, old: list[CeleryProcess]) -> None:
    with site.hold("--for", "10m"):
        site.migrate()
    site.stop(old)
    site.start("new")
    with site.hold("--end"):
        pass


# --- the states before it. Each returns the work that must be done once, besides the daily job ---


def healthy(site: Site, worker: CeleryProcess) -> list[str]:
    return []


def long_job(site: Site, worker: CeleryProcess) -> list[str]:
    """Ordinary work fills the other pool process, so a further run waits in the worker."""
    site.trigger("export")
    with site.bench.caller() as caller:
        caller.send_task("site.slow", ["upload"])
    until(lambda: len(site.events("start")) == 2, "the export and the upload")
    site.trigger("queued")
    return ["export", "queued"]


def fan_out(site: Site, worker: CeleryProcess) -> list[str]:
    site.trigger("digest")
    until(lambda: len(site.events("start")) == 3, "two mails")
    return ["digest", "mail 0", "mail 1", "mail 2"]


def killed_worker(site: Site, worker: CeleryProcess) -> list[str]:
    site.trigger("export")
    until(lambda: site.events("start"), "the export")
    site.trigger("digest")
    until(lambda: "mail 0" in site.events("start"), "the first mail")
    os.killpg(worker.process.pid, signal.SIGKILL)
    worker.process.wait(PATIENCE_S)
    return ["export", "digest"]


def no_worker(site: Site, worker: CeleryProcess) -> list[str]:
    worker.stop()
    site.trigger("queued")
    return ["queued"]


def leftover_row(site: Site, worker: CeleryProcess) -> list[str]:
    row = schedules.Definition(task="site.removed", every_seconds=1e9)
    schedules.add(site.client, "leftover", row, actor=ANN)
    site.trigger("leftover")
    return []


WAYS = release_step, rolling_restart, stopping_everything, separate_steps
STATES = healthy, long_job, fan_out, killed_worker, no_worker, leftover_row
QUICK = {(release_step, long_job)}
PROBLEMS = {killed_worker: {"digest"}, leftover_row: {"leftover"}}
"""The jobs that may need attention afterwards, for what had happened before the deploy."""


@pytest.mark.parametrize(
    ("way", "state"),
    [
        pytest.param(way, state, marks=[] if (way, state) in QUICK else pytest.mark.release)
        for way in WAYS
        for state in STATES
    ],
)
@pytest.mark.parametrize("store", ["jobguard"], indirect=True, scope="session")
def test_no_job_meets_the_migration_and_each_run_is_done_once(
    bench: Bench,
    way: Callable[[Site, list[CeleryProcess]], None],
    state: Callable[[Site, CeleryProcess], list[str]],
) -> None:
    (bench.directory / "tables").write_text("old")
    with beats(bench) as stage, Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        site = Site(bench, stage, client)
        old = site.start("old")
        until(lambda: stage.beats[0].leads, "the old beat leads")
        owed = ["daily", *state(site, old[1])]
        way(site, old)
        until(lambda: {*owed} <= {*site.events("done")}, f"the work of {owed}")
        until(lambda: not client.prefix(bench.keys.prefix("active")).kvs, "the verdicts")
        until(lambda: stage.beats[1].leads, "the new beat leads")

        journal = [each for each in bench.journal() if each["name"] != "upload"]
        events = [each["event"] for each in journal]
        after = journal[events.index("migrated") + 1 :]
        assert events[events.index("migration") + 1] == "migrated"
        assert {each["release"] for each in after} == {"new"}
        assert {name: count for name, count in Counter(site.events("done")).items() if count > 1} == {}
        hold, now = hold_state(client), client.store_time()
        assert (hold.active(now), hold.expired(now + timedelta(hours=1))) == (None, None)
        problems = [each for each in observe.status(client).attention if each.needs_attention]
        assert [
            each for each in problems if not (each.jobs and {*each.jobs} <= PROBLEMS.get(state, set()))
        ] == []
