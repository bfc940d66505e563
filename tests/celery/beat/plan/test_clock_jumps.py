"""The clock of the only host jumps two hours ahead, and is corrected."""

from datetime import timedelta
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from jobguard import observe
from jobguard.cli import main
from jobguard.history import summarise
from jobguard.observe.problems import Kind
from jobguard.observe.reader import Reader
from jobguard.observe.views.accounts import Period, accounts
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.job_summary import JobSummary
from tests.celery.stage import START, Stage, concerns, job, operators, pause, work

TWO_HOURS_S = 7200


def unplanned(stage: Stage) -> list[observe.Concern]:
    return [concern for concern in concerns(stage) if concern.kind is Kind.NOT_PLANNED]


def rewind(stage: Stage) -> str:
    where = {"JOBGUARD_ENDPOINTS": ",".join(stage.client.urls), "JOBGUARD_NAMESPACE": stage.keys.namespace}
    with patch("jobguard.operate.rewind.store_time", lambda _: stage.now):
        return CliRunner().invoke(main, ["schedules", "rewind"], env=where, catch_exceptions=False).stdout


def test_the_stopped_job_is_reported_and_the_advice_resumes_it(stage: Stage) -> None:
    leader = stage.term()
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    work(stage)
    stage.at(90)
    (concern,) = unplanned(stage)
    assert concern.urgent
    assert concern.text == "A clock was ahead, so no run is planned until after 2026-11-24 04:00:00 UTC."
    assert concern.fix.endswith("\n  jobguard schedules rewind")

    before = stage.client.get(stage.keys.schedule("work"))
    assert rewind(stage) == "Planned from now on: work.\n"
    changed = stage.client.get(stage.keys.schedule("work"))
    assert changed.value == before.value
    assert not leader.definitions.has_seen(changed), "the leader's watch makes it reload the job"
    leader.reload_jobs("work")
    stage.at(120)
    leader.plan_due()
    assert [run.nominal for run in stage.open()] == [START + timedelta(seconds=120)]
    assert unplanned(stage) == []
    assert rewind(stage) == "No job is planned into the future.\n"
    with operators(stage) as client:
        assert [entry.action for entry in observe.audit(client).items].count("rewind") == 1

    stage.at(TWO_HOURS_S)
    leader.plan_due()
    assert stage.now not in [run.nominal for run in stage.open()], "that run has taken place"


@pytest.mark.parametrize("every_s", [60, 600, 3600])
def test_after_a_rewind_each_time_that_has_not_run_is_sent_once(stage: Stage, every_s: int) -> None:
    leader = stage.term(job(every_s=every_s, start_deadline=30))
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    work(stage)
    stage.at(700)
    rewind(stage)
    leader.reload_jobs("work")
    stage.sent.clear()
    coming_s = [due_s for due_s in range(0, TWO_HOURS_S, every_s) if due_s > 700]
    for due_s in coming_s:
        stage.at(due_s)
        leader.plan_due()
        assert [run.nominal for run in stage.open()] == [stage.now]
        work(stage)
    assert len(stage.sent) == len(coming_s)
    missed = [done.nominal for done in stage.done() if done.verdict is Verdict.MISSED]
    assert bool(missed) is (every_s < 700), "the times that have really passed stay missed"


@pytest.mark.parametrize("is_counted", [False, True], ids=["not in the summary yet", "in the summary"])
@pytest.mark.parametrize(("every_s", "missed"), [(60, 11), (600, 1), (3600, 0)])
def test_after_a_rewind_only_the_times_that_have_passed_count_as_missed(
    stage: Stage, every_s: int, missed: int, is_counted: bool
) -> None:
    leader = stage.term(job(every_s=every_s, start_deadline=30))
    stage.at(TWO_HOURS_S + 45)
    leader.plan_due()
    stage.at(700)
    with operators(stage) as client:
        if is_counted:
            summarise._count_stored(client, lambda: True)
        rewind(stage)
        summarise._count_stored(client, lambda: True)
        report, _ = accounts(Reader(client), Period(START, START + timedelta(days=1)), lambda _: True)
        (stored,) = client.prefix(stage.keys.prefix("summaries")).kvs or [None]
    summary = decode(stored.value, JobSummary) if stored else JobSummary()
    setbacks = summary.recent.setbacks if summary.recent else []
    assert sum(setback.runs for setback in setbacks) == missed
    assert all(setback.last_due < stage.now for setback in setbacks)
    assert (summary.bad, summary.today.bad if summary.today else 0) == (missed, missed)
    assert sum(account.undone for account in report) == missed
    assert any("missed" in concern.text + concern.headline for concern in concerns(stage)) is bool(missed)


