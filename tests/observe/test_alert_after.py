"""The policy `alert_after` delays an alarm, and never mutes a kind of problem."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from jobguard import observe
from jobguard.alarms.rules import excuse
from jobguard.jobs.policy import About
from jobguard.observe.problems import ALARM, JOB, Kind
from jobguard.observe.reader import Reader
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.subtasks.counting import SubtaskReport
from tests.harness.sample_records import done, ended
from tests.observe.fan_outs import dead_queue, fan_out, store
from tests.observe.problem_cases import CASES
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]

# Failures that never come twice in a row are what `alert_after` is there to tolerate.
ALARMING = [
    kind
    for kind in Kind
    if kind.row.part is JOB and ALARM in kind.row.outlet and kind is not Kind.FAILS_OFTEN
]


def stage_twice(scene: Scene, problem: Kind) -> None:
    """Let two runs in a row have the problem, or one run if it has not ended."""
    match problem:
        case Kind.SUBTASKS_FAILED:
            for seconds_ago in (120, 60):
                fan_out(scene, seconds_ago, good=1, bad=1)
        case Kind.SUBTASKS_LOST:
            for seconds_ago in (9000, 8000):
                store(scene, fan_out(scene, seconds_ago, good=1, silent=1), 0, SubtaskReport(), dead_queue())
        case Kind.SUBTASKS_STILL_RUNNING | Kind.SUBTASKS_STILL_WAITING:
            for seconds_ago in (120, 60):
                scene.has_a_slow_subtask(seconds_ago, has_started=problem is Kind.SUBTASKS_STILL_RUNNING)
        case Kind.ABANDONED:
            ended(scene.client, done("backup", 60, Verdict.LOST))
            CASES[problem].stage(scene)
        case _:
            CASES[problem].stage(scene)
            for last in list(Reader(scene.client).records("done", Done))[-1:]:
                ended(scene.client, replace(last, nominal=last.nominal + timedelta(seconds=1)))


@pytest.mark.parametrize("problem", ALARMING)
def test_a_problem_of_two_runs_in_a_row_raises_its_alarm(scene: Scene, problem: Kind) -> None:
    stage_twice(scene, problem)
    (job,) = (job for job in observe.overview(scene.client).health if job.kind is problem)
    assert excuse(replace(job, about=About(alert_after=2)), problem) is None
