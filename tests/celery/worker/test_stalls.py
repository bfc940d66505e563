"""A worker says that it has stalled only on evidence, and never because it merely seems idle."""

import os
import pickle
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.backends.base import BaseBackend
from celery.backends.rpc import RPCBackend
from celery.worker import state as worker_state

from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import CannotClaim
from jobguard.celery.task.pool import backend_waits
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.worker import remote_control, request, stalls
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.stalls import STALL_LOOK_S, Look, Symptom, symptom_of
from jobguard.celery.worker.wrap_tasks import wrap_tasks
from jobguard.errors import Unavailable
from jobguard.runs.records.header import HEADER, header
from tests.harness.clocks import VirtualTime
from tests.harness.workers import Bench, until

NO_SUCH_PID = 2**30

LOOKS = {
    "scaled down to nothing": (Look(size=0), False, None),
    "idle": (Look(size=2), False, None),
    "really busy, or in slow hooks": (Look(size=2, reserved=8, active=2), True, None),
    "a queue that moves": (Look(size=2, has_received=True, has_started=True), True, None),
    "a rate limit holds all it may prefetch": (Look(size=2, may_prefetch=False), True, None),
    "it receives tasks with a countdown": (Look(size=2, has_received=True), True, None),
    "it replaces a process after each task": (Look(size=1, reserved=4, has_started=True), True, None),
    "one of many processes hangs": (Look(size=4, reserved=9, active=4, in_backend=1), True, None),
    "the backend times out": (Look(size=2, in_backend=2, has_started=True), False, Symptom.BACKEND),
    "the backend hangs": (Look(size=2, reserved=2, active=2, in_backend=2), False, Symptom.BACKEND),
    "and a long task runs": (Look(size=2, reserved=3, active=2, in_backend=1), False, Symptom.BACKEND),
    "its processes crash at their start": (Look(size=2, reserved=1), False, Symptom.STARTS_NONE),
    "cut off": (Look(size=2), True, Symptom.TAKES_NONE),
    "cut off during a long task": (Look(size=2, reserved=1, active=1), True, Symptom.TAKES_NONE),
}


@pytest.mark.parametrize(("look", "messages_wait", "symptom"), LOOKS.values(), ids=LOOKS)
def test_the_symptom_at_one_look(look: Look, messages_wait: bool, symptom: Symptom | None) -> None:
    assert symptom_of(look, lambda: messages_wait) is symptom


class Rig:
    """A main process with a pool of one, in which the test decides when the worker looks at itself."""

    def __init__(self, bench: Bench, main: MainProcess, app: Celery) -> None:
        self.bench = bench
        self.main = main
        self.app = app
        self.clock = VirtualTime()
        self.lengths = Mock(return_value={"celery": 1})

    def stall_after(self, seconds: float) -> str:
        for _ in range(round(seconds / STALL_LOOK_S)):
            self.clock.sleep(STALL_LOOK_S)
            self.main.stalls.check()
        return self.main.entry.stall

    def end_run(self, error: Exception | None) -> None:
        """Let the main process hear that a pool process has ended the delivery of a run."""
        outcome = (error is not None, SimpleNamespace(exception=error), 0.0)
        delivered = Mock(request_dict={HEADER: {}}, _main=Mock(stalls=self.main.stalls))
        request._noticing_the_end(Mock())(delivered, outcome)


