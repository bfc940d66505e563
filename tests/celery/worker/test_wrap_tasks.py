"""A worker guards every kind of task, whenever install() was called, and other processes are left alone."""

import asyncio
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery, Task, shared_task
from celery.app.trace import build_tracer, reset_worker_optimizations, setup_worker_optimizations
from celery.concurrency.prefork import TaskPool
from celery.exceptions import Ignore, Retry
from celery.signals import worker_process_init
from celery.worker.request import Request

from jobguard.celery.install import install
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import notes_of
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker.boot import GuardTasks
from jobguard.celery.worker.request import GuardedRequest
from jobguard.runs.records.header import HEADER

HEADERS = {"v": 1, "job": "j", "nominal": "2026-11-24T02:00:00Z", "n": 1, "ns": "default"}


class ContextTask(Task):  # type: ignore[misc]
    """A task as Flask's documentation shows it: `__call__` sets something up around the body."""

    abstract = True
    inside = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        type(self).inside = True
        try:
            return self.run(*args, **kwargs)
        finally:
            type(self).inside = False


class SuperTask(Task):  # type: ignore[misc]
    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return ["super", super().__call__(*args, **kwargs)]


class OwnRequest(Request):  # type: ignore[misc]
    pass


@shared_task(name="shared")
def shared(x: int) -> int:
    return x + 1


def add_one(x: int) -> int:
    return x + 1


def plain(app: Celery) -> tuple[str, object]:
    app.task(shared=False, name="plain")(add_one)
    return "plain", 2


def bound(app: Celery) -> tuple[str, object]:
    def body(self: Any, x: int) -> list[object]:
        return [self.name, x + 1]

    app.task(shared=False, name="bound", bind=True)(body)
    return "bound", ["bound", 2]


def based(app: Celery) -> tuple[str, object]:
    def body(self: Any, x: int) -> list[object]:
        return [self.inside, x + 1]

    app.task(shared=False, name="based", base=ContextTask, bind=True)(body)
    return "based", [True, 2]


def based_on_super(app: Celery) -> tuple[str, object]:
    app.task(shared=False, name="based_on_super", base=SuperTask)(add_one)
    return "based_on_super", ["super", 2]


def autoretried(app: Celery) -> tuple[str, object]:
    app.task(shared=False, name="autoretried", autoretry_for=(Exception,))(add_one)
    return "autoretried", 2


def of_a_class(app: Celery) -> tuple[str, object]:
    class OfAClass(Task):  # type: ignore[misc]
        name = "of_a_class"

        def run(self, x: int) -> int:
            return x + 1

    app.register_task(OfAClass())
    return "of_a_class", 2


def of_a_class_and_its_base(app: Celery) -> tuple[str, object]:
    class First(Task):  # type: ignore[misc]
        name = "first"

        def run(self, x: int) -> int:
            return x + 1

    class Second(First):
        name = "second"

    app.register_task(First())
    app.register_task(Second())
    return "second", 2


def with_own_call(app: Celery) -> tuple[str, object]:
    class WithOwnCall(Task):  # type: ignore[misc]
        name = "with_own_call"

        def __call__(self, x: int) -> list[object]:
            return ["called", self.run(x)]

        def run(self, x: int) -> int:
            return x + 1

    app.register_task(WithOwnCall())
    return "with_own_call", ["called", 2]


def with_own_request(app: Celery) -> tuple[str, object]:
    app.task(shared=False, name="with_own_request", Request=OwnRequest)(add_one)
    return "with_own_request", 2


def shared_with_all(app: Celery) -> tuple[str, object]:
    return "shared", 2


def built_in(app: Celery) -> tuple[str, object]:
    return "celery.accumulate", (1,)


VARIANTS = [
    plain,
    bound,
    based,
    based_on_super,
    autoretried,
    of_a_class,
    of_a_class_and_its_base,
    with_own_call,
    with_own_request,
    shared_with_all,
    built_in,
]

ORDERS = [
    "install configure define",
    "configure install define",
    "configure define install",
    "define install configure",
    "touch",
]


