"""Runs that a released build has begun end rightly after an upgrade that changes or removes their jobs."""

import json
from pathlib import Path

import pytest

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.harness import releases
from tests.harness.beats import BeatProcess
from tests.harness.stores import eventually
from tests.released.mixed_project import PATIENCE_S, TODAY, Project, node, project, released, store

__all__ = ["node", "project", "released", "store"]

pytestmark = pytest.mark.slow

JOBS = ("unchanged", "changed", "removed", "changed-before", "removed-before")
APP = """
import json, os
from celery import Celery
import jobguard

app = Celery("app", broker=os.environ["TEST_BROKER"])
issues = json.loads(os.environ["TEST_ISSUES"])
app.conf.update(
    beat_scheduler="jobguard",
    beat_schedule={job: {"task": "mail", "schedule": 1e9, "args": [issue]} for job, issue in issues.items()},
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_jobs={"*": {"on_lost": "rerun"}},
    worker_proc_alive_timeout=60,
)
jobguard.install(app)

@app.task(name="mail")
def mail(issue):
    run = jobguard.current()
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(f"{run.job} {run.attempt} {issue}\\n")
    if run.attempt == 1:
        os._exit(1)
"""


@pytest.mark.parametrize("released", releases.cases(releases.RELEASES), indirect=True)
def test_open_runs_end_with_the_arguments_that_they_began_with(
    project: Project, released: Path, store: Client
) -> None:
    """The released build makes two of the changes itself. Before 0.3.0, it keeps no copy for the runs."""
    (project.folder / "app.py").write_text(APP)

    def deploy(build: Path, issues: dict[str, str]) -> BeatProcess:
        project.environment["TEST_ISSUES"] = json.dumps(issues)
        beat = project.beat(build)
        eventually(lambda: beat.leads, PATIENCE_S, f"the lead of {beat.name}")
        return beat

    def are_published() -> bool:
        return all(decode(kv.value, Open).published for kv in store.prefix(Keys().prefix("open")).kvs)

    def verdicts() -> list[str]:
        return [run.verdict for run in observe.runs(store).items if run.job in JOBS and run.ended]

    beat = deploy(released, dict.fromkeys(JOBS, "december"))
    for job in JOBS:
        schedules.trigger(store, job, actor=schedules.Actor(by="ann", via="test"))
    eventually(are_published, PATIENCE_S, "the messages of all runs")
    beat.stop()
    issues = dict.fromkeys(JOBS[:3], "december") | {"changed-before": "january"}
    deploy(released, issues).stop()
    worker = project.worker(released)
    eventually(lambda: len(project.bodies()) == len(JOBS), PATIENCE_S, "the first attempt of all runs")
    worker.stop()

    del issues["removed"]
    deploy(TODAY, issues | {"changed": "january"})
    project.worker(TODAY)
    eventually(lambda: len(verdicts()) == len(JOBS), PATIENCE_S, "the verdicts of all runs")
    assert set(verdicts()) == {"ran"}
    assert sorted(project.bodies()) == sorted([job, n, "december"] for job in JOBS for n in "12")
