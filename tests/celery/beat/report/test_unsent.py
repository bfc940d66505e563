"""A fault in one entry or policy stops no other job, and `status` names it until it is fixed."""

import threading
from datetime import datetime, timedelta
from typing import Any

import pytest
from celery import Celery
from celery.schedules import BaseSchedule, crontab, schedstate

from jobguard import observe, schedules
from jobguard.alarms.incidents import Causes
from jobguard.alarms.rules import RESTART
from jobguard.celery.beat.schedule import schedule_thread
from jobguard.doctor.celery_app import check_app
from jobguard.errors import ConfigurationError
from tests.celery.stage import ANN, Stage, concerns, operators, problems, source_of, work
from tests.harness.sample_records import NOT_SOON
from tests.harness.workers import PATIENCE_S, until

MISSED_SOME = "Some runs have gone wrong in the last day"


@pytest.fixture(autouse=True)
def one_job_each_minute(app: Celery) -> None:
    app.conf.update(beat_schedule={"work": {"task": "beats.work", "schedule": 60}}, result_expires=None)


def jobs_that_run(stage: Stage, tick: Any, seconds: float) -> list[str]:
    stage.at(seconds)
    tick()
    return [each.job for each in work(stage)]


def alarms(stage: Stage) -> list[str]:
    """Return the headlines of the alarms that are sent if the present problems last."""
    with operators(stage) as client:
        jobs = {each.job: each for each in observe.overview(client).health}
    causes, found = Causes(), concerns(stage)
    causes.steps(found, jobs, {}, stage.now)
    return [each.keep.headline for each in causes.steps(found, jobs, {}, stage.now + RESTART) if each.keep]


def doctor_says(stage: Stage, app: Celery, *names: str) -> list[str]:
    with operators(stage) as client:
        said = [each.text for each in check_app(app, client) if each.status != "pass"]
    return [text for text in said if any(name in text for name in names)]


# --- policies ---


class ExceptHolidays(crontab):  # type: ignore[misc]
    def is_due(self, last_run_at: datetime) -> Any:
        return super().is_due(last_run_at)


TOKYO = {"zone": "Asia/Tokyo"}


@pytest.mark.parametrize(
    ("schedule", "policies", "ignored"),
    [
        (ExceptHolidays(0, 9), {"work": TOKYO}, "zone"),
        (ExceptHolidays(0, 9), {"*": TOKYO | {"dst": "skip", "spread": 60}}, "zone, dst, spread"),
        (86400, {"work": TOKYO | {"spread": 60}}, "zone"),
        (ExceptHolidays(0, 9), {"work": {"zone": "UTC"}}, ""),
        (86400, {"*": TOKYO}, ""),
        (crontab(0, 9), {"work": TOKYO | {"dst": "skip", "spread": 60}}, ""),
    ],
)
def test_a_policy_that_cannot_apply_is_advice(
    stage: Stage, app: Celery, caplog: pytest.LogCaptureFixture, schedule: Any, policies: Any, ignored: str
) -> None:
    app.conf.update(
        beat_schedule={"work": {"task": "beats.work", "schedule": schedule}}, jobguard_jobs=policies
    )
    wanted = [True] if ignored else []
    before_any_beat = doctor_says(stage, app, "ignores")
    stage.lead(source_of(app))()
    for said in (
        before_any_beat,
        doctor_says(stage, app, "ignores"),
        [each.text for each in concerns(stage)],
    ):
        assert [f"work ignores: {ignored}." in text for text in said] == wanted
    assert (f"of work ignores these policies: {ignored}" in caplog.text) is bool(ignored)
    assert alarms(stage) == []


def test_the_refusal_to_preview_a_schedule_class_is_readable(stage: Stage, app: Celery) -> None:
    app.conf.beat_schedule["work"]["schedule"] = ExceptHolidays(0, 9)
    stage.lead(source_of(app))()
    with (
        operators(stage) as client,
        pytest.raises(ConfigurationError, match="only its schedule class") as refusal,
    ):
        observe.upcoming_fires(client, "work", 3)
    assert "%" not in str(refusal.value)


def test_a_stale_policy_stops_nothing_and_raises_an_alarm(stage: Stage, app: Celery) -> None:
    app.conf.jobguard_jobs = {"*": {"owner": "ann"}, "wrok": {"overlap": "allow"}}
    tick = stage.lead(source_of(app))
    tick()
    assert jobs_that_run(stage, tick, 60) == ["work"]
    assert problems(stage) == alarms(stage) == ["The policy for wrok belongs to no job"]
    app.conf.jobguard_jobs = {"work": {"overlap": "allow"}}
    stage.lead(source_of(app))()
    assert problems(stage) == []


