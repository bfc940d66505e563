"""Private names of Celery are used in one module, and a beat or worker does not start if one is missing."""

import ast
import inspect
import os
import pickle
import pkgutil
import tomllib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import billiard.pool
import celery.beat
import pytest
from celery import Celery, Task, bootsteps
from celery.concurrency.asynpool import ResultHandler
from celery.utils.dispatch import Signal
from celery.worker import WorkController
from celery.worker import state as worker_state
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu.asynchronous import Hub

import jobguard
from jobguard.celery import compat
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.worker.boot import GuardTasks, KeepLease
from jobguard.celery.worker.wrap_tasks import wrap_tasks
from jobguard.errors import ConfigurationError

PACKAGE = Path(jobguard.__file__).parent
# The private names of Django and Python
OF_OTHERS = {"_default_manager", "_meta", "_getframe", "_current_frames", "_value_", "_replace"}
OF_OUR_BASES = {*vars(Scheduler), *vars(AnyScheduler)} - set(dir(celery.beat.Scheduler))
EXTENDED = (Request, Task, celery.beat.Scheduler, bootsteps.StartStopStep)
OWNERS = (
    *map(pkgutil.resolve_name, compat.REPLACED),
    Celery,
    WorkController,
    worker_state,
    celery.schedules.schedule,
)
REPLACEABLE = {
    name
    for owner in OWNERS
    for name in dir(owner)
    # Plain `getattr` would bind Task to an app, and then all tasks would share one stack of requests.
    if inspect.isfunction(inspect.getattr_static(owner, name, None)) or name[0].isupper()
}.union(*compat.REPLACED.values(), ["nowfun"])


def is_private(name: object) -> bool:
    text = name if isinstance(name, str) else ""
    return text == "__trace__" or (text[:1] == "_" and text[1:2].isalpha() and "jobguard" not in text)


def private_names(source: str) -> set[str]:
    """Return the private names that a module uses without defining them, or overrides in a Celery class."""
    used, own, overridden = set[object](), set[object](), set[object]()
    inherited = {name for cls in EXTENDED for name in dir(cls)}
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                own.add(name)
            case ast.Attribute(attr=name):
                used.add(name)
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
            ):
                own.add(name)
            case ast.Call(func=ast.Name(id="getattr" | "setattr" | "hasattr" | "attrgetter"), args=given):
                used.update(each.value for each in given if isinstance(each, ast.Constant))
            case ast.Constant(value=str(text)) if text.startswith("celery."):
                used.update(text.split("."))
            case ast.Import(names=names):
                used.update(part for each in names for part in each.name.split("."))
            case ast.ImportFrom(module=str(module), names=names) if module.startswith("celery"):
                used.update(module.split("."), (each.name for each in names))
            case ast.ClassDef(bases=[_, *_], body=body):
                overridden |= {each.name for each in body if isinstance(each, ast.FunctionDef)} & inherited
    return {str(name) for name in (used - own) | overridden if is_private(name)} - OF_OTHERS - OF_OUR_BASES


def modules_that_meet_celery() -> Iterator[Path]:
    for path in sorted(PACKAGE.rglob("*.py")):
        if PACKAGE / "celery" in path.parents or "celery" in path.read_text():
            yield path


@pytest.mark.slow
def test_no_other_module_uses_a_private_name_of_celery() -> None:
    found = {
        str(path.relative_to(PACKAGE)): private_names(path.read_text()) for path in modules_that_meet_celery()
    }
    assert found.pop("celery/compat.py") >= {"_context", "_orig_run", "__trace__"}
    # Settings are also read without Celery, so they cannot import compat. It checks these names, too.
    assert found.pop("settings.py") == {"_state", "_tls", "_apps"}
    # Nor can a lock. `_wrapped` is Django's, and test_late_settings.py fails if one of Celery's disappears.
    of_settings = {"_state", "_tls", "_preconf", "_config_source", "_wrapped"}
    assert found.pop("locking/late_settings.py") == of_settings
    assert found.pop("django/rights.py") == {"_registry"}  # of Django's admin site
    # `_disable` is django-celery-beat's, and `test_a_bad_row_is_named_and_affects_no_other` checks it.
    # `_base_manager` is part of Django's documented API.
    assert found.pop("celery/kept_scheduler/django_rows.py") == {"_base_manager", "_disable"}
    # This name is psycopg's. The tests in test_stopping.py fail if it disappears.
    assert found.pop("celery/task/stopping.py") == {"_INTERRUPTED"}
    # This name is the standard library's. A test of a blocked handler fails if it disappears.
    assert found.pop("celery/log_writer.py") == {"_handlerList"}
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source",
    [
        "request._context",
        "task.__trace__ = tracer",
        "getattr(task, '_orig_run', None)",
        "from celery import _state",
        "from celery._state import default_app",
        "import celery._state",
        "sys.modules['celery._state']",
        "class Ours(Scheduler):\n def tick(self): self._do_sync()",
        "class Ours(Scheduler):\n def _ensure_connected(self): ...",
    ],
)
def test_each_way_to_use_one_is_noticed(source: str) -> None:
    assert private_names(source)


