"""A job that is only renamed keeps its pause, loses no run, and does not overlap with itself."""

from dataclasses import replace
from datetime import timedelta

import pytest

from jobguard import observe
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.job import PlainMessage, ScheduledJob
from jobguard.jobs.rows import Row
from tests.celery.stage import START, Stage, finish, job, mark_restored, operators, pause


def calling(name: str, argument: str = "all", every_s: int = 60, **policy: str) -> ScheduledJob:
    return replace(job(name, every_s, 0, **policy), plain=PlainMessage([argument]))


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


def deployed(stage: Stage, seconds: float, *jobs: ScheduledJob) -> Planner:
    stage.at(seconds)
    leader = stage.term(*jobs, registered=stage.now)
    ticked(stage, leader, seconds)
    return leader


def ticked(stage: Stage, leader: Planner, seconds: float) -> list[str]:
    """Return the jobs of all messages so far."""
    stage.at(seconds)
    leader.plan_due()
    stage.recover(leader)
    return stage.tried


def test_a_run_that_is_due_between_two_beats_is_caught_up_once(stage: Stage) -> None:
    stage.term(calling("work"))
    deployed(stage, 70, calling("new"))
    assert (stage.tried, stage.sent) == (["new"], [("02:01:00", 1, 0)])
    finish(stage, stage.claim(1, job="new"))
    deployed(stage, 80, calling("work"))
    assert (stage.tried, stage.done("work")) == (["new"], [])


def test_a_run_that_the_old_store_may_have_had_is_not_caught_up(stage: Stage) -> None:
    stage.term(calling("work"))
    mark_restored(stage)
    deployed(stage, 70, calling("new"))
    assert stage.tried == []


@pytest.mark.parametrize(
    ("overlap", "meanwhile", "afterwards"), [("skip", 0, 0), ("queue-one", 0, 1), ("allow", 1, 1)]
)
def test_the_policy_covers_a_run_of_the_former_name(
    stage: Stage, overlap: str, meanwhile: int, afterwards: int
) -> None:
    ticked(stage, stage.term(calling("work", overlap=overlap)), 60)
    running = stage.claim(1)
    deployed(stage, 70, calling("new", overlap=overlap))
    # The next leader knows of the rename, too.
    leader = deployed(stage, 120, calling("new", overlap=overlap))
    assert stage.tried.count("new") == meanwhile
    finish(stage, running)
    assert ticked(stage, leader, 130).count("new") == afterwards
    if overlap == "skip":
        assert [(done.verdict, "former name, work" in done.reason) for done in stage.done("new")] == [
            ("skipped", True)
        ]
        assert ticked(stage, leader, 180).count("new") == 1
        assert leader.definitions.former_name("new") == ""


def test_a_run_waits_for_one_of_the_former_name_that_is_still_in_the_queue(stage: Stage) -> None:
    ticked(stage, stage.term(calling("work")), 110)
    leader = deployed(stage, 115, calling("new"))
    assert ticked(stage, leader, 120) == ["work"]
    finish(stage, stage.claim(1))
    assert ticked(stage, leader, 125) == ["work", "new"]
