"""One short ordinary day with real processes, judged by both laws.

Nothing is worse than with plain Celery: each task runs once and to its end, unless its worker is killed or
the manual names the difference. And jobguard says "ran" and "All is well" only if the work was done.

Each step waits for what should follow, so the day is the same on a slow machine.
"""

import json
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

from jobguard import Client, observe, schedules
from jobguard.observe.ids import run_id
from jobguard.runs.keys import Occurrence
from tests.celery.setups.table import Setup, packages_of
from tests.harness import forked
from tests.harness.beats import Beats
from tests.harness.workers import Bench, WorkerProcess, until

APP = "tests.celery.setups.shop"
ORDERS = 20
_PATIENCE_S = 300.0  # SQS shows a lost message only after more than a minute
_OPERATOR = schedules.Actor(by="ann", via="test", reason="an ordinary day")
# The digest has the manual's policies for "the old behaviour". All other jobs have the defaults.
_POLICIES = {"digest": {"overlap": "allow", "start_deadline": 604800, "catch_up": {"all": 50}}}
_SOON_LATE = {"poll": {"start_deadline": 8}}  # so that a message with a library's lock is dropped


class Day:
    def __init__(self, setup: Setup, beats: Beats, client: Client) -> None:
        self.setup, self.beats, self.client = setup, beats, client
        self.bench: Bench = beats.bench
        paths = [str(packages_of(setup.celery)), *filter(None, [os.environ.get("PYTHONPATH")])]
        if setup.store == "psycopg2":
            paths.append(str(Path(__file__).with_name("without_psycopg3")))
        self.variables = {
            "PYTHONPATH": os.pathsep.join(paths),
            "TEST_SETUP": str(setup),
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": self.bench.store.url,
            "JOBGUARD_NAMESPACE": self.bench.namespace,
            "JOBGUARD_JOBS": json.dumps(_POLICIES | ({} if setup.library == "plain" else _SOON_LATE)),
        } | ({"JOBGUARD_ALL_WORKERS_GUARDED": "1"} if setup.broker == "sqs" else {})

    def steps(self) -> tuple[Callable[[], None], ...]:
        """Each raises AssertionError if a law is broken."""
        if self.setup.library != "plain":
            return self.morning, self.busy_queue, self.dropped_message, self.judge
        return self.morning, self.busy_queue, self.deploy, self.store_restart, self.killed_worker, self.judge

    # --- the day ---

    def morning(self) -> None:
        if self.setup.schedule == "django":
            self.run_shop("tables")
        self.start_worker().wait_until_ready()
        self.beats.start(APP, **self.variables)
        self.all_is_well()
        self.fan_out()

    def fan_out(self) -> None:
        run = self.trigger("mailing")

        def is_counted() -> bool:
            counts = self.run(run).subtasks
            return counts is not None and (counts.sent, counts.succeeded) == (4, 4)

        self.until(is_counted, "the mails and their report are counted")
        assert sum(each.startswith(run.nominal.isoformat()) for each in self.noted("done", "mail")) == 4

    def busy_queue(self) -> None:
        self.run_shop(str(ORDERS))
        self.until(lambda: len(self.noted("done", "order")) == ORDERS, "the ordinary tasks are done")
        self.all_is_well()

    def dropped_message(self) -> None:
        def verdicts() -> set[str]:
            return {each.verdict for each in self.ended("poll") if each.nominal_time > stopped}

        assert self.bench.workers[-1].stop() == 0
        stopped = max(each.nominal_time for each in self.ended("poll") if each.verdict == "ran")
        self.until(lambda: {"late", "skipped"} <= verdicts(), "a poll is late, and its lock stops the next")
        self.start_worker().wait_until_ready()
        self.all_is_well()

    def deploy(self) -> None:
        export, old = self.start_export(), self.bench.workers[-1]
        old.process.terminate()
        assert self.beats.beats[-1].stop() == 0
        self.beats.start(APP, **self.variables)
        self.start_worker().wait_until_ready()
        self.finish(export)
        assert old.process.wait(_PATIENCE_S) == 0
        self.all_is_well()
        self.fan_out()

    def store_restart(self) -> None:
        export, beat = self.start_export(), self.beats.beats[-1]
        self.bench.store.kill()
        self.until(
            lambda: "nothing is planned" in beat.log or "no longer the leader" in beat.log, "it is missed"
        )
        self.bench.store.start()
        self.bench.store.wait_until_ready()
        self.finish(export)
        self.all_is_well()

    def killed_worker(self) -> None:
        # Only the export is at work, so that it is certain what the kill has cost.
        for job in ("digest", "poll"):
            schedules.pause(self.client, job, actor=_OPERATOR)
        self.until(lambda: not self.beats.opened(), "the open runs end")
        export = self.start_export()
        os.killpg(self.bench.workers[-1].process.pid, signal.SIGKILL)
        self.start_worker()
        self.until(lambda: self.troubled() == {"export"}, "status names the export alone")
        for job in ("digest", "poll"):
            schedules.resume(self.client, job, actor=_OPERATOR)
        self.finish(self.start_export())
        assert self.verdict(export) == "lost"
        self.all_is_well()

    def judge(self) -> None:
        assert self.beats.beats[-1].stop() == 0
        assert self.bench.workers[-1].stop() == 0
        counts = Counter((each["event"], each["what"], each["which"]) for each in self.bench.journal())
        assert not [each for each, count in counts.items() if count > 1], "work was done twice"
        for job in ("digest", "poll", "mailing", "export"):
            ran = {each.nominal_time.isoformat() for each in self.ended(job) if each.verdict == "ran"}
            assert ran == self.noted("done", job), f"the verdicts of {job} differ from the work that was done"
        digests = self.ended("digest")
        dropped = [each for each in digests if each.verdict != "ran" and "paused" not in each.reason]
        assert not dropped, f"plain Celery would have run {dropped}"
        times = sorted({each.nominal_time for each in digests} | {run.nominal for run in self.open("digest")})
        assert {later - each for each, later in pairwise(times)} == {timedelta(seconds=4)}, times
        assert {each.verdict for each in self.ended("poll")} <= {"ran", "skipped", "late", "missed"}

    # --- what the team does and sees ---

    def run_shop(self, argument: str) -> None:
        environment = self.bench.environment(**self.variables)
        forked.run([sys.executable, "-m", APP, argument], env=environment, check=True, timeout=_PATIENCE_S)

    def start_worker(self) -> WorkerProcess:
        return self.bench.worker("-P", self.setup.pool, "-c", "2", app=APP, ready=False, **self.variables)

    def trigger(self, job: str) -> Occurrence:
        return schedules.trigger(self.client, job, actor=_OPERATOR)

    def start_export(self) -> Occurrence:
        run = self.trigger("export")
        self.until(lambda: run.nominal.isoformat() in self.noted("started", "export"), "the export starts")
        return run

    def finish(self, export: Occurrence) -> None:
        (self.bench.directory / f"enough {export.nominal.isoformat()}").touch()
        assert self.verdict(export) == "ran", self.run(export).why

    def verdict(self, run: Occurrence) -> str:
        return str(self.until(lambda: self.bench.done(run), f"{run.job} has a verdict").verdict)

    def all_is_well(self) -> None:
        """Wait until both periodic jobs have run again, and `status` sees no problem."""
        before = {job: len(self.noted("done", job)) for job in ("digest", "poll")}
        self.until(lambda: all(len(self.noted("done", job)) > n for job, n in before.items()), "the jobs run")
        self.until(lambda: observe.status(self.client).state == "well", "all is well")

    def troubled(self) -> set[str]:
        return {job for each in observe.status(self.client).attention if each.is_trouble for job in each.jobs}

    def run(self, run: Occurrence) -> observe.Run:
        return observe.run(self.client, run_id(run))

    def ended(self, job: str) -> list[observe.Run]:
        return [each for each in observe.runs(self.client, job=job, limit=500).items if each.ended]

    def open(self, job: str) -> list[Occurrence]:
        return [each for each in self.beats.opened() if each.job == job]

    def noted(self, event: str, what: str) -> set[str]:
        return {
            each["which"] for each in self.bench.journal() if (each["event"], each["what"]) == (event, what)
        }

    def until(self, ask: Callable[[], Any], what: str) -> Any:
        return until(ask, what, _PATIENCE_S)
