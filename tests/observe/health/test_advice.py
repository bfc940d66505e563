"""Advice about one run can be pasted, and says more than "wait" if waiting cannot help."""

import pytest

from jobguard import observe
from jobguard.observe.problems import Kind
from tests.observe.problem_cases import CASES
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]


@pytest.mark.parametrize("problem", [Kind.UNDONE_RUNS, Kind.RESTORED, Kind.UNCLAIMED])
def test_the_command_for_one_run_repeats_it(scene: Scene, problem: Kind) -> None:
    CASES[problem].stage(scene)
    (concern,) = observe.status(scene.client).attention
    pasted = scene.paste(concern.fix.splitlines()[-1])
    assert pasted.exit_code == 0, pasted.output
    assert observe.audit(scene.client).items[0].action == "run again"


def test_a_waiting_run_whose_task_no_worker_knows_needs_a_fix(scene: Scene) -> None:
    scene.waits(60, published=1, task="misspelt")
    (concern,) = observe.status(scene.client).attention
    assert concern.kind is Kind.WAITING
    assert concern.fix.startswith("correct the job's task name")
