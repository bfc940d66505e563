"""A paused job that is only renamed stays paused."""

from dataclasses import replace
from datetime import timedelta

import pytest

from jobguard import observe
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.jobs.rows import Row
from tests.celery.stage import START, Stage, job, operators, pause


def calling(name: str, argument: str = "all", every_s: int = 60) -> ScheduledJob:
    return replace(job(name, every_s), plain=PlainMessage([argument]))


def started_after_deploy(stage: Stage, *jobs: ScheduledJob, **how: str) -> set[str]:
    leader = stage.term(*jobs, registered=START + timedelta(seconds=1), **how)
    stage.at(120)
    leader.plan_due()
    return set(stage.tried)


def test_the_pause_moves_to_the_new_name_and_says_so(stage: Stage) -> None:
    stage.term(calling("work"))
    pause(stage)
    assert started_after_deploy(stage, calling("renamed"), calling("other", "some")) == {"other"}
    with operators(stage) as client:
        renamed = observe.schedule(client, "renamed")
    assert renamed.paused
    assert renamed.paused_why.endswith("(paused as work)")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], [calling("new", "some")]),
        ([], [calling("new", every_s=30)]),
        ([], [calling("new"), calling("twin")]),
        ([calling("twin")], [calling("new")]),
        ([], [calling("work"), calling("new")]),
    ],
    ids=["other arguments", "other times", "two new jobs", "two removed jobs", "the old job stays"],
)
def test_any_other_new_job_runs(stage: Stage, before: list[ScheduledJob], after: list[ScheduledJob]) -> None:
    stage.term(calling("work"), *before)
    pause(stage)
    assert "new" in started_after_deploy(stage, *after)


def test_a_pause_that_has_ended_does_not_move(stage: Stage) -> None:
    stage.term(calling("work"))
    pause(stage, until=START + timedelta(seconds=5))
    stage.at(10)
    assert started_after_deploy(stage, calling("new")) == {"new"}
    assert stage.client.get(stage.keys.control("new")) is None


def test_a_row_is_known_by_its_id_although_its_arguments_change(stage: Stage) -> None:
    def row(name: str, argument: str) -> ScheduledJob:
        return replace(calling(name, argument), row=Row(id="7", changed=START), source="rows")

    stage.term(row("work", "all"), source="rows")
    pause(stage)
    assert started_after_deploy(stage, row("renamed", "some"), source="rows") == set()
    assert [done.verdict for done in stage.done("renamed")][-1] == "skipped"
