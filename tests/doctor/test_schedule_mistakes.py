"""`doctor` warns of the classic mistakes in a schedule, and of nothing that may be meant."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import wraps
from typing import Any

import pytest
from celery import Celery, Task
from celery.beat import ScheduleEntry
from celery.schedules import crontab

import jobguard
from jobguard.client import Client
from jobguard.doctor.celery_app import check_app
from jobguard.doctor.findings import Finding
from jobguard.doctor.schedule_mistakes import schedule_mistakes
from tests.harness.ports import refusing_port


def with_session(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        function("session", *args, **kwargs)

    return wrapper


class AddsTenant(Task):  # type: ignore[misc]
    def apply_async(self, args: Any = (), kwargs: Any = None, **options: Any) -> Any:
        return super().apply_async(("tenant", *args), kwargs, **options)


class OwnTimes(crontab):  # type: ignore[misc]
    def is_due(self, last_run_at: Any) -> Any:
        return False, 60


@pytest.fixture
def app() -> Iterator[Celery]:
    def send(to: str, subject: str = "secret") -> None: ...

    def bound(self: Task, to: str, subject: str = "secret") -> None: ...

    with Celery("project", broker="memory://", set_as_current=False) as app:
        tasks: dict[str, tuple[Callable[..., None], dict[str, Any]]] = {
            "send": (send, {}),
            "bound": (bound, {"bind": True}),
            "retrying": (send, {"autoretry_for": (OSError,)}),
            "decorated": (with_session(send), {}),
            "own sending": (send, {"base": AddsTenant}),
            "stub": (send, {"typing": False}),
        }
        for name, (function, options) in tasks.items():
            app.task(name=name, shared=False, lazy=False, **options)(function)
        yield app


def found(app: Celery, kept: str = "", **entry: Any) -> list[Finding]:
    app.conf.beat_schedule = {"digest": {"task": "elsewhere", "schedule": 60, **entry}}
    return list(schedule_mistakes(app, kept))


@pytest.mark.parametrize(
    ("fields", "happens", "instead"),
    [
        ({"hour": 3}, "60 times a day", "crontab(minute=0, hour=3)"),
        ({"hour": "*/3"}, "480 times a day", "crontab(minute=0, hour='*/3')"),
        ({"hour": "9-17/4"}, "180 times a day", "crontab(minute=0, hour='9-17/4')"),
        ({"hour": "0,12"}, "120 times a day", "crontab(minute=0, hour='0,12')"),
        ({"day_of_week": "mon"}, "1,440 times on each of its days", "minute=0, hour=0, day_of_week='mon')"),
        ({"day_of_month": 1, "hour": 4}, "60 times on each of its days", "minute=0, hour=4, day_of_month=1)"),
        ({"minute": "*/120"}, "24 times a day, not every 120 minutes", "timedelta(minutes=120)"),
        ({"minute": 0, "hour": "*/36"}, "once a day, not every 36 hours", "timedelta(hours=36)"),
        ({"hour": "*/36"}, "60 times a day, not every 36 hours", "timedelta(hours=36)"),
    ],
)
def test_a_crontab_that_runs_too_often(
    app: Celery, fields: dict[str, Any], happens: str, instead: str
) -> None:
    (finding,) = found(app, schedule=crontab(**fields))
    assert (finding.check, finding.status) == ("crontab", "warn")
    assert finding.text.startswith(f"digest runs {happens}")
    assert instead in finding.fix


@pytest.mark.parametrize(
    "schedule",
    [
        crontab(),
        crontab(hour="*/1"),
        crontab(hour="9-17"),
        crontab(hour=range(9, 18), day_of_week="mon-fri"),
        crontab(hour="22-23,0-5"),
        crontab(minute="0-59", hour=3),
        crontab(minute=0, hour=3),
        crontab(minute="*/60"),
        crontab(minute=0, hour="*/24"),
        OwnTimes(hour=3),
        jobguard.cron("* 3 * * *"),
    ],
    ids=repr,
)
def test_a_schedule_that_may_be_meant_gets_no_warning(app: Celery, schedule: Any) -> None:
    assert not found(app, schedule=schedule)


@pytest.mark.parametrize("task", ["send", "bound", "retrying"])
@pytest.mark.parametrize(
    "arguments", [{}, {"args": (1, 2, 3)}, {"args": "ann@example.org"}, {"kwargs": {"to": 1, "cc": 2}}]
)
def test_arguments_that_the_task_cannot_take(app: Celery, task: str, arguments: dict[str, Any]) -> None:
    (finding,) = found(app, task=task, **arguments)
    assert (finding.check, finding.status) == ("arguments", "warn")
    assert finding.text.startswith(f"every run of digest fails, because {task} cannot take its arguments")
    assert finding.fix == "write 'kwargs': {'to': …} in the entry, and no 'args'. The task also takes subject"
    with pytest.raises(TypeError):
        app.tasks[task].apply_async(**arguments)
    assert not found(app, task=task, kwargs={"to": "ann"})


@pytest.mark.parametrize("task", ["own sending", "stub", "elsewhere"])
def test_a_task_whose_signature_is_unknown_gets_no_warning(app: Celery, task: str) -> None:
    assert not found(app, task=task)


def test_a_decorated_task_gets_a_warning_only_if_celery_refuses_to_send_it(app: Celery) -> None:
    """Celery 5.6 checks the function inside the decorator. Other releases see the wrapper's `*args`."""
    app.conf.task_always_eager = True
    with pytest.raises(TypeError, match="'to'") if found(app, task="decorated") else nullcontext():
        app.tasks["decorated"].apply_async()


def test_arguments_that_cannot_be_known_get_no_warning(app: Celery) -> None:
    assert not found(app, task="send", args=iter(()))
    assert not found(app, "shop.schedulers.PerTenant", task="send")
    assert found(app, "django_celery_beat.schedulers.DatabaseScheduler", task="send")


def test_the_doctor_checks_entries_of_each_form_and_skips_malformed_ones(app: Celery) -> None:
    app.add_periodic_task(crontab(hour=3), app.signature("elsewhere"), name="added")
    app.conf.beat_schedule |= {
        "object": ScheduleEntry("object", "send", schedule=60, app=app),
        "no dict": 5,
        "no task": {"task": ["send"], "schedule": "daily", "kwargs": 5},
    }
    with Client([f"http://127.0.0.1:{refusing_port()}"], timeout=0.05) as client:
        findings = [
            finding for finding in check_app(app, client) if finding.check in ("crontab", "arguments")
        ]
    assert [(finding.check, finding.status) for finding in findings] == [
        ("crontab", "warn"),
        ("arguments", "warn"),
    ]