class Recorder:
    """Takes the guard's place, and counts what passes."""

    def __init__(self) -> None:
        self.passed = 0
        self.inside = False

    def run(self, _guard: object, _task: object, _request: object, _header: object, body: Any) -> Any:
        self.passed += 1
        self.inside = True
        try:
            return body()
        finally:
            self.inside = False


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    recorder = Recorder()
    monkeypatch.setattr(TaskGuard, "run", lambda *args: recorder.run(*args))
    return recorder


@pytest.fixture(autouse=True)
def _nothing_stays() -> Iterator[None]:
    yield
    directory = WorkerDirectory.announced()
    if directory is not None:
        directory.remove()


def make(order: str, define: Callable[[Celery], tuple[str, object]]) -> tuple[Celery, str, object]:
    app = Celery("variants", set_as_current=False, broker="memory://")
    name, expected = "", None
    for step in order.split() if order != "touch" else ["configure", "define", "touch", "install"]:
        match step:
            case "install":
                install(app)
            case "configure":
                app.config_from_object({"task_ignore_result": True})
            case "define":
                name, expected = define(app)
            case "touch":
                # What leaves annotations without effect: the base, the app's Task and a task looked at early.
                assert ContextTask.app is not None
                assert app.Task.app is app
                assert app.tasks[name].app is app
    return app, name, expected


def boot(app: Celery) -> Any:
    """Construct the boot step as a worker does."""
    return GuardTasks(SimpleNamespace(app=app, hostname="w@test", pool_cls=TaskPool, concurrency=1, steps=[]))


def running(app: Celery) -> Any:
    """A worker that starts, with a consumer that counts how often it looked at the tasks."""
    worker = SimpleNamespace(app=app, jobguard_main=Mock(), looked=0)

    def look_at_tasks() -> None:
        worker.looked += 1

    worker.consumer = Mock(update_strategies=look_at_tasks)
    return worker


def trace(app: Celery, name: str, **headers: Any) -> Any:
    """Trace one delivery as a pool process does."""
    setup_worker_optimizations(app)
    try:
        task = app.tasks[name]
        tracer = build_tracer(name, task, app=app)
        return tracer("id", [1], {}, {"delivery_info": {}, **headers}).retval
    finally:
        reset_worker_optimizations(app)


@pytest.mark.covers("T10", "C1")
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("variant", VARIANTS, ids=lambda variant: str(variant.__name__))
def test_a_booted_worker_guards(variant: Any, order: str, recorder: Recorder) -> None:
    app, name, expected = make(order, variant)
    boot(app)
    assert trace(app, name, **{HEADER: HEADERS}) == expected  # once, and through the user's own __call__
    assert recorder.passed == 1
    assert trace(app, name) == expected  # without our header: past the guard
    assert recorder.passed == 1


def test_a_plain_call_and_an_eager_one_pass_the_guard_by(recorder: Recorder) -> None:
    app, name, _ = make(ORDERS[0], plain)
    boot(app)
    assert app.tasks[name](1) == 2
    assert app.tasks[name].apply((1,), headers={HEADER: HEADERS}).get() == 2
    assert recorder.passed == 0


