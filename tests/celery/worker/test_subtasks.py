"""Real workers count the tasks that a run sends, and a run that becomes a workflow ends with it."""

import json
from typing import Any

import pytest
from celery import Celery

from jobguard import Client, observe
from jobguard.observe.facts.subtasks import RunSubtasks
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from jobguard.runs.subtasks import DEPTH_MAX
from tests.harness.workers import Bench, until

APP = "tests.celery.subtasks_app"


def start(bench: Bench, job: str, task: str, *args: Any) -> Occurrence:
    run = bench.plan(job, task)
    ours, its_id = header(bench.namespace, run, 1, asks=True), task_id(bench.namespace, run, 1)
    with Celery(broker=bench.broker, set_as_current=False) as app:
        app.send_task(task, args, task_id=its_id, headers={HEADER: ours})
    return run


def shown(bench: Bench, run: Occurrence) -> observe.Run:
    with Client([bench.store.url], namespace=bench.namespace) as client:
        return observe.run(client, observe.run_id(run))


def counted(
    bench: Bench, run: Occurrence, *, succeeded: int, failed: int = 0, waiting: int = 0
) -> RunSubtasks:
    def reached() -> RunSubtasks | None:
        found = shown(bench, run).subtasks
        counts = found and (found.succeeded, found.failed, found.outstanding)
        return found if counts == (succeeded, failed, waiting) else None

    return until(
        reached, f"{run.job} has {succeeded} good, {failed} failed and {waiting} outstanding subtasks"
    )


@pytest.mark.covers("subtasks")
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_every_task_that_a_run_sends_counts_once(bench: Bench, pool: str) -> None:
    bench.worker("-P", pool, "-c", "2", app=APP, TEST_JOBS=json.dumps({"ignored": {"subtasks": "ignore"}}))
    ignored = start(bench, "ignored", "fan_out", "fails")
    ways = start(bench, "ways", "in_every_way")
    good = start(bench, "good", "fan_out", "retries works", "sends sends works", "becomes works")
    bad = start(bench, "bad", "fan_out", "fails for 1", "fails for 2", "retries fails", "rejects", "gives up")
    assert counted(bench, ways, succeeded=13).last_ended_at
    counted(bench, good, succeeded=6)
    assert sorted((each.error, each.count) for each in counted(bench, bad, succeeded=0, failed=5).errors) in [
        [("ValueError: ", 1), (f"ValueError: for {n}", 2), ("ValueError: stored", 1), ("rejected: no", 1)]
        for n in (1, 2)
    ]
    assert [shown(bench, each).shown_as for each in (ways, bad, ignored)] == ["ran", "subtasks failed", "ran"]
    assert shown(bench, ignored).subtasks is None
    failing = bench.client.prefix(bench.keys.prefix("failed-subtasks")).kvs
    assert [kv.key for kv in failing] == [bench.keys.failed_subtasks("bad")]


def test_subtasks_that_never_return_have_failed_unless_they_come_again(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    killed = start(bench, "killed", "fan_out", "dies")
    others = start(bench, "others", "mishaps", str(bench.gate("never")))
    endless = start(bench, "endless", "fan_out", "repeats")
    assert "WorkerLostError" in counted(bench, killed, succeeded=0, failed=1).errors[0].error
    errors = " ".join(sorted(each.error for each in counted(bench, others, succeeded=1, failed=3).errors))
    assert all(word in errors for word in ("expired", "TimeLimitExceeded", "misspelt"))
    counted(bench, endless, succeeded=DEPTH_MAX)
    until(lambda: counted(bench, endless, succeeded=DEPTH_MAX).incomplete, "the run has stopped following")


def test_a_run_that_is_replaced_by_a_workflow_ends_with_it(bench: Bench) -> None:
    bench.worker("-c", "2", app=APP)
    gate = bench.gate("slow")
    slow = start(bench, "slow", "workflow", "chain", "sends fails aside", f"becomes waits {gate}")
    counted(bench, slow, succeeded=2, failed=1, waiting=1)
    assert (shown(bench, slow).verdict, "workflow" in shown(bench, slow).why) == ("waiting", True)
    assert bench.verdict(start(bench, "slow", "fan_out")).verdict is Verdict.RAN, "it holds up no other run"
    gate.touch()
    assert bench.verdict(slow).verdict is Verdict.RAN

    cases = [
        (shape, *hows)
        for shape in ("chain", "chord")
        for hows in (("fails now", "works", "works"), ("works", "works", "retries fails"))
    ]
    for run in [start(bench, " ".join(each), "workflow", *each) for each in cases]:
        done = bench.verdict(run)
        assert (done.verdict, done.error[:10], "step failed" in done.reason) == ("failed", "ValueError", True)
