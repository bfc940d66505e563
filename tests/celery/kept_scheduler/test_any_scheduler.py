"""What a scheduler of one's own says about its last runs, when jobguard is switched off and on again."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

import celery.beat
import pytest
import time_machine
from celery import Celery
from celery.schedules import crontab

from jobguard.celery.kept_scheduler.main_thread import MainThread
from jobguard.celery.kept_scheduler.service import GuardedService
from jobguard.runs.records.run import Verdict
from tests.celery.stage import START, Kept, Stage, problems, work
from tests.harness.ports import REFUSING


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.update(jobguard_enabled=True, jobguard_endpoints=[f"http://{REFUSING}"])
        yield app


def start_beat(stage: Stage, app: Celery, minute: int, **kept: Any) -> list[int]:
    """Start a beat whose scheduler has `kept` this about an hourly job. Return the hours that it sends."""
    stage.at(60 * minute)
    started: list[MainThread] = []

    class Own(celery.beat.Scheduler):  # type: ignore[misc]
        def setup_schedule(self) -> None:
            self.data = {
                "work": self.Entry("work", "t", schedule=crontab(minute=0, app=app), app=app, **kept)
            }
            clock.shift(timedelta(seconds=1))

    with time_machine.travel(stage.now, tick=False) as clock, pytest.MonkeyPatch.context() as patch:
        patch.setattr(MainThread, "take_charge", lambda main, _: started.append(main))
        GuardedService(app, scheduler_cls=Own).get_scheduler()
        stage.at(60 * minute + 1)
        stage.lead(Kept(started[0].source))()
    return [each.nominal.hour for each in work(stage)]


def ran_at(hour: int) -> dict[str, int | datetime]:
    return {"last_run_at": START.replace(hour=hour, second=1), "total_run_count": 7}


@pytest.mark.parametrize(("minute", "sent"), [(210, []), (270, [6])], ids=["sent all", "stopped early"])
def test_only_the_runs_after_its_last_one_are_caught_up(
    stage: Stage, app: Celery, minute: int, sent: list[int]
) -> None:
    start_beat(stage, app, 1)
    assert start_beat(stage, app, minute, **ran_at(5)) == sent
    assert ([each.verdict for each in stage.done()], problems(stage)) == ([Verdict.RAN] * len(sent), [])


@pytest.mark.parametrize("kept", [{}, {"total_run_count": 7}], ids=["nothing", "only the count"])
def test_a_scheduler_that_keeps_no_last_run_loses_no_run(
    stage: Stage, app: Celery, kept: dict[str, int]
) -> None:
    """Its entries get the time at which they are loaded."""
    start_beat(stage, app, 1, **kept)
    assert (start_beat(stage, app, 90, **kept), problems(stage)) == ([3], [])
