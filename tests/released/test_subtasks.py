"""Released beats leave a run alone that waits for its subtasks, and released workers run these as usual."""

import json
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Open
from tests.harness.beats import BeatProcess
from tests.harness.stores import eventually
from tests.harness.workers import WorkerProcess
from tests.released.test_upgrade import (
    PATIENCE_S,
    TODAY,
    Project,
    node,
    project,
    released,
    store,
    wait_until_it_leads,
)

__all__ = ["node", "project", "released", "store"]

pytestmark = pytest.mark.long

POLICIES = {"*": {"subtasks": "wait"}, "brief": {"subtasks_timeout": 3}}
APP = """
import json, os
from celery import Celery
import jobguard

app = Celery("app", broker=os.environ["TEST_BROKER"])
app.conf.update(
    beat_scheduler="jobguard",
    beat_schedule={job: {"task": "digest", "schedule": 1e9, "args": [job]} for job in ("patient", "brief")},
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_jobs=json.loads(os.environ["TEST_POLICIES"]),
    task_default_queue=os.environ["TEST_QUEUE"],
    worker_proc_alive_timeout=60,
)
jobguard.install(app)

def note(task, job):
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(f"{task} {job}\\n")

@app.task(name="digest")
def digest(job):
    note("digest", job)
    mail.apply_async((job,), queue="mail")

@app.task(name="mail")
def mail(job):
    note("mail", job)
"""


def test_released_builds_ignore_what_is_new_about_subtasks(
    project: Project, released: Path, store: Client
) -> None:
    (project.folder / "app.py").write_text(APP)

    def configure(build: Path, queue: str) -> None:
        policies = POLICIES if build == TODAY else {}  # a released build rejects them
        project.environment |= {"TEST_POLICIES": json.dumps(policies), "TEST_QUEUE": queue}

    def leader(build: Path) -> BeatProcess:
        configure(build, "celery")
        wait_until_it_leads(beat := project.beat(build))
        return beat

    def worker(build: Path, queue: str) -> WorkerProcess:
        configure(build, queue)
        return project.worker(build)

    def trigger(job: str) -> Occurrence:
        return schedules.trigger(store, job, actor=schedules.Actor(by="ann", via="test"))

    def comes_to(run: Occurrence, state: str) -> observe.Run:
        id = observe.run_id(run)
        eventually(lambda: observe.run(store, id).shown_as == state, PATIENCE_S, f"{run.job} is {state}")
        return observe.run(store, id)

    beat = leader(TODAY)
    worker(TODAY, "celery")
    comes_to(patient := trigger("patient"), "waiting for subtasks")
    beat.stop()
    stored = store.get(key := Keys().open(patient))
    assert stored
    record = decode(stored.value, Open)
    # By then, a beat would send the message of an ordinary retry again.
    times = dict.fromkeys(("retry_at", "published_at"), record.due - timedelta(minutes=20))
    store.put(key, waiting := encode(replace(record, **times)))

    beat = leader(released)
    comes_to(trigger("patient"), "skipped")
    beat.stop()
    assert [kv.value for kv in store.prefix(Keys().prefix("open")).kvs] == [waiting]

    leader(TODAY)
    mailer = worker(TODAY, "mail")
    comes_to(patient, "ran")
    mailer.stop()

    worker(released, "mail")
    assert "1 of 1 subtask has not reported" in comes_to(trigger("brief"), "lost").why
    bodies = [[task, job] for job in ("patient", "brief") for task in ("digest", "mail")]
    eventually(lambda: project.bodies() == bodies, PATIENCE_S, "each body has run once")
