"""After a roll-back, the running beats' schedule counts again, and the runs that it has lost are reported."""

from dataclasses import replace
from datetime import timedelta

import pytest

from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.runs.records.run import Verdict
from tests.celery.stage import START, Stage, job, pause, problems_of_jobs

HOUR = 3600


def calling(name: str, argument: str = "all", every_s: int = HOUR) -> ScheduledJob:
    return replace(job(name, every_s), plain=PlainMessage([argument]))


def drop_and_roll_back(stage: Stage, back: ScheduledJob, hours: float) -> None:
    other = calling("other", "some", every_s=400 * 24 * HOUR)
    for seconds, jobs in ((10, [other]), (hours * HOUR, [other, back])):
        stage.at(seconds)
        stage.term(*jobs, registered=stage.now).plan_due()


def test_the_runs_of_a_dropped_job_are_missed(stage: Stage) -> None:
    stage.term(calling("work"))
    drop_and_roll_back(stage, calling("work"), 2.5)
    (done,) = stage.done()
    assert (done.verdict, done.nominal, done.count) == (Verdict.MISSED, START + timedelta(hours=1), 2)
    assert "removed the job" in done.reason
    assert (stage.tried, problems_of_jobs(stage)) == ([], ["missed"])


def test_they_are_skipped_if_the_job_was_paused(stage: Stage) -> None:
    stage.term(calling("work"))
    pause(stage)
    drop_and_roll_back(stage, calling("work"), 2.5)
    assert [done.verdict for done in stage.done()] == [Verdict.SKIPPED]


@pytest.mark.parametrize(
    ("every_s", "hours"),
    [(HOUR, 0.5), (HOUR, 25), (HOUR // 2, 2.5)],
    ids=["in time", "days later", "other times"],
)
def test_a_job_that_returns_otherwise_has_missed_nothing(stage: Stage, every_s: int, hours: float) -> None:
    stage.term(calling("work"))
    drop_and_roll_back(stage, calling("work", every_s=every_s), hours)
    assert stage.done() == []
