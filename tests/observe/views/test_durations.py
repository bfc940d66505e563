"""A job takes as long as its subtasks do, wherever it is shown. Released fields keep the task's own time."""

from datetime import timedelta

import pytest
from click.testing import CliRunner
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.history.summarise import catch_up
from jobguard.observe.views.jobs import LastDays
from jobguard.runs.keys import Keys
from jobguard.runs.records.subtasks import Origin, Series, Subtask
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskEnd, SubtaskReport
from jobguard.runs.summary.job_summary import Day, JobSummary, Totals, add
from tests.alarms.judged_jobs import facts, judged
from tests.harness.sample_records import ANN, done, ended
from tests.runs.summary.verdicts import DAY, at
from tests.runs.summary.verdicts import run as run_at


def digest(client: Client, seconds_ago: int, took_s: int, succeeded: int = 20) -> str:
    """A run's task ends after two seconds, and its latest subtask after `took_s`. Return the run's id."""
    run = done("digest", seconds_ago)
    last = run.nominal + timedelta(seconds=took_s)
    ended(client, run)
    keys = Keys(client.namespace)
    origin = Origin(ns=client.namespace, job="digest", nominal=run.occurrence.stamp)
    subtasks = (Subtask(origin=origin, n=1, task_id=str(n), sender="a", number=n) for n in range(succeeded))
    report = SubtaskReport(
        {"a": Series(sent=20)}, ended=[SubtaskEnd(each, "mail", last, "") for each in subtasks]
    )
    seen = transactions.look(keys, run.occurrence, last).send(client)
    assert transactions.store(keys, origin, seen, report).send(client)
    return observe.run_id(run.occurrence)


@pytest.mark.slow
def test_a_duration_includes_the_subtasks(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    for name in ("digest", "backup"):
        schedules.add(client, name, schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    backup = done("backup", 100)
    ended(client, replace(backup, finished=backup.nominal + timedelta(seconds=20)))
    first, *_ = (digest(client, ago, took_s) for ago, took_s in ((400, 41), (300, 45), (200, 49)))
    unfinished = digest(client, 100, 15, succeeded=5)

    assert "<dt>With subtasks</dt><dd>41 s</dd>" in pages.get(f"/runs/{first}").text
    assert "<dd>15 s so far</dd>" in pages.get(f"/runs/{unfinished}").text
    assert '15 s <small class="muted">so far' in pages.get("/runs/").text
    assert "Usually 45 s; the longest 49 s" in pages.get(f"/schedules/{observe.job_id('digest')}").text
    longest_first = pages.get("/schedules/?sort=duration").text
    assert longest_first.index(">45 s<") < longest_first.index(">20 s<")

    assert api.get(f"/api/v1/runs/{first}").get_json()["duration_seconds"] == 2
    assert observe.health_of(client, "digest").usual_seconds == 2
    assert observe.health_of(client, "digest").usual_total_seconds == 45
    assert 'jobguard_run_total_duration_seconds{schedule="digest"} 45' in api.get("/metrics").text
    catch_up(client)
    history = observe.job(client, "digest").history
    assert history
    assert history.total_days[-1].median == pytest.approx(45, rel=0.15)
    environment = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    shown = CliRunner(env=environment).invoke(main, ["jobs", "digest"]).stdout
    assert ("usually takes: 45 s" in shown, " 49 s " in shown) == (True, True)


def test_a_job_is_slower_if_its_subtasks_are() -> None:
    summary, totals = JobSummary(), Totals()
    for day in range(20):
        verdict = run_at(day * DAY, started=at(day * DAY))
        summary, totals = add(summary, verdict), totals.plus(verdict, at(day * DAY + (1 if day < 12 else 5)))
    health = judged(facts("poll", DAY, summary, 19 * DAY + 9, totals=totals), 19 * DAY + 9)
    assert (health.state, health.usual_seconds, health.usual_total_seconds) == ("slower", 6, 300)
    days = LastDays(
        today=at(19 * DAY).date(), days=[Day(date=totals.days[-1].date, median=6)], total_days=totals.days
    )
    assert days.in_total.days[0].median == pytest.approx(300, rel=0.1)


def test_a_job_that_seldom_sends_subtasks_usually_takes_its_own_time() -> None:
    summary, totals = JobSummary(), Totals()
    for minute in range(0, 300, 10):
        verdict = run_at(minute, started=at(minute - minute / 1000))
        summary = add(summary, verdict)
        totals = totals if minute % 50 else totals.plus(verdict, at(minute + 5))
    assert totals.of(summary) == []