def test_the_policy_of_a_schedule_made_at_run_time_is_not_stale(stage: Stage, app: Celery) -> None:
    """Workers take its `on_suspect` from their own settings."""
    app.conf.jobguard_jobs = {"made": {"on_suspect": "continue"}}
    with operators(stage) as client:
        schedules.add(client, "made", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    stage.lead(source_of(app))()
    assert problems(stage) == []


def test_doctor_reports_each_mistake_once_whether_or_not_a_beat_has_found_it(
    stage: Stage, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app.control, "broadcast", lambda *_, **__: [])  # instead of waiting for workers
    app.conf.jobguard_jobs = {"wrok": {"overlap": "allow"}}
    app.conf.beat_schedule["hasty"] = {"task": "beats.work", "schedule": 0.001}
    for _ in range(2):
        stale, hasty = sorted(doctor_says(stage, app, "wrok", "hasty"), key=lambda text: "hasty" in text)
        assert "id you mean 'work'?" in stale
        assert "an interval of 0.001 s" in hasty
        stage.lead(source_of(app))()


# --- entries ---


def test_an_entry_that_cannot_be_planned_stops_only_its_job(stage: Stage, app: Celery) -> None:
    app.conf.beat_schedule["mail"] = {"task": "beats.mail", "schedule": 60, "args": 5}
    tick = stage.lead(source_of(app))
    tick()
    assert jobs_that_run(stage, tick, 60) == ["work"]
    assert problems(stage) == alarms(stage) == ["No beat sends mail"]
    app.conf.beat_schedule["mail"]["args"] = (5,)
    tick = stage.lead(source_of(app))
    tick()
    assert (jobs_that_run(stage, tick, 120), problems(stage)) == (["mail", "work"], [])


def test_there_is_an_alarm_if_the_only_entry_cannot_be_planned(stage: Stage, app: Celery) -> None:
    app.conf.beat_schedule["work"]["args"] = 5
    stage.lead(source_of(app))()
    assert problems(stage) == alarms(stage) == ["No beat sends work"]


def test_a_definition_that_the_store_rejects_is_named_as_that(stage: Stage, app: Celery) -> None:
    name = "x" * 400_000
    app.conf.beat_schedule[name] = {"task": "beats.work", "schedule": 60}
    tick = stage.lead(source_of(app))
    tick()
    assert jobs_that_run(stage, tick, 60) == ["work"]
    assert ["the store rejects its definition" in each.text for each in concerns(stage)] == [True]


# --- schedule classes ---


class Workdays(BaseSchedule):  # type: ignore[misc]
    """Due each minute, after a look at the holidays."""

    def __init__(self, app: Celery) -> None:
        super().__init__(app=app)
        self.is_missing, self.has_answered = False, threading.Event()
        self.has_answered.set()

    def __repr__(self) -> str:
        return "workdays"

    def is_due(self, last_run_at: datetime) -> Any:
        if self.is_missing:
            raise FileNotFoundError("holidays.json")
        self.has_answered.wait(PATIENCE_S)
        return schedstate(self.now() - last_run_at >= timedelta(minutes=1), 60)


@pytest.mark.slow
def test_a_schedule_class_that_raises_stops_only_its_job(stage: Stage, app: Celery) -> None:
    workdays = Workdays(app)
    app.conf.beat_schedule["invoices"] = {"task": "beats.invoices", "schedule": workdays}
    tick = stage.lead(source_of(app))
    tick()
    assert jobs_that_run(stage, tick, 60) == ["invoices", "work"]
    workdays.is_missing = True
    for seconds in range(120, 180, 15):  # between two tries, and after each
        assert jobs_that_run(stage, tick, seconds) == ["work"] * (seconds == 120)
        assert problems(stage) == ["No beat sends invoices"]
    tick = stage.lead(source_of(app))
    tick()
    (concern,) = concerns(stage)
    assert concern.text == "invoices: planning it fails (FileNotFoundError: holidays.json)."
    assert alarms(stage) == ["No beat sends invoices"]
    workdays.is_missing = False
    assert (jobs_that_run(stage, tick, 195), problems(stage)) == (["invoices", "work"], [MISSED_SOME])


def test_a_run_that_a_schedule_class_has_cost_does_not_blame_the_beats(stage: Stage, app: Celery) -> None:
    workdays = Workdays(app)
    app.conf.beat_schedule["invoices"] = {"task": "beats.invoices", "schedule": workdays}
    tick = stage.lead(source_of(app))
    tick()
    workdays.is_missing = True
    assert jobs_that_run(stage, tick, 60) == ["work"]
    workdays.is_missing = False
    assert "invoices" in jobs_that_run(stage, tick, 300)
    reasons = {each.reason for each in stage.done("invoices") if each.verdict == "missed"}
    assert reasons == {"planning the job failed when it was due, and the leading beat's log has the error"}


def test_a_schedule_class_that_hangs_stops_only_its_job(
    stage: Stage, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    workdays = Workdays(app)
    app.conf.beat_schedule["invoices"] = {"task": "beats.invoices", "schedule": workdays}
    tick = stage.lead(source_of(app))
    tick()
    workdays.has_answered.clear()
    with monkeypatch.context() as patch:
        patch.setattr(schedule_thread, "IS_DUE_MAX_S", 0.01)
        assert jobs_that_run(stage, tick, 60) == ["work"]
    assert jobs_that_run(stage, tick, 90) == []  # the call still hangs, so the beat does not wait again
    (concern,) = concerns(stage)
    assert concern.headline == "No beat sends invoices"
    assert "Workdays.is_due has not returned" in concern.text
    workdays.has_answered.set()
    until(lambda: "jobguard-schedule" not in {each.name for each in threading.enumerate()}, "it returns")
    assert (jobs_that_run(stage, tick, 120), problems(stage)) == (["invoices", "work"], [MISSED_SOME])
