"""Record a store in which a released build has left open runs, whose first attempts were lost.

    python -m tests.released.open_runs COMMIT      # writes COMMIT/open-runs.tar.xz

That build changes one job and removes another while their runs are open. Before 0.3.0, it keeps no copy of
the former definition for them.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path
from signal import SIGTERM

from jobguard import Client, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Open
from tests.harness import releases
from tests.harness.beats import BeatProcess
from tests.harness.stores import eventually, make
from tests.released.mixed_project import HERE, PATIENCE_S, Project, project_on, wait_until_it_leads
from tests.released.readings import FLAGS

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
LAST_ISSUES = dict.fromkeys(JOBS[:3], "december") | {"changed-before": "january"}
"""The jobs of the released build's last deploy, each with its argument."""


def archive_of(release: str) -> Path:
    return HERE / release / "open-runs.tar.xz"


def deploy(project: Project, build: Path, issues: dict[str, str]) -> BeatProcess:
    (project.folder / "app.py").write_text(APP)
    project.environment["TEST_ISSUES"] = json.dumps(issues)
    beat = project.beat(build)
    wait_until_it_leads(beat)
    return beat


def begin_runs(project: Project, released: Path, store: Client) -> None:
    def are_published() -> bool:
        return all(decode(kv.value, Open).published for kv in store.prefix(Keys().prefix("open")).kvs)

    beat = deploy(project, released, dict.fromkeys(JOBS, "december"))
    for job in JOBS:
        schedules.trigger(store, job, actor=schedules.Actor(by="ann", via="test"))
    eventually(are_published, PATIENCE_S, "the messages of all runs")
    beat.stop()
    deploy(project, released, LAST_ISSUES).stop()
    worker = project.worker(released)
    eventually(lambda: len(project.bodies()) == len(JOBS), PATIENCE_S, "the first attempt of all runs")
    worker.stop()
    eventually(lambda: not any(kv.lease for kv in store.prefix("").kvs), PATIENCE_S, "the end of all leases")


def record(release: str, folder: Path) -> None:
    released = releases.build(release)
    (node,) = make("jobguard", folder / "store", extra=FLAGS).nodes
    node.command = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={released}", *node.command]
    node.start()
    try:
        node.wait_until_ready()
        with Client(node.url, timeout=30) as store, project_on(folder, node.url) as project:
            begin_runs(project, released, store)
    finally:
        node.kill(SIGTERM)
    with tarfile.open(archive_of(release), "w:xz") as data:
        data.add(folder / "store" / "s1", "s1")


if __name__ == "__main__":
    (commit,) = sys.argv[1:]
    with tempfile.TemporaryDirectory() as workplace:
        record(commit, Path(workplace))