@pytest.mark.covers("C15")
def test_a_body_that_is_called_in_another_thread_than_it_is_traced_in_is_guarded(
    recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """celery-aio-pool does so, and leaves the request on the task. The guard waits for a coroutine to end."""
    pool = SimpleNamespace(run_in_pool=asyncio.run)
    monkeypatch.setitem(sys.modules, "celery_aio_pool", SimpleNamespace(AsyncIOPool=pool))
    app = Celery("aio", set_as_current=False, broker="memory://")
    install(app)

    async def body(self: Any, x: int) -> list[object]:
        return [x, recorder.inside]

    task = app.task(shared=False, name="aio", bind=True)(body)
    boot(app)
    for number in (1, 2):
        delivery = {"id": "1", HEADER: HEADERS, "called_directly": False, "delivery_info": {}}
        task.request.update(delivery)
        assert task(number) == [number, True]
        assert recorder.passed == number
    assert asyncio.run(task(3)) == [3, False], "a plain call is none of ours"
    assert recorder.passed == 2


def what_was_noted(request: Any) -> list[str]:
    notes = notes_of(request).body
    return [asked for asked, noted in (("retry", notes.retry_at), ("replace", notes.replaced)) if noted]


@pytest.mark.parametrize("asked", ["retry", "replace"])
def test_a_coroutine_in_another_thread_can_be_retried_or_replaced(
    recorder: Recorder, monkeypatch: pytest.MonkeyPatch, asked: str
) -> None:
    """celery-aio-pool runs it in the thread of its event loop, where the task has no stack of requests."""

    def run_in_pool(coroutine: Any) -> Any:
        with ThreadPoolExecutor(1) as loop:
            return loop.submit(asyncio.run, coroutine).result()

    pool = SimpleNamespace(run_in_pool=run_in_pool)
    monkeypatch.setitem(sys.modules, "celery_aio_pool", SimpleNamespace(AsyncIOPool=pool))
    app = Celery("aio", set_as_current=False, broker="memory://")
    install(app)

    async def body(self: Any) -> None:
        self.retry(countdown=0) if asked == "retry" else self.replace(self.si())

    task = app.task(shared=False, name="aio", bind=True)(body)
    boot(app)
    task.request.update({"id": "1", HEADER: HEADERS, "called_directly": False, "delivery_info": {}})
    with pytest.raises((Retry, Ignore)):
        task()
    assert what_was_noted(task.request) == [asked]


def test_a_body_that_calls_its_own_task_is_guarded_once(recorder: Recorder) -> None:
    app = Celery("nested", set_as_current=False, broker="memory://")
    install(app)

    def countdown(self: Any, x: int) -> int:
        return 0 if x == 5 else 1 + int(self(x + 1))

    app.task(shared=False, name="countdown", bind=True)(countdown)
    boot(app)
    assert trace(app, "countdown", **{HEADER: HEADERS}) == 4
    assert recorder.passed == 1


@pytest.mark.parametrize("asked", ["retry", "replace"])
def test_a_retry_or_replacement_is_noted_though_the_body_has_a_copy_of_its_request(
    monkeypatch: pytest.MonkeyPatch, asked: str
) -> None:
    """Celery makes a copy if a body calls its own task, and in workers like those of its test fixtures."""
    delivered: list[object] = []

    def run(_guard: object, _task: object, request: object, _header: object, body: Any) -> Any:
        delivered.append(request)
        return body()

    monkeypatch.setattr(TaskGuard, "run", run)
    app = Celery("nested", set_as_current=False, broker="memory://")
    install(app)

    def body(self: Any, x: int) -> None:
        if x == 1:
            self(x + 1)
        self.retry(countdown=0) if asked == "retry" else self.replace(self.si(x))

    app.task(shared=False, name="nested", bind=True)(body)
    boot(app)
    trace(app, "nested", **{HEADER: HEADERS})
    assert [what_was_noted(request) for request in delivered] == [[asked]]


@pytest.mark.covers("T9")
def test_requests_report_and_stay_what_they_were() -> None:
    app, name, _ = make(ORDERS[0], with_own_request)
    boot(app)
    assert issubclass(app.tasks[name].Request, GuardedRequest)
    assert issubclass(app.tasks[name].Request, OwnRequest)
    assert issubclass(app.tasks["celery.accumulate"].Request, GuardedRequest)


def test_installing_and_booting_twice_is_doing_it_once(recorder: Recorder) -> None:
    app, name, _ = make("install install configure define", plain)
    step = boot(app)
    step.start(running(app))
    assert trace(app, name, **{HEADER: HEADERS}) == 2
    assert recorder.passed == 1


def test_a_task_that_comes_with_a_restart_of_the_pool_is_guarded(recorder: Recorder) -> None:
    """`control.pool_restart(modules=[…])` imports new tasks. Then the consumer looks at all tasks again."""
    app, _, _ = make(ORDERS[0], plain)
    worker = running(app)
    boot(app).start(worker)
    name, expected = bound(app)
    worker.consumer.update_strategies()
    assert worker.looked == 1
    assert trace(app, name, **{HEADER: HEADERS}) == expected
    assert recorder.passed == 1


def test_a_process_of_a_worker_guards_whenever_celery_says_that_it_was_spawned(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """On macOS Celery sets FORKED_BY_MULTIPROCESSING after the app was loaded."""
    monkeypatch.delenv("FORKED_BY_MULTIPROCESSING", raising=False)
    monkeypatch.setenv("JOBGUARD_WORKER_DIRECTORY_AT", f"{os.getppid()} {tmp_path}/files")
    try:
        install(Celery("spawned", set_as_current=False))
        assert worker_process_init.has_listeners()
        boot(Celery("a worker that a body started", set_as_current=False, broker="memory://"))
        assert not worker_process_init.has_listeners()
    finally:
        worker_process_init.disconnect(dispatch_uid="jobguard.celery.worker.boot")


@pytest.mark.covers("C1")
def test_a_task_that_cannot_be_guarded_stops_the_worker() -> None:
    class Frozen(type(Task)):  # type: ignore[misc]
        def __setattr__(cls, name: str, value: object) -> None:
            if name == "__call__":
                raise AttributeError("this class keeps its __call__")
            super().__setattr__(name, value)

    class Unguardable(Task, metaclass=Frozen):  # type: ignore[misc]
        name = "unguardable"

        def run(self) -> None: ...

    app = Celery("unguardable", set_as_current=False, broker="memory://")
    install(app)
    app.register_task(Unguardable())
    with pytest.raises(SystemExit, match="unguardable cannot be guarded: this class keeps its __call__"):
        boot(app)


def test_a_worker_with_eventlet_is_refused_in_one_sentence() -> None:
    app = Celery("green", set_as_current=False, broker="memory://")
    pool = type("TaskPool", (), {"__module__": "celery.concurrency.eventlet"})
    with pytest.raises(SystemExit, match="eventlet cannot keep its claims: use the pool gevent"):
        GuardTasks(SimpleNamespace(app=app, pool_cls=pool))


def test_a_misspelt_setting_stops_the_worker() -> None:
    app = Celery("misspelt", set_as_current=False, broker="memory://")
    app.conf.jobguard_endpoint = "http://127.0.0.1:1"
    install(app)
    with pytest.raises(SystemExit, match="did you mean jobguard_endpoints"):
        boot(app)


@pytest.mark.slow
def test_a_web_process_starts_nothing() -> None:
    """It imports jobguard, calls install() and defines tasks, and that starts no thread and touches no class.

    Nor does it import what only a worker needs, which took half as long again as Celery itself.
    """
    program = """
        import os, sys, threading
        from celery import Celery
        import jobguard
        app = Celery("web", broker="redis://127.0.0.1:1/0")
        jobguard.install(app)
        assert not app.configured, "install read the configuration"
        app.conf.jobguard_no_such_setting = 1       # would be refused by a worker
        @app.task(shared=False, name="task")
        def task(): return 1
        app.finalize()
        assert task() == 1
        ours = {each for each in sys.modules if each.startswith("jobguard.")}
        for_children = {"jobguard.system", "jobguard.system.inheritance"}
        assert ours == {"jobguard.celery", "jobguard.celery.install", *for_children}, ours
        assert threading.enumerate() == [threading.main_thread()]
        links = [os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if int(fd) > 2
                 and os.path.exists(f"/proc/self/fd/{fd}")]
        assert not [link for link in links if "socket" in link], links
        assert "JOBGUARD_WORKER_DIRECTORY_AT" not in os.environ
        assert "__call__" not in vars(type(app.tasks["task"]))
    """
    subprocess.run([sys.executable, "-W", "error", "-c", textwrap.dedent(program)], check=True, timeout=100)
