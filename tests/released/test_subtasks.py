"""Subtasks run as usual beside released beats and workers, and a rolling upgrade raises no false alarm."""

import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.operate.acknowledge import acknowledge
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Open
from tests.harness import releases
from tests.harness.beats import BeatProcess
from tests.harness.receiver import receiver
from tests.harness.stores import eventually
from tests.harness.workers import WorkerProcess
from tests.released.mixed_project import (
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

pytestmark = pytest.mark.slow

ANN = schedules.Actor(by="ann", via="test", reason="the test is over")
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


@pytest.mark.release
@pytest.mark.parametrize("released", [*releases.OF_0_1, *releases.SINCE_0_2[:1]], indirect=True)
def test_builds_before_0_3_ignore_what_is_new_about_subtasks(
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
        return schedules.trigger(store, job, actor=ANN)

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

    mailer = worker(TODAY, "mail")
    leader(TODAY)
    comes_to(patient, "ran")
    mailer.stop()

    worker(released, "mail")
    assert "1 of 1 subtask has not reported" in comes_to(trigger("brief"), "subtasks not reported").why
    bodies = [[task, job] for job in ("patient", "brief") for task in ("digest", "mail")]
    eventually(lambda: project.bodies() == bodies, PATIENCE_S, "each body has run once")


FAN_OUTS = """
import json, os
from celery import Celery, chord
import jobguard

app = Celery("app", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BROKER"])
app.conf.update(
    beat_scheduler="jobguard",
    beat_schedule={"digest": {"task": "digest", "schedule": 2}},
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_jobs={"digest": {"start_deadline": 600, **json.loads(os.environ["TEST_POLICY"])}},
    worker_proc_alive_timeout=60,
)
jobguard.install(app)

def note(word):
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(f"{word} {os.getppid()}\\n")

@app.task(name="digest")
def digest():
    for _ in range(5):
        note("owed")
    mail.apply_async(countdown=1)
    chord([mail.si() for _ in range(3)], mail.si()).delay()

@app.task(name="mail")
def mail():
    note("done")
"""


@pytest.mark.parametrize("released", releases.cases(releases.SINCE_0_2), indirect=True)
@pytest.mark.parametrize("first", ["workers", "beat"])
def test_a_rolling_upgrade_with_fan_outs_raises_no_alarm(
    project: Project, released: Path, store: Client, first: str
) -> None:
    (project.folder / "app.py").write_text(FAN_OUTS)
    keys, knows_policy = Keys(), {TODAY, *map(releases.build, releases.SINCE_0_3)}

    def start(kind: Callable[[Path], Any], build: Path) -> Any:
        project.environment["TEST_POLICY"] = json.dumps(
            {"subtasks_timeout": 25} if build in knows_policy else {}
        )
        return kind(build)

    def count(word: str) -> int:
        return sum(each[0] == word for each in project.bodies())

    def some_more_runs() -> None:
        enough = count("done") + 20
        eventually(lambda: count("done") >= enough, PATIENCE_S, "four more fan-outs")

    with receiver() as hook:
        project.environment |= {"JOBGUARD_WEBHOOK": hook.url, "JOBGUARD_WEBHOOK_SECRET": f"whsec_{'a' * 32}"}
        kinds = {"workers": project.worker, "beat": project.beat}
        old = {name: start(kind, released) for name, kind in kinds.items()}
        for name in sorted(kinds, key=lambda each: each != first):
            some_more_runs()
            start(kinds[name], TODAY)
            some_more_runs()
            old[name].stop()
        some_more_runs()
        schedules.pause(store, "digest", actor=ANN)

        def is_settled() -> bool:
            assert not store.get(keys.failed_subtasks("digest")), observe.status(store)
            return count("done") == count("owed") and not store.prefix(keys.prefix("open-accounts")).kvs

        eventually(is_settled, 3 * PATIENCE_S, "all work is done, and all accounts are settled")
        assert hook.requests == []
    assert len({pid for word, pid in project.bodies() if word == "done"}) == 2
    problems = [each for each in observe.status(store).attention if each.needs_attention]
    assert {each.kind for each in problems} <= {"subtasks not reported"}
    for each in problems:
        acknowledge(store, each.cause, actor=ANN)
    assert observe.status(store).state == "well"
