"""The scheduler as Celery sees it: it does nothing before its first tick, never raises, and ends cleanly."""

import os
import re
import signal
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.utils.imports import load_extension_class_names

from jobguard.celery.beat.role import BeatAction, Role
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.services import BeatStatus
from jobguard.errors import Unavailable
from tests.celery.beat.messages import record
from tests.celery.stage import publish
from tests.harness.ports import REFUSING
from tests.harness.workers import until


def test_celery_finds_the_scheduler_under_its_name() -> None:
    assert dict(load_extension_class_names("celery.beat_schedulers"))["jobguard"] == (
        "jobguard.celery.beat:Scheduler"
    )


@pytest.mark.covers("T2", "T4")
@pytest.mark.parametrize("lazy", [True, False])
def test_making_a_scheduler_touches_nothing(app: Celery, lazy: bool) -> None:
    """Beat makes one scheduler for its banner and another to work with. Web processes may make one, too."""
    before = set(threading.enumerate())
    scheduler = Scheduler(app, lazy=lazy)
    assert f"http://{REFUSING}" in scheduler.info
    assert set(threading.enumerate()) <= before  # one of another test may end meanwhile
    scheduler.close()


@pytest.mark.slow
@pytest.mark.covers("T1")
def test_a_tick_without_a_store_ends_in_a_short_pause(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.celery.beat.scheduler._EXIT_S", 60.0)
    scheduler = Scheduler(app)
    for _ in range(3):
        assert 0 <= scheduler.tick() <= 1
    scheduler.close()
    scheduler.close()  # beat does: once in its signal handler, once at its end
    assert scheduler.tick() <= 1


@pytest.mark.covers("T1")
def test_a_closed_beat_ends_though_its_exit_was_swallowed(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python swallows a SystemExit that a signal handler raises inside a finalizer."""
    monkeypatch.setattr("jobguard.celery.beat.scheduler._EXIT_S", 60.0)
    scheduler = Scheduler(app)
    scheduler.close()
    assert scheduler.tick() <= 1
    monkeypatch.setattr("jobguard.celery.beat.scheduler._EXIT_S", 0.0)
    with pytest.raises(SystemExit):
        scheduler.tick()
    scheduler.close()


@pytest.mark.parametrize("in_thread", [False, True], ids=["own scheduler", "kept scheduler"])
@pytest.mark.parametrize("hangs", [False, True], ids=["ends", "hangs"])
def test_sigterm_waits_for_the_tick_of_a_leader_unless_it_hangs(
    app: Celery, monkeypatch: pytest.MonkeyPatch, in_thread: bool, hangs: bool
) -> None:
    """A deploy struck between planning and publishing. Without remote control, no beat sent that run."""
    monkeypatch.setattr("jobguard.celery.beat.scheduler._FINISH_S", 0.0 if hangs else 3600.0)
    scheduler, steps = Scheduler(app), list[str]()

    def tick() -> float:
        os.kill(os.getpid(), signal.SIGTERM)
        until(lambda: steps if hangs else scheduler._closed_at, "the signal is handled")
        steps.append("published")
        return 1.0

    monkeypatch.setattr(
        scheduler, "_loop", SimpleNamespace(status=BeatStatus(Role(BeatAction.LEAD)), tick=tick)
    )
    before = signal.signal(signal.SIGTERM, lambda *_: steps.append("exit"))
    try:
        if in_thread:
            scheduler.finish_ticks_at_sigterm()
            threading.Thread(target=scheduler.tick).start()
        else:
            scheduler.tick()
        until(lambda: len(steps) == 2, "both have happened")
    finally:
        signal.signal(signal.SIGTERM, before)
    assert steps == (["exit", "published"] if hangs else ["published", "exit"])


@pytest.mark.covers("T5", "P5")
@pytest.mark.parametrize("failure", [Unavailable("no quorum"), ZeroDivisionError("a bug")])
def test_no_exception_leaves_a_tick(
    app: Celery, failure: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    scheduler = Scheduler(app)

    def tick(_: Role) -> float:
        raise failure

    monkeypatch.setattr(scheduler._loop, "_carry_out", tick)
    assert [0 < scheduler.tick() <= 1 for _ in range(3)] == [True] * 3
    scheduler.close()
    assert caplog.text.count(f": {failure}\n") == 1


@pytest.mark.parametrize(
    "mistake",
    [
        {"jobguard_username": "bob"},
        {"jobguard_username": "bob", "jobguard_password_file": "/nope"},
        {"jobguard_endpoints": [f"https://{REFUSING}"], "jobguard_cacert": "/nope.pem"},
    ],
)
def test_a_mistake_in_how_to_reach_the_store_ends_beat_in_one_sentence(
    app: Celery, mistake: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    """Each tick logged a traceback, for ever."""
    app.conf.update(mistake)
    with pytest.raises(SystemExit) as ended:
        Scheduler(app)
    assert re.fullmatch(r"jobguard: .*(bob|/nope).*", str(ended.value) + capsys.readouterr().err)


@pytest.mark.parametrize(("setting", "value"), [("task_always_eager", True), ("task_protocol", 1)])
def test_a_beat_refuses_a_setting_under_which_a_resent_run_starts_again(
    app: Celery, setting: str, value: object
) -> None:
    app.conf[setting] = value
    with pytest.raises(SystemExit, match=rf"^jobguard: {setting} is [^\n]*$"):
        Scheduler(app)


def test_celerys_own_entry_is_planned_too(app: Celery) -> None:
    """Backends that do not expire results by themselves get a daily clean-up from beat."""
    assert list(Scheduler(app).schedule) == ["work", "celery.backend_cleanup"]


@pytest.mark.covers("C13")
def test_periodic_tasks_are_planned_whatever_they_are_called(app: Celery) -> None:
    @app.task(name="beats.say")
    def say(text: str) -> None: ...

    @app.on_after_configure.connect
    def setup(sender: Celery, **_: Any) -> None:
        sender.add_periodic_task(10.0, say.s('a/b "c" %2F'))
        sender.add_periodic_task(10.0, say.s("ü"), name="grüße/täglich")

    app.finalize()
    names = set(Scheduler(app).schedule)
    assert {"beats.say('a/b \"c\" %2F')", "grüße/täglich"} <= names


@pytest.mark.slow
def test_an_entry_added_later_that_cannot_be_planned_stops_no_other(
    app: Celery, published: list[dict[str, Any]]
) -> None:
    scheduler = Scheduler(app)
    scheduler.add(name="late", task="beats.work", schedule=0.001)
    scheduler.add(name="work", task="beats.work", schedule=5.0, args=(2,))
    scheduler.tick()
    reading = scheduler._loop.source.reading
    assert set(reading.jobs) == {"work", "celery.backend_cleanup"}
    assert "beat entry 'late' cannot be planned" in reading.unsent["late"]
    publish(scheduler, record())
    scheduler.tick()
    assert (published[0]["args"], scheduler._loop.source.reading) == ([2], reading)
    scheduler.close()


@pytest.mark.parametrize(
    ("said", "why"),
    [
        ({"schedule": 0.001}, "'bad' cannot be planned: an interval of 0.001 s"),
        ({"args": 5}, "'bad' cannot be sent: args is a list or tuple, as in (5,)"),  # a comma is forgotten
        ({"kwargs": ["a"]}, "'bad' cannot be sent"),
    ],
)
def test_an_entry_that_cannot_be_planned_is_left_out_with_the_reason(
    app: Celery, said: dict[str, Any], why: str
) -> None:
    app.conf.beat_schedule["bad"] = {"task": "beats.work", "schedule": 5, **said}
    reading = Scheduler(app)._loop.source.reading
    assert why in reading.unsent["bad"]
    assert set(reading.jobs) == {"work", "celery.backend_cleanup"}
