"""Runs that a released build has begun end rightly after an upgrade that changes or removes their jobs."""

from pathlib import Path

import pytest

from jobguard import Client, observe
from tests.harness import releases
from tests.harness.stores import eventually
from tests.released.mixed_project import PATIENCE_S, TODAY, project_on
from tests.released.open_runs import JOBS, LAST_ISSUES, archive_of, deploy
from tests.released.recordings import node_on

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", releases.cases(releases.RELEASES))
def test_open_runs_end_with_the_arguments_that_they_began_with(release: str, tmp_path: Path) -> None:
    def verdicts() -> list[str]:
        return [run.verdict for run in observe.runs(store).items if run.job in JOBS and run.ended]

    issues = LAST_ISSUES | {"changed": "january"}
    del issues["removed"]
    with (
        node_on(archive_of(release), tmp_path / "store") as node,
        Client(node.url, timeout=30) as store,
        project_on(tmp_path, node.url) as project,
    ):
        deploy(project, TODAY, issues)
        project.worker(TODAY)
        eventually(lambda: len(verdicts()) == len(JOBS), PATIENCE_S, "the verdicts of all runs")
        assert set(verdicts()) == {"ran"}
        assert sorted(project.bodies()) == sorted([job, "2", "december"] for job in JOBS)
