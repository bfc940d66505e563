"""Real workers count the tasks that a run sends, and a run that becomes a workflow ends with it."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from jobguard import Client, schedules
from jobguard.operate.await_run import RunFailed, wait_for
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from jobguard.runs.subtasks.counting import NEVER_SENT
from tests.celery.worker.subtask_counts import counted, shown
from tests.harness.beats import BeatProcess, Beats
from tests.harness.beats import beats as started_beats
from tests.harness.workers import PATIENCE_S, Bench, WorkerProcess, directory_of, until

pytestmark = pytest.mark.slow

APP = "tests.celery.subtasks_app"
GOOD_SHAPES = (
    "plain",
    "chain after",
    "group after",
    "chord after",
    "chains in",
    "chord in",
    "in a chain",
    "replaced part",
)
BAD_SHAPES = ("failed part", "failed step in", "wrong arguments")


@pytest.fixture
def beats(bench: Bench) -> Iterator[Beats]:
    with started_beats(bench) as found:
        yield found


def start(bench: Bench, job: str, task: str, *args: Any) -> Occurrence:
    run = bench.plan(job, task)
    ours, its_id = header(bench.namespace, run, 1, asks=True), task_id(bench.namespace, run, 1)
    with Celery(broker=bench.broker, set_as_current=False) as app:
        app.send_task(task, args, task_id=its_id, headers={HEADER: ours})
    return run


@pytest.mark.covers("subtasks")
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_every_task_that_a_run_sends_counts_once(bench: Bench, pool: str) -> None:
    bench.worker("-P", pool, "-c", "2", app=APP, TEST_JOBS=json.dumps({"ignored": {"subtasks": "ignore"}}))
    ignored = start(bench, "ignored", "fan_out", "fails")
    ways = start(bench, "ways", "in_every_way")
    good = start(bench, "good", "fan_out", "retries works", "sends awaits works", "becomes works")
    bad = start(bench, "bad", "fan_out", "fails for 1", "fails for 2", "retries fails", "rejects", "gives up")
    assert counted(bench, ways, succeeded=13).last_ended_at
    counted(bench, good, succeeded=6)
    assert sorted((each.error, each.count) for each in counted(bench, bad, succeeded=0, failed=5).errors) in [
        [("ValueError: ", 1), (f"ValueError: for {n}", 2), ("ValueError: stored", 1), ("rejected: no", 1)]
        for n in (1, 2)
    ]
    raised = counted(bench, bad, succeeded=0, failed=5).errors[0]
    assert "subtasks_app.py:" in raised.failed_in
    assert raised.traceback.endswith(f"{raised.error}\n")
    assert "subtasks_app.py" in raised.traceback.splitlines()[1]
    for run in (ways, bad, ignored):
        bench.verdict(run)
    assert [shown(bench, each).shown_as for each in (ways, bad, ignored)] == ["ran", "subtasks failed", "ran"]
    assert shown(bench, ignored).subtasks is None
    failing = bench.client.prefix(bench.keys.prefix("failed-subtasks")).kvs
    assert [kv.key for kv in failing] == [bench.keys.failed_subtasks("bad")]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_subtask_that_did_not_get_its_key_is_no_success(bench: Bench, pool: str) -> None:
    bench.worker("-P", pool, "-c", "2", app=APP)
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client, ExitStack() as held:
        for task in ("capped", "capped loudly", "locked", "locked loudly", "only once"):
            held.enter_context(client.lock(f"{task}()", ttl=600))
        crawl = start(bench, "crawl", "sends", "step", "capped", "capped loudly")
        bills = start(bench, "bills", "sends", "only once", "locked", "locked loudly")
        dropped, skipped = counted(bench, crawl, succeeded=1, failed=2), counted(bench, bills, succeeded=1)
        assert dropped.text == "2 of 3 subtasks were dropped"
        assert dropped.counts == "1 succeeded, 0 failed, 2 dropped, 0 outstanding"
        assert skipped.text == "1 of 3 subtasks succeeded, and 2 were skipped"
        with pytest.raises(RunFailed, match="2 were skipped"):
            wait_for(client, bills, timeout=PATIENCE_S)
        with pytest.raises(RunFailed, match=r'2 of 3 subtasks were dropped.* "wait"'):
            wait_for(client, crawl, timeout=PATIENCE_S)
    failing = bench.client.prefix(bench.keys.prefix("failed-subtasks")).kvs
    assert [kv.key for kv in failing] == [bench.keys.failed_subtasks("crawl")]


def test_subtasks_that_never_return_have_failed_unless_they_come_again(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    killed = start(bench, "killed", "fan_out", "dies")
    others = start(bench, "others", "mishaps", str(bench.gate("never")))
    deep = start(bench, "deep", "fan_out", "pages 120")
    assert "WorkerLostError" in counted(bench, killed, succeeded=0, failed=1).errors[0].error
    errors = " ".join(sorted(each.error for each in counted(bench, others, succeeded=1, failed=3).errors))
    assert all(word in errors for word in ("expired", "TimeLimitExceeded", "misspelt"))
    assert not counted(bench, deep, succeeded=119, failed=1).incomplete


@pytest.mark.parametrize("backend", ["redis", "database"])
def test_the_callbacks_of_chords_are_owed(bench: Bench, backend: str, tmp_path: Path) -> None:
    """With Redis, the last part sends the callback. With a database, a task of Celery's does."""
    url = f"db+sqlite:///{tmp_path}/results" if backend == "database" else ""
    bench.worker("-c", "1", app=APP, TEST_RESULTS=url)
    runs = {shape: start(bench, shape, "canvas", shape) for shape in (*GOOD_SHAPES, *BAD_SHAPES)}
    for shape, run in runs.items():
        until(lambda run=run: bench.done(run) and not bench.client.get(bench.keys.open_account(run)), shape)
    found = {shape: shown(bench, run) for shape, run in runs.items()}
    assert {shape: run.shown_as for shape, run in found.items()} == {
        **dict.fromkeys(GOOD_SHAPES, "ran"),
        **dict.fromkeys(BAD_SHAPES, "subtasks failed"),
    }
    for shape in BAD_SHAPES:
        assert NEVER_SENT in [each.error for each in found[shape].subtasks.errors], shape


