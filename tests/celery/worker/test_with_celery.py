"""A guarded worker gets along with the rest of Celery, whose requests and tracer run in this process."""

import gc
import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, Task, chain
from celery.app.trace import build_tracer, reset_worker_optimizations, setup_worker_optimizations
from celery.exceptions import Ignore, TaskRevokedError
from celery.signals import after_task_publish, task_postrun, task_prerun, task_revoked
from celery.worker.request import create_request_cls

from jobguard.celery.message_header import header_kept
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import Dropped
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.wrap_tasks import wrap_tasks
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from tests.harness.workers import Bench, until

Message = tuple[dict[str, Any], Any]  # its headers and its body


@dataclass
class Worker:
    bench: Bench
    main: MainProcess
    app: Celery
    published: list[Message] = field(default_factory=list)
    events: list[dict[str, Any]] = field(default_factory=list)

    def planned(self, task: Any, job: str = "") -> tuple[Occurrence, Message]:
        """Plan a run, and return it with the message that a beat sends."""
        run = self.bench.plan(job or task.name, task.name)
        ours, its_id = header(self.bench.namespace, run, 1), task_id(self.bench.namespace, run, 1)
        with header_kept(its_id, lambda: ours):
            task.apply_async(task_id=its_id, headers={HEADER: ours, "tenant": "north"})
        return run, self.published.pop()

    def deliver(self, message: Message) -> None:
        setup_worker_optimizations(self.app)  # as a worker does; in Celery 5.3 a body needs it
        wrap_tasks(self.app, TaskGuard(self.app), self.main)
        headers, body = message
        task = self.app.tasks[headers["task"]]
        received = SimpleNamespace(headers=headers, payload=body, body=body, delivery_info={}, properties={})
        eventer = SimpleNamespace(enabled=True, send=self._note_event)
        request = task.Request(received, app=self.app, task=task, eventer=eventer, body=body, decoded=True)
        request.on_accepted(1, 0.0)
        tracer = build_tracer(task.name, task, app=self.app)
        context = {**request.request_dict, **body[2]}
        result, failed, *_ = tracer(request.id, list(body[0]), dict(body[1]), context)
        request.on_success((bool(failed), result, 0.0))

    def deliver_published(self) -> None:
        for _ in range(10):
            if self.published:
                self.deliver(self.published.pop(0))
        assert not self.published

    def _note_event(self, kind: str, **fields: Any) -> None:
        self.events.append({"type": kind, **fields})