@pytest.fixture
def rig(bench: Bench, main: MainProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    assert main._stall_checks._thread, "the main process has started the checks"
    main._stall_checks.stop(10)
    with Celery("stalls", broker="memory://", set_as_current=False) as app:
        app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
        rig = Rig(bench, main, app)
        monkeypatch.setattr(stalls, "time", rig.clock)
        monkeypatch.setattr(stalls, "boottime", rig.clock.monotonic)
        monkeypatch.setattr(backend_waits, "boottime", rig.clock.monotonic)
        monkeypatch.setattr(stalls, "queue_lengths", rig.lengths)
        monkeypatch.setattr(stalls, "broker_kind", lambda _: "redis")
        monkeypatch.setattr(remote_control, "_all_requests", type(remote_control._all_requests)())
        monkeypatch.setattr(worker_state, "reserved_requests", set())
        monkeypatch.setattr(worker_state, "active_requests", set())
        queues = SimpleNamespace(queues=[SimpleNamespace(name="celery")])
        consumer = SimpleNamespace(task_consumer=queues, initial_prefetch_count=2)
        pool = SimpleNamespace(num_processes=1, is_green=False)
        main.entry.report_routes_of(SimpleNamespace(app=app, consumer=consumer, pool=pool, concurrency=1))
        main.entry.write(main.shared.lease.id)
        yield rig


def test_a_worker_that_is_cut_off_says_so_in_the_store_until_it_gets_a_message(rig: Rig) -> None:
    rig.bench.plan("work", "t")
    assert rig.stall_after(60) == ""
    assert rig.stall_after(40) == Symptom.TAKES_NONE
    until(lambda: rig.bench.advertised()["w1@test"].stall == Symptom.TAKES_NONE, "its entry says so")
    remote_control.count_message(Mock(request_dict={}))
    assert rig.stall_after(20) == ""


def test_an_idle_worker_does_not_ask_the_broker(rig: Rig) -> None:
    assert (rig.stall_after(200), rig.lengths.called) == ("", False)


def unacknowledged(name: str) -> Mock:
    return Mock(
        id=name,
        request_dict={},
        acknowledged=False,
        _eta_timer_entry=None,
        is_in_thread_pool=False,
        waits_in_line=False,
    )


def test_a_worker_that_holds_all_it_may_prefetch_has_not_stalled(rig: Rig) -> None:
    rig.bench.plan("work", "t")
    limited = [unacknowledged(name) for name in "ab"]
    for message in limited:
        remote_control.count_message(message)
    assert rig.stall_after(200) == ""


def test_messages_that_were_dropped_with_the_connection_hide_no_stall(rig: Rig) -> None:
    rig.bench.plan("work", "t")
    dropped = [unacknowledged(name) for name in "ab"]
    for message in dropped:
        remote_control.count_message(message)
    # Celery before 5.7 leaves them here.
    with patch.dict(worker_state.requests, {message.id: message for message in dropped}):
        assert rig.stall_after(200) == Symptom.TAKES_NONE


def test_a_new_pool_process_gets_the_time_that_the_app_allows_it(rig: Rig) -> None:
    rig.app.conf.worker_proc_alive_timeout = 120
    worker_state.reserved_requests.add("a task")
    assert rig.stall_after(180) == ""
    assert rig.stall_after(40) == Symptom.STARTS_NONE


@pytest.mark.parametrize("in_child", [True, False])
def test_a_result_backend_that_hangs_is_named(
    rig: Rig, in_child: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    class Hanging(BaseBackend):
        def _store_result(self, *_: Any, **__: Any) -> None:
            seen.append(rig.stall_after(100))

    if in_child:
        monkeypatch.setattr(rig.main.shared.directory, "main_pid", os.getppid())
        monkeypatch.setattr(backend_waits, "_writers", {})
    monkeypatch.setattr("jobguard.celery.worker.wrap_tasks._wrap_class", Mock())
    task = rig.app.tasks["celery.backend_cleanup"]
    task.backend = Hanging(rig.app)
    wrap_tasks(rig.app, Mock())
    worker_state.reserved_requests.add("a task")
    worker_state.active_requests.add("a task")
    task.backend.mark_as_done("id", None)
    assert (seen, rig.stall_after(20)) == ([Symptom.BACKEND], "")


def test_a_hanging_rpc_backend_is_named_too(rig: Rig) -> None:
    seen = []

    class Hanging(RPCBackend):
        def destination_for(self, *_: Any) -> tuple[None, None]:
            seen.append(rig.stall_after(100))
            return None, None

    backend_waits.note_waits()
    Hanging(rig.app).mark_as_done("id", None)
    assert seen == [Symptom.BACKEND]


def test_a_gevent_pool_that_counts_its_running_greenlets_still_has_room(rig: Rig) -> None:
    rig.main.entry.celery_worker.pool = SimpleNamespace(num_processes=1, limit=100, is_green=True)
    rig.bench.plan("work", "t")
    worker_state.reserved_requests.add("a task")
    worker_state.active_requests.add("a task")
    assert rig.stall_after(100) == Symptom.TAKES_NONE


@pytest.mark.parametrize(
    ("ages_s", "stall"),
    [
        ((1, 1, 1, 1, 1, 1), ""),
        ((21, 41, 1, 1, 1, 1), ""),
        ((21, 41, 61, 81, 1, 1), ""),
        ((61, 81, 101, 1), Symptom.BACKEND),
        ((81, 101, 1, 21), Symptom.BACKEND),
    ],
    ids=["a distant backend", "after a hiccup", "after an outage", "at a timeout", "after a timeout"],
)
def test_short_calls_of_the_backend_are_a_symptom_only_just_after_a_long_one(
    rig: Rig, ages_s: tuple[int, ...], stall: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages = iter(ages_s)
    monkeypatch.setattr(backend_waits, "waiting_since", lambda _: [rig.clock.monotonic() - next(ages)])
    assert rig.stall_after(len(ages_s) * STALL_LOOK_S) == stall


def test_a_task_that_waits_behind_batches_is_no_stall(rig: Rig) -> None:
    library = type("Batches", (rig.app.Task,), {"__module__": "celery_batches"})

    @rig.app.task(base=library, shared=False)
    def count_clicks(requests: list[Any]) -> None: ...

    worker_state.reserved_requests.add("a task")
    assert rig.stall_after(200) == ""


def test_the_wait_of_a_killed_process_is_forgotten(rig: Rig) -> None:
    rig.main.shared.directory.backend_wait_writer(NO_SUCH_PID)(b"0.0")
    assert rig.stall_after(100) == ""
    assert rig.main.shared.directory.files.names("backend-") == []


@pytest.mark.parametrize(
    ("step", "error"),
    [("mark_guarded", OSError("Too many open files")), ("lease_to_claim_on", Unavailable("no connection"))],
)
def test_a_pool_that_keeps_leaving_runs_unclaimed_is_named_until_it_claims_one(
    rig: Rig, step: str, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PoolProcess, step, Mock(side_effect=error))
    monkeypatch.setattr(resend, "send", Mock())
    rig.lengths.return_value = {"celery": 0}
    task = rig.app.tasks["celery.backend_cleanup"]
    ours = header(rig.bench.namespace, rig.bench.plan("work", "t"), 1)
    task.push_request(id="1", retries=0)
    try:
        with pytest.raises(CannotClaim) as raised:
            TaskGuard(rig.app).run(task, task.request, ours, Mock())
    finally:
        task.pop_request()
    sent_by_pool = ExceptionInfo((raised.type, raised.value, raised.tb)).exception
    rig.end_run(pickle.loads(pickle.dumps(sent_by_pool)))
    assert rig.stall_after(80) == "", "one refusal is no stall"
    rig.end_run(raised.value)
    assert rig.stall_after(20) == f"has free processes, but they cannot claim runs ({error})"
    rig.end_run(None)
    assert rig.stall_after(20) == ""


@pytest.mark.parametrize("excuse", ["the store is down", "the login is refused", "it is busy", "long ago"])
def test_refusals_with_another_explanation_are_no_stall(
    rig: Rig, excuse: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.end_run(CannotClaim("no answer"))
    rig.stall_after(80)
    rig.end_run(CannotClaim("no answer"))
    if excuse == "the store is down":
        monkeypatch.setattr(stalls, "try_to_write", Mock(side_effect=Unavailable("down")))
    elif excuse == "the login is refused":
        monkeypatch.setattr(rig.main._logins, "_refused_since", Mock())
    elif excuse == "it is busy":
        worker_state.reserved_requests.add("a task")
        worker_state.active_requests.add("a task")
    else:
        rig.clock.sleep(3600)
    assert rig.stall_after(20) == ""