def test_a_job_that_was_paused_during_the_jump_resumes_too(stage: Stage) -> None:
    leader = stage.term(job(every_s=600, start_deadline=30))
    pause(stage, until=START + timedelta(seconds=2 * TWO_HOURS_S))
    leader.reload_jobs("work")
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    stage.at(700)
    stage.client.delete(stage.keys.control("work"))
    rewind(stage)
    leader.reload_jobs("work")
    stage.at(1200)
    leader.plan_due()
    assert [run.nominal for run in stage.open()] == [stage.now]


@pytest.mark.parametrize("why", ["it was paused", "its deadline had passed"])
def test_the_latest_time_of_the_jump_runs_if_the_beat_had_left_it_out(stage: Stage, why: str) -> None:
    leader = stage.term(job(every_s=3600, start_deadline=30))
    if "paused" in why:
        pause(stage)
        leader.reload_jobs("work")
    stage.at(3600 + (0 if "paused" in why else 600))
    leader.plan_due()
    assert ([done.nominal for done in stage.done()], stage.sent) == ([START + timedelta(hours=1)], [])
    stage.at(700)
    stage.client.delete(stage.keys.control("work"))
    rewind(stage)
    leader.reload_jobs("work")
    stage.at(3600)
    leader.plan_due()
    assert stage.sent == [("03:00:00", 1, 0)]


def test_the_next_deploy_takes_effect_although_the_last_beat_started_during_the_jump(stage: Stage) -> None:
    stage.at(TWO_HOURS_S)
    stage.term(job("old"), registered=stage.now)
    stage.at(700)
    rewind(stage)
    stage.term(job("new"), registered=stage.now)
    assert (stage.schedule("old"), bool(stage.schedule("new"))) == (None, True)


def test_a_time_that_was_sent_and_then_skipped_keeps_its_verdict(stage: Stage) -> None:
    leader = stage.term(job(every_s=3600))
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    (sent,) = stage.open()
    skipped = sent.ended(Verdict.SKIPPED, finished=stage.now, nonce="worker")
    stage.client.delete(stage.keys.open(sent.occurrence))
    stage.client.put(stage.keys.done(sent.occurrence), encode(skipped))
    stage.at(700)
    rewind(stage)
    assert stage.done() == [skipped]


def test_a_time_that_has_run_during_the_jump_is_not_sent_again(stage: Stage) -> None:
    # If the beat sent the run again, a plain worker would repeat it. Any worker would repeat the tasks of
    # further tenants.
    leader = stage.term(job(every_s=3600))
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    work(stage)
    stage.at(3700)
    rewind(stage)
    leader.reload_jobs("work")
    stage.sent.clear()
    stage.at(TWO_HOURS_S)
    leader.plan_due()
    assert stage.sent == []


@pytest.mark.parametrize(
    "why", ["its one run has only come early", "it is paused", "the clock is a little off"]
)
def test_a_job_that_loses_no_run_is_not_reported(stage: Stage, why: str) -> None:
    leader = stage.term(job(every_s=TWO_HOURS_S if "early" in why else 5))
    stage.at(20 if "little" in why else TWO_HOURS_S)
    leader.plan_due()
    stage.at(0)
    if "paused" in why:
        pause(stage)
    assert unplanned(stage) == []