@pytest.fixture
def worker(bench: Bench, main: MainProcess) -> Iterator[Worker]:
    app = Celery("sociable", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    worker = Worker(bench, main, app)

    def keep(headers: dict[str, Any], body: Any, **_: Any) -> None:
        worker.published.append((dict(headers), body))

    after_task_publish.connect(keep)
    yield worker
    reset_worker_optimizations(app)
    after_task_publish.disconnect(keep)


# --- subtasks ---


@pytest.mark.parametrize("parent_is", ["new", "older", "older, and its beat too"])
def test_subtasks_that_inherit_the_headers_are_ordinary_calls(worker: Worker, parent_is: str) -> None:
    served = []

    @worker.app.task(bind=True, shared=False)
    def invoices(self: Any, customer: int | None = None) -> None:
        if customer is not None:
            served.append((customer, self.request.headers["tenant"]))
            return
        headers = dict(self.request.headers)
        if parent_is != "new":  # such a worker leaves the header there
            headers[HEADER] = dict(getattr(self.request, HEADER))
        if parent_is == "older, and its beat too":
            del headers[HEADER]["task_id"]
        for each in range(2):
            self.apply_async((each,), headers=headers)

    run, message = worker.planned(invoices)
    worker.deliver(message)
    worker.deliver_published()
    worker.deliver(message)
    assert not worker.published, "a copy of the run's own message is still dropped"
    assert served == [(0, "north"), (1, "north")]
    assert worker.bench.verdict(run).verdict is Verdict.RAN


def test_a_workflow_that_replaces_the_task_runs_although_it_gets_the_id_and_the_headers(
    worker: Worker,
) -> None:
    steps = []

    @worker.app.task(bind=True, shared=False)
    def step(self: Any, number: int = 0) -> None:
        steps.append(number)
        if not number:
            self.replace(chain(self.si(each).set(headers=self.request.headers) for each in (1, 2)))

    worker.deliver(worker.planned(step)[1])
    worker.deliver_published()
    assert steps == [0, 1, 2]


def test_a_task_that_chooses_its_own_ids_stays_guarded_in_its_retry(worker: Worker) -> None:
    tries = []

    class OwnIds(Task):  # type: ignore[misc]
        def apply_async(self, *args: Any, **options: Any) -> Any:
            return super().apply_async(*args, **options | {"task_id": f"own-{len(tries)}"})

    @worker.app.task(bind=True, base=OwnIds, shared=False)
    def twice(self: Any) -> None:
        tries.append(self.request.id)
        if not self.request.retries:
            raise self.retry(countdown=0)

    run, message = worker.planned(twice)
    worker.deliver(message)
    worker.published *= 2
    worker.deliver_published()
    assert tries == ["own-0", "own-1"]
    assert worker.bench.verdict(run).verdict is Verdict.RAN


# --- before the body ---


class Bracketed(Task):  # type: ignore[misc]
    track_started = True
    calls: list[str]

    def before_start(self, task_id: str, args: Any, kwargs: dict[str, Any]) -> None:
        self.calls.append(f"before_start {self.AsyncResult(task_id).state}")
        kwargs["added"] = "by the hook"

    def after_return(self, *_: Any) -> None:
        self.calls.append("after_return")


def bracketed(worker: Worker) -> Any:
    @worker.app.task(bind=True, base=Bracketed, calls=[], shared=False)
    def report(self: Any, added: str = "nothing") -> None:
        self.calls.append(f"body, {added}")
        raise ValueError("no rows")

    return report


ONCE = ["before_start STARTED", "body, by the hook", "after_return"]


def test_a_dropped_copy_is_not_stored_as_started_and_calls_no_hook(worker: Worker) -> None:
    report = bracketed(worker)
    _, message = worker.planned(report)
    worker.deliver(message)
    worker.deliver(message)
    assert report.calls == ONCE
    assert report.backend.get_task_meta(message[0]["id"], cache=False)["status"] == "FAILURE"


@pytest.fixture
def heard() -> Iterator[list[tuple[str, str]]]:
    """The signals by which an application keeps its own list of tasks, each with its task id."""
    found: list[tuple[str, str]] = []

    def note(signal: Any, task_id: str = "", request: Any = None, **_: Any) -> None:
        found.append((signal.name, task_id or request.id))

    for each in (task_prerun, task_postrun, task_revoked):
        each.connect(note)
    yield found
    for each in (task_prerun, task_postrun, task_revoked):
        each.disconnect(note)


@pytest.mark.covers("T14")
def test_the_application_sees_no_dropped_message_start(worker: Worker, heard: list[tuple[str, str]]) -> None:
    @worker.app.task(shared=False)
    def poll() -> None:
        worker.deliver(first)
        worker.deliver(second)

    (_, first), (_, second) = worker.planned(poll), worker.planned(poll)
    worker.deliver(first)
    worker.deliver(first)
    ran, skipped = first[0]["id"], second[0]["id"]
    assert heard == [("task_prerun", ran), ("task_revoked", skipped), ("task_postrun", ran)]


def test_dropped_messages_leave_nothing_to_the_garbage_collector(worker: Worker) -> None:
    """Each left 200 kB, and a pool process grew by 100 MB before Python looked for circles."""
    report = bracketed(worker)
    _, message = worker.planned(report)
    worker.deliver(message)
    gc.collect()
    gc.disable()
    try:
        for _ in range(5):
            worker.deliver(message)
        kept = [each for each in gc.get_objects() if type(each) is ExceptionInfo and each.type is Dropped]
    finally:
        gc.enable()
    assert kept == []


@pytest.mark.parametrize(
    ("late_s", "more", "is_dropped"), [(1, {}, True), (-60, {}, False), (60, {"retries": 1}, False)]
)
def test_a_worker_that_has_fallen_behind_drops_late_runs_without_its_pool_and_the_store(
    worker: Worker, heard: list[tuple[str, str]], late_s: float, more: dict[str, int], is_dropped: bool
) -> None:
    """Otherwise, dropping the late runs may take all of its time, and every run is late."""
    report, taken, acknowledged = bracketed(worker), [], []
    _, (headers, body) = worker.planned(report)
    headers |= {HEADER: headers[HEADER] | {"deadline": time.time() - late_s}, **more}
    wrap_tasks(worker.app, TaskGuard(worker.app), worker.main)
    until(lambda: worker.main.shared.clock_offset is not None, "the worker knows the store's time")
    pool = SimpleNamespace(apply_async=lambda *_, **named: taken.append(named["correlation_id"]))
    kind = create_request_cls(report.Request, report, pool, "w", None, app=worker.app)
    received = SimpleNamespace(headers=headers, payload=body, body=body, delivery_info={}, properties={})
    received.content_type = received.content_encoding = ""
    request = kind(received, on_ack=lambda *_: acknowledged.append(True), app=worker.app, task=report)
    with pytest.raises(TaskRevokedError) if is_dropped else nullcontext():
        request.execute_using_pool(pool)
    assert (taken, acknowledged) == (([], [True]) if is_dropped else ([request.id], []))
    assert heard == [("task_revoked", request.id)] * is_dropped


def test_an_ordinary_call_starts_as_ever(worker: Worker) -> None:
    report = bracketed(worker)
    report.delay()
    worker.deliver_published()
    assert report.calls == ONCE


@pytest.mark.slow
def test_a_delivery_that_gives_the_recorded_outcome_calls_both_hooks(worker: Worker) -> None:
    report = bracketed(worker)
    run, (headers, body) = worker.planned(report, "died before its result was stored")
    worker.deliver((headers, body))
    report.backend.forget(headers["id"])
    worker.deliver(({**headers, HEADER: headers[HEADER] | {"replaces": 0}}, body))
    assert report.calls == [*ONCE, "before_start STARTED", "after_return"]
    assert worker.bench.verdict(run).verdict is Verdict.FAILED


@pytest.mark.parametrize(("error", "verdict"), [(Ignore, Verdict.SKIPPED), (ValueError, Verdict.FAILED)])
def test_a_hook_that_keeps_the_body_from_starting_ends_the_run(
    worker: Worker, error: type[Exception], verdict: Verdict
) -> None:
    def refuse(*_: Any) -> None:
        raise error

    @worker.app.task(before_start=refuse, shared=False)
    def never() -> None: ...

    run, message = worker.planned(never)
    worker.deliver(message)
    assert worker.bench.verdict(run).verdict is verdict


# --- events ---


def monitored(worker: Worker, task_id: str) -> str:
    """Return the state that a monitor such as Flower shows for a task."""
    state = worker.app.events.State()
    for clock, event in enumerate(worker.events, 1):
        state.event({**event, "hostname": "w", "clock": clock, "timestamp": clock, "local_received": clock})
    return str(state.tasks[task_id].state)


def test_a_monitor_sees_a_skipped_run_end_and_a_copy_changes_no_state(worker: Worker) -> None:
    seen = []

    @worker.app.task(shared=False)
    def poll() -> None:
        worker.deliver(first)
        seen.append((worker.events[-1]["type"], monitored(worker, first[0]["id"])))
        worker.deliver(second)

    (_, first), (skipped, second) = worker.planned(poll), worker.planned(poll)
    worker.deliver(first)
    worker.deliver(first)
    assert seen == [("task-rejected", "STARTED")]
    assert (worker.events[-1]["type"], monitored(worker, first[0]["id"])) == ("task-rejected", "SUCCESS")
    assert worker.bench.verdict(skipped).verdict is Verdict.SKIPPED
    assert monitored(worker, second[0]["id"]) == "REVOKED"


def test_a_body_that_raises_ignore_gets_no_event_from_us(worker: Worker) -> None:
    @worker.app.task(shared=False)
    def quiet() -> None:
        raise Ignore

    worker.deliver(worker.planned(quiet)[1])
    assert [event["type"] for event in worker.events] == ["task-started"]


# --- a body that stores its own state ---


@pytest.mark.parametrize(
    ("stored", "verdict", "error"),
    [
        ([("FAILURE", {"exc_type": "KeyError", "exc_message": ["rows"]})], Verdict.FAILED, "rows"),
        ([("FAILURE", ValueError("no rows"))], Verdict.FAILED, "ValueError: no rows"),
        ([("FAILURE", None)], Verdict.FAILED, "FAILURE"),
        ([("FAILURE", ValueError()), ("SUCCESS", 1)], Verdict.RAN, ""),
        ([("FAILURE", ValueError(), "of another task")], Verdict.RAN, ""),
    ],
)
def test_a_body_that_stores_a_failure_and_raises_ignore_has_failed(
    worker: Worker, stored: list[tuple[Any, ...]], verdict: Verdict, error: str
) -> None:
    worker.app.conf.result_backend = "disabled"  # the others refuse to read some of these

    @worker.app.task(bind=True, shared=False)
    def own_state(self: Any) -> None:
        for state, meta, *other in stored:
            self.update_state(*other, state=state, meta=meta)
        raise Ignore

    run, message = worker.planned(own_state)
    worker.deliver(message)
    done = worker.bench.verdict(run)
    assert (done.verdict, bool(done.error)) == (verdict, bool(error))
    assert error in done.error
