"""After an outage of the store, `status` says which jobs it has delayed, and which have lost runs."""

from datetime import timedelta
from typing import Any

import pytest
from celery import Celery

from jobguard import observe, schedules
from jobguard.celery.beat.report.outage_report import OutageReport
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.errors import Unavailable
from jobguard.etcd.endpoints import Endpoints
from jobguard.observe.problems import Kind
from tests.celery.stage import START, Stage, finish, job, operators, status_of
from tests.harness.workers import until


def outage(stage: Stage, since_s: float, until_s: float, report: OutageReport | None = None) -> OutageReport:
    report = report or OutageReport()
    report.note_store_down(START + timedelta(seconds=since_s))
    stage.at(until_s)
    report.note_store_up(stage.now)
    return report


def lead(stage: Stage, report: OutageReport, *jobs: ScheduledJob, **planner: Any) -> None:
    """Take the steps of a beat that leads again."""
    leader = stage.term(*jobs)
    vars(leader).update(planner, on_planned=report.note_planned)
    report.note_waiting(leader.store)
    leader.plan_due()
    report.write(leader.store)


def advice(stage: Stage) -> str:
    return "".join(each.text for each in status_of(stage).attention if each.kind is Kind.HELD_UP)


def test_status_names_the_jobs_and_their_delays_for_a_day_although_they_have_succeeded(stage: Stage) -> None:
    jobs = job("alerts", 120), job("uptime", 30), job("nightly", 86400)
    stage.at(100)
    stage.term(*jobs)
    lead(stage, outage(stage, 110, 182), *jobs)
    finish(stage, stage.claim(2, job="alerts"))
    finish(stage, stage.claim(3, job="uptime"))
    assert advice(stage) == (
        "The beat could not use the store from 2026-11-24 02:01:50 UTC on, for 1 min 12 s.\nThat delayed "
        "alerts by 1 min 2 s.\nRuns of uptime were dropped."
    )
    assert [each.kind for each in status_of(stage).attention if each.is_trouble] == []
    stage.now += timedelta(days=1, seconds=1)
    assert advice(stage) == ""


@pytest.mark.parametrize(
    ("until_s", "text"), [(80, "That delayed work by 19 s."), (125, "work were dropped.")]
)
def test_a_run_that_was_planned_just_before_the_outage_counts(stage: Stage, until_s: int, text: str) -> None:
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    lead(stage, outage(stage, 61, until_s))
    assert advice(stage).endswith(text)


def test_an_outage_that_held_up_no_run_is_not_mentioned(stage: Stage) -> None:
    jobs = job("long"), job("unguarded", 90), job("paused", 80)
    leader = stage.term(*jobs)
    stage.at(60)
    leader.plan_due()
    stage.claim(1, job="long")
    with operators(stage) as client:
        schedules.pause(client, "paused", actor=schedules.Actor(by="ann", via="test", reason="mail moves"))
    sent = {"unguarded": set(jobs[1].due(START, START + timedelta(seconds=100)).starts)}
    lead(stage, outage(stage, 61, 100), *jobs, sent_offline=sent)
    assert advice(stage) == ""


def test_a_standby_does_not_blame_an_old_outage_for_a_later_takeover(stage: Stage) -> None:
    report = outage(stage, 10, 40)
    stage.at(3600)
    stage.term()
    stage.at(3800)
    lead(stage, report)
    assert advice(stage) == ""


def test_a_second_outage_does_not_hide_the_first(stage: Stage) -> None:
    stage.term()
    lead(stage, report := outage(stage, 50, 80))
    finish(stage, stage.claim(1))
    lead(stage, outage(stage, 115, 130, report))
    assert [each.partition(".")[0] for each in advice(stage).split("work by ")[1:]] == ["10 s", "20 s"]


def test_only_the_longest_of_many_delays_are_named(stage: Stage) -> None:
    jobs = [job(f"job{number:02}") for number in range(12)]
    stage.term(*jobs)
    lead(stage, outage(stage, 50, 80), *jobs)
    assert advice(stage).endswith("job09 by 20 s.\nIt also delayed 2 more.")


@pytest.mark.slow
@pytest.mark.parametrize("has_led", [True, False], ids=["it led before", "it started in the outage"])
def test_a_beat_reports_its_outage(stage: Stage, monkeypatch: pytest.MonkeyPatch, has_led: bool) -> None:
    monkeypatch.setattr("jobguard.celery.beat.report.outage_report._DELAY_MIN", timedelta())
    with Celery("beats", broker="memory://", set_as_current=False) as app, operators(stage) as client:
        app.conf.jobguard_endpoints = list(stage.client.urls)
        app.conf.jobguard_namespace = stage.keys.namespace
        app.conf.beat_schedule = {"work": {"task": "t", "schedule": 1.0}}
        scheduler = Scheduler(app)
        loop = scheduler._loop

        def ticks_until(wanted: Any, what: str) -> None:
            until(lambda: scheduler.tick() >= 0 and wanted(), what)

        def refuse(*_: object, **__: object) -> None:
            raise Unavailable("no endpoint answers")

        try:
            if has_led:
                ticks_until(lambda: loop.term and loop.term.begun, "it leads")
            with monkeypatch.context() as patch:
                patch.setattr(Endpoints, "ask", refuse)
                ticks_until(lambda: loop.status.role.state == "no store", "it has no store")
            ticks_until(
                lambda: Kind.HELD_UP in [each.kind for each in observe.status(client).attention], "the advice"
            )
        finally:
            scheduler.close()
            loop.end_term()
