"""Tasks of celery-batches, whose body gets many messages at once: each scheduled run in a batch runs once.

The library itself is not needed, because its task class is known by its module, and its requests are simple.
"""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, Task
from celery.exceptions import Reject, Retry

from jobguard.celery.task import guard
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.wrap_tasks import wrap_tasks
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.header import header
from jobguard.runs.records.run import Verdict
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.covers("C15")

Batches = type("Batches", (Task,), {"__module__": "celery_batches", "abstract": True})


@pytest.fixture
def task(bench: Bench, main: MainProcess) -> Iterator[Any]:
    """A task in a worker without pool processes. It notes the ids it gets, and fails if a message says so."""
    app = Celery("batches", broker="memory://", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    got: list[list[str]] = []

    def count(requests: list[Any]) -> int:
        got.append([each.id for each in requests])
        for told in (each.kwargs for each in requests):
            if "retry" in told:
                task.retry()
            if "requeue" in told:
                raise Reject("busy", requeue=True)
            if told:
                raise ValueError("told to fail")
        return len(requests)

    task = app.task(shared=False, name="count", base=Batches)(count)
    its_guard = TaskGuard(app)
    wrap_tasks(app, its_guard, main)
    task.got = got
    yield task
    its_guard.own_process().client.close()


def message(bench: Bench, occurrence: Occurrence | None, name: str, **kwargs: Any) -> Any:
    """Make a request as celery-batches gives it to the body."""
    headers = {"id": name, "retries": 0, "hostname": "w1@test", "delivery_info": {}}
    if occurrence is not None:
        headers["jobguard"] = header(bench.namespace, occurrence, 1)
    return SimpleNamespace(id=name, args=(), kwargs=kwargs, request_dict=headers)


def test_each_run_in_a_batch_runs_once_and_has_its_verdict(task: Any, bench: Bench) -> None:
    first, second = bench.plan("count", "count"), bench.plan("other", "count")

    def deliver() -> Any:
        runs = (message(bench, first, "a"), message(bench, second, "b"), message(bench, first, "a"))
        return task([message(bench, None, "plain"), *runs])

    assert deliver() == 3
    for occurrence in (first, second):
        assert bench.verdict(occurrence).verdict is Verdict.RAN
    assert deliver() == 1
    assert task.got == [["plain", "a", "b"], ["plain"]]
    assert task([message(bench, first, "a")]) is None, "nothing is left to do"


def test_two_runs_of_one_job_in_one_batch_do_not_overlap(task: Any, bench: Bench) -> None:
    runs = [bench.plan("count", "count"), bench.plan("count", "count")]
    assert task([message(bench, each, each.stamp) for each in runs]) == 2
    assert [bench.verdict(each).verdict for each in runs] == [Verdict.RAN, Verdict.RAN]


def test_a_body_that_fails_has_failed_for_each_run(task: Any, bench: Bench) -> None:
    runs = [bench.plan("count", "count"), bench.plan("other", "count")]
    with pytest.raises(ValueError, match="told to fail"):
        task([message(bench, each, each.job, fail=True) for each in runs])
    assert [bench.verdict(each).error for each in runs] == ["ValueError: told to fail"] * 2
    assert len(task.got) == 1
    until(lambda: all(bench.active(each) is None for each in runs), "nothing is held")


@pytest.mark.parametrize(
    ("asked", "error"),
    [("retry", "Retry: Task can be retried"), ("requeue", "RuntimeError: a batch cannot be rejected: busy")],
)
def test_a_body_that_asks_to_be_repeated_has_failed(task: Any, bench: Bench, asked: str, error: str) -> None:
    """The library takes Retry and Reject for errors, and acknowledges all messages."""
    runs = [bench.plan("count", "count"), bench.plan("other", "count")]
    with pytest.raises((Retry, RuntimeError)):
        task([message(bench, each, each.job, **{asked: True}) for each in runs])
    assert [bench.verdict(each).error for each in runs] == [error] * 2
    assert len(task.got) == 1


@pytest.mark.parametrize("released", [0, 1])
def test_a_run_that_was_released_since_its_claim_is_left_out(
    task: Any, bench: Bench, monkeypatch: pytest.MonkeyPatch, released: int
) -> None:
    """The process stood still after the claims. The run may have begun again elsewhere, and have ended."""
    monkeypatch.setattr(guard, "_SOON_S", 0)
    runs = [bench.plan("count", "count"), bench.plan("other", "count")]

    def release(claimed: Any) -> None:
        if claimed.delivery.occurrence == runs[-1]:
            bench.client.delete(bench.keys.active(runs[released]))

    monkeypatch.setattr(guard.ClaimedRun, "end_if_late", release)
    assert task([message(bench, each, each.job) for each in runs]) == 1
    assert task.got == [[runs[1 - released].job]]
    assert bench.verdict(runs[1 - released]).verdict is Verdict.RAN


def test_a_body_that_was_told_to_stop_counts_for_none_of_its_runs(
    task: Any, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has caught RunAborted, and returned."""
    call, told = StoppableBody.call, []

    def stop_once(stoppable: StoppableBody, body: Any) -> Any:
        if not told:
            told.append(stoppable)
            stoppable.flag("the worker's lease was not renewed in time", 0.0)
        return call(stoppable, body)

    monkeypatch.setattr(StoppableBody, "call", stop_once)
    runs = [bench.plan("count", "count"), bench.plan("other", "count")]
    task([message(bench, each, each.job) for each in runs])
    assert [bench.client.get(bench.keys.done(each)) for each in runs] == [None, None]


def test_a_plain_call_passes(task: Any) -> None:
    assert task([]) == 0