def test_a_run_says_that_its_counts_are_incomplete_if_counting_fails(bench: Bench) -> None:
    bench.worker("-c", "1", app=APP)
    good, bad = (start(bench, how, "without_counter", how) for how in ("works", "fails now"))
    assert counted(bench, bad, succeeded=0, failed=1).incomplete
    until(lambda: shown(bench, good).shown_as == "subtasks not counted", "it is no plain success")


def test_a_process_that_freezes_while_it_counts_holds_up_no_report(bench: Bench) -> None:
    worker = bench.worker("-c", "1", app=APP)
    gate = bench.gate("slow")
    counted(bench, slow := start(bench, "slow", "fan_out", f"waits {gate}"), succeeded=0, waiting=1)
    (counter,) = bench.shared_files("subtasks-*")
    with directory_of(worker.process.pid).files.locked(counter):
        gate.touch()
        counted(bench, slow, succeeded=1)


def test_runs_start_and_subtasks_are_counted_without_a_temporary_folder(bench: Bench) -> None:
    (folder := bench.directory / "tmp").mkdir()
    bench.worker("-c", "1", "--max-tasks-per-child", "1", app=APP, TMPDIR=str(folder))
    shutil.rmtree(folder)
    counted(bench, run := start(bench, "digest", "fan_out", "works"), succeeded=1)
    assert shown(bench, run).shown_as == "ran"


def test_a_task_that_is_sent_when_djangos_transaction_commits_is_a_subtask(bench: Bench) -> None:
    bench.worker("-c", "1", app=APP)
    counted(bench, start(bench, "committed", "in_transactions"), succeeded=1)


