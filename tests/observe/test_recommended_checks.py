"""A command that an alarm recommends as a check fails while the problem lasts."""

import re

import pytest

from jobguard import observe
from jobguard.errors import MAKE_ROOM
from jobguard.etcd.client import _TWO_CLUSTERS
from jobguard.observe.problems import Kind
from tests.observe.problem_cases import CASES
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]

CHECK = re.compile(r"jobguard (?:status|doctor|health|cluster status|notify status)\b")
"""The commands that an operator takes for a test of health. The others show or change things."""

ERRORS = {Kind.SPLIT: _TWO_CLUSTERS, Kind.DOWN: MAKE_ROOM}
"""The advice in the errors that these problems cause. The alarm for an outage quotes its error."""


@pytest.mark.parametrize("problem", [problem for problem, case in CASES.items() if case.alarm])
def test_no_recommended_check_passes(problem: Kind, scene: Scene) -> None:
    CASES[problem].stage(scene)
    (concern,) = observe.status(scene.client).attention
    checks = CHECK.findall(f"{concern.text} {concern.fix} {ERRORS.get(problem, '')}")
    assert [each for each in checks if scene.paste(each).exit_code == 0] == []
