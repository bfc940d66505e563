"""After a roll-back, the running beats' schedule counts again, and the runs that it has lost are reported."""

from dataclasses import replace
from datetime import timedelta

import pytest

from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Deploy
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


GREEN = Deploy(registered=START + timedelta(seconds=1))


def blue_after_green(stage: Stage, *green: ScheduledJob, version: int = 0) -> Planner:
    """Let green's beat lead for a moment, and then blue's, which started earlier."""
    stage.term(*green, version=version, registered=GREEN.registered)
    return stage.term(calling("work", "blue"))


def planned_after(stage: Stage, leader: Planner, *minutes: float) -> dict[str, list[str]]:
    term = stage.term_of(leader)
    try:
        for minute in minutes:
            stage.at(60 * minute)
            term._recovery_at = 0.0
            for _ in range(2):
                term.step({}, after_outage=False, just_joined=False)
    finally:
        term.end()
    stored = (stage.schedule(name) for name in ("work", "other"))
    return {schedule.job: schedule.args for schedule in stored if schedule}


@pytest.mark.parametrize(
    "green",
    [[calling("work", "green")], [calling("work", "blue"), calling("other")], [calling("other")]],
    ids=["other arguments", "one more job", "another job"],
)
def test_the_running_code_replaces_the_schedule_of_a_beat_that_is_gone(
    stage: Stage, green: list[ScheduledJob]
) -> None:
    assert planned_after(stage, blue_after_green(stage, *green), 0, 5) == {"work": ["blue"]}


def test_the_schedule_stays_during_a_deploy(stage: Stage) -> None:
    blue = blue_after_green(stage, calling("work", "green"))
    assert planned_after(stage, blue, 0, 4.9) == {"work": ["green"]}


def test_the_schedule_stays_while_its_beat_stands_by(stage: Stage) -> None:
    blue = blue_after_green(stage, calling("work", "green"))
    stage.stand_by(GREEN)
    assert planned_after(stage, blue, 0, 30) == {"work": ["green"]}


def test_a_schedule_with_a_version_stays(stage: Stage) -> None:
    blue = blue_after_green(stage, calling("work", "green"), version=42)
    assert planned_after(stage, blue, 0, 30) == {"work": ["green"]}


def test_a_standby_that_started_later_decides(stage: Stage) -> None:
    blue = blue_after_green(stage, calling("work", "green"))
    stage.stand_by(Deploy(registered=START + timedelta(seconds=30)))
    with pytest.raises(LeadershipEnded):
        planned_after(stage, blue, 0, 5)
    assert planned_after(stage, blue) == {"work": ["green"]}


def test_a_leader_with_the_same_jobs_keeps_leading(stage: Stage) -> None:
    blue = blue_after_green(stage, calling("work", "blue"))
    stage.stand_by(Deploy(registered=START + timedelta(seconds=30)))
    assert planned_after(stage, blue, 0, 30) == {"work": ["blue"]}