def replaced_names(source: str) -> set[str]:
    """Return the methods, classes and constants of Celery, and the commands, that a module assigns to."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id="self")):
                pass
            case (
                ast.Attribute(attr=name, ctx=ast.Store())
                | ast.Call(func=ast.Name(id="setattr"), args=[_, ast.Constant(value=str(name)), _])
            ) if name in REPLACEABLE:
                found.add(name)
            case ast.Subscript(value=ast.Attribute(attr="data"), slice=ast.Constant(value=str(name))):
                found |= {name} & Panel.data.keys()
            case ast.Call(func=ast.Attribute(attr="wrap_command"), args=[ast.Constant(value=str(name)), _]):
                found.add(name)
    return found


@pytest.mark.slow
def test_compat_lists_all_that_is_replaced_and_no_more() -> None:
    found = set().union(*(replaced_names(path.read_text()) for path in modules_that_meet_celery()))
    with Celery(set_as_current=False) as app:  # some methods of a task are set by computed names
        task = app.task(shared=False, name="compat.listed")(is_private)
        app.finalize()
        task = app.tasks[task.name]
        before = dict(vars(type(task)))
        wrap_tasks(app, TaskGuard(app))
    found |= {name for name in vars(type(task)).keys() - before.keys() if "jobguard" not in name}
    assert found == {"nowfun", *compat.REPLACED_COMMANDS}.union(*compat.REPLACED.values())


@pytest.mark.parametrize(
    "source",
    [
        "worker.consumer.apply_eta_task = ours",
        "cls.after_return, other = ours, 1",
        "setattr(backend, 'mark_as_done', ours)",
        "trace.LOG_SUCCESS = ''",
        "Panel.data['revoke'] = ours",
        "compat.wrap_command('stats', ours)",
    ],
)
def test_each_way_to_replace_something_is_noticed(source: str) -> None:
    assert replaced_names(source)


@pytest.mark.parametrize(
    ("path", "name"), [(path, name) for path, names in compat.REPLACED.items() for name in names]
)
def test_a_missing_name_that_we_replace_is_named(
    path: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = pkgutil.resolve_name(path)
    for each in getattr(owner, "__mro__", (owner,)):
        if name in vars(each):
            monkeypatch.delattr(each, name)
    with pytest.raises(ConfigurationError, match=rf"has no {owner.__name__}\.{name}, which"):
        compat.check()


def test_a_missing_command_or_class_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(Panel.data, "ping")
    monkeypatch.delattr("celery.apps.beat.Beat")
    compat.wrap_command("ping", print)
    with pytest.raises(
        ConfigurationError, match=r"has no celery.apps.beat:Beat.Service, command ping, which"
    ):
        compat.check()


def test_the_advice_names_the_releases_that_the_package_allows() -> None:
    project = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text())["project"]
    assert compat.VERSIONS in project["dependencies"]


def test_the_installed_celery_has_all_names() -> None:
    compat.check()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (Request, "_context"),
        (Request, "_already_revoked"),
        (Request, "_already_cancelled"),
        (Request, "_apply_result"),
        (Request, "_eta_timer_entry"),
        (Request, "_retry_worker_lost"),
        (Task, "_default_request"),
        (Task, "__trace__"),
        (Signal, "_clear_dead_receivers"),
        (celery.beat.Scheduler, "_ensure_connected"),
        (billiard.pool, "EX_RECYCLE"),
    ],
)
def test_a_missing_name_is_named(owner: type, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if not hasattr(owner, name):
        assert celery.VERSION < (5, 7), "it is new in that version"
        return
    monkeypatch.delattr(owner, name)
    with pytest.raises(ConfigurationError, match=rf"has no {owner.__name__}\.{name}, which jobguard needs"):
        compat.check()


def test_a_beat_or_worker_without_one_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Request, "_context")
    app = Celery(set_as_current=False)
    for start in (lambda: Scheduler(app, lazy=True), lambda: GuardTasks(SimpleNamespace(app=app))):
        with pytest.raises(SystemExit, match=r"^jobguard: Celery .* upgrade jobguard, or install"):
            start()


@pytest.mark.parametrize("is_reset", [True, False], ids=["as in Celery 5.4", "as in Celery 5.6"])
def test_a_stopping_worker_reads_the_rest_of_a_result(is_reset: bool) -> None:
    """Before 5.7, Celery would take that rest for a new message, and wait for its end forever."""
    result, received, hub = pickle.dumps("handed over"), [], Hub()
    main = SimpleNamespace(start=lambda _: None, broker_calls=set(), shared=None)
    worker = SimpleNamespace(hub=hub, app=SimpleNamespace(), jobguard_main=main)
    step = KeepLease(worker)
    step.start(worker)
    reader, writer = os.pipe()
    with closing(hub), open(reader, "rb"), open(writer, "wb", buffering=0) as pool_process:
        os.set_blocking(reader, False)
        pool_process.write(len(result).to_bytes(4))
        handler = SimpleNamespace(handle_event=None)
        reading = ResultHandler._recv_message(handler, hub.add_reader, reader, received.append)
        next(reading)  # the event loop's last round
        hub.add_reader(reader, reading)
        pool_process.write(result)
        if is_reset:
            hub.reset()
            assert not hub.readers
        step.close(worker)
    assert received == ["handed over"]