class Project:
    """A real beat and a real worker, whose jobs run only when they are triggered."""

    def __init__(
        self, bench: Bench, beats: Beats, policy: dict[str, Any], jobs: dict[str, list[str]]
    ) -> None:
        entries = {job: {"task": task, "args": args, "schedule": 1e9} for job, (task, *args) in jobs.items()}
        self._settings = {"TEST_ENTRIES": json.dumps(entries), "TEST_JOBS": json.dumps({"*": policy})}
        self._bench, self._beats = bench, beats
        self.beat, self.worker = self.start_beat(), self.start_worker()

    def start_beat(self) -> BeatProcess:
        beat = self._beats.start(APP, **self._settings)
        until(lambda: beat.leads, "the beat leads")
        return beat

    def start_worker(self) -> WorkerProcess:
        return self._bench.worker("-c", "2", app=APP, **self._settings)

    def trigger(self, job: str) -> Occurrence:
        with Client([self._bench.store.url], namespace=self._bench.namespace) as client:
            return schedules.trigger(client, job, actor=schedules.Actor(by="ann", via="test"))


def test_a_run_that_is_replaced_by_a_workflow_ends_with_it(bench: Bench, beats: Beats) -> None:
    gate = bench.gate("slow")
    failing = {
        " ".join((shape, *hows)): ["workflow", shape, *hows]
        for shape in ("chain", "chord")
        for hows in (("fails now", "works", "works"), ("works", "works", "retries fails"))
    }
    slow_job = ["workflow", "chain", "sends fails aside", f"becomes waits {gate}"]
    early = {how: ["workflow", "chain", how, "fails later"] for how in ("ignores", "ends its chain")}
    project = Project(bench, beats, {}, failing | early | {"slow": slow_job})
    slow = project.trigger("slow")
    counted(bench, slow, succeeded=2, failed=1, waiting=1)
    found = until(lambda: (run := shown(bench, slow)).waits_for and run, "it waits")
    assert (found.verdict, found.waits_for, found.retries) == ("waiting", "workflow", 0)
    assert [each.outcome for each in found.history] == ["replaced"]
    assert not bench.client.get(bench.keys.running(slow)), "it holds up no other run"
    gate.touch()
    assert (bench.verdict(slow).verdict, bench.verdict(slow).r) == (Verdict.RAN, 0)

    for run in [project.trigger(job) for job in early]:
        done = bench.verdict(run)
        assert (done.verdict, done.reason.endswith("which a step has ended early")) == (Verdict.RAN, True)

    for run in [project.trigger(job) for job in failing]:
        done = bench.verdict(run)
        assert (done.verdict, done.error[:10], "step failed" in done.reason) == ("failed", "ValueError", True)


def test_a_run_that_waits_for_its_subtasks_outlives_its_worker_and_its_beat(
    bench: Bench, beats: Beats
) -> None:
    gate = bench.gate("slow")
    jobs = {"slow": ["fan_out", f"sends waits {gate}", "works"], "bad": ["fan_out", "works", "fails now"]}
    project = Project(bench, beats, {"subtasks": "wait"}, jobs)
    slow = project.trigger("slow")
    counted(bench, slow, succeeded=2, waiting=1)
    attempt = until(lambda: (each := bench.attempt(slow, 1)) and each.outcome and each, "its task has ended")
    assert (attempt.outcome, bench.active(slow)) == ("returned", None)
    until(lambda: bench.state(attempt.task_id) == "SUCCESS", "Celery's result does not wait")
    skipped = bench.verdict(project.trigger("slow"))
    assert (skipped.verdict, skipped.blocked_by) == (Verdict.SKIPPED, slow.nominal)
    assert "waiting for the subtasks" in skipped.reason

    project.beat.stop()
    opened_at = datetime.now(UTC)
    gate.touch()
    project.worker.stop()
    assert bench.done(slow) is None
    project.start_beat()
    done = bench.verdict(slow)
    assert (done.verdict, done.n, done.r, done.started) == (Verdict.RAN, 1, 0, attempt.since)
    assert opened_at < done.finished == counted(bench, slow, succeeded=3).last_ended_at

    project.start_worker()
    failed = bench.verdict(project.trigger("bad"))
    assert (failed.verdict, failed.error) == (Verdict.FAILED, "1 of 2 subtasks failed: ValueError: now")
    its_id = task_id(bench.namespace, failed.occurrence, 1)
    until(lambda: bench.state(its_id) == "SUCCESS", "Celery has stored the task's own result")
