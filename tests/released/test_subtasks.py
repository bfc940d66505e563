"""Subtasks run as usual beside released beats and workers, and a rolling upgrade raises no false alarm."""

from pathlib import Path

import pytest

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from tests.harness.receiver import receiver
from tests.harness.stores import eventually
from tests.released.mixed_project import (
    PATIENCE_S,
    TODAY,
    Project,
    node,
    project,
    released,
    store,
)

__all__ = ["node", "project", "released", "store"]

pytestmark = pytest.mark.slow

ANN = schedules.Actor(by="ann", via="test", reason="the test is over")
FAN_OUTS = """
import os
from celery import Celery, chord
import jobguard

app = Celery("app", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BROKER"])
app.conf.update(
    beat_scheduler="jobguard",
    beat_schedule={"digest": {"task": "digest", "schedule": 2}},
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_jobs={"digest": {"start_deadline": 600, "subtasks_timeout": 25}},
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


@pytest.mark.parametrize("first", ["workers", "beat"])
def test_a_rolling_upgrade_with_fan_outs_raises_no_alarm(
    project: Project, released: Path, store: Client, first: str
) -> None:
    (project.folder / "app.py").write_text(FAN_OUTS)
    keys = Keys()

    def count(word: str) -> int:
        return sum(each[0] == word for each in project.bodies())

    def some_more_runs() -> None:
        enough = count("done") + 20
        eventually(lambda: count("done") >= enough, PATIENCE_S, "four more fan-outs")

    with receiver() as hook:
        project.environment |= {"JOBGUARD_WEBHOOK": hook.url, "JOBGUARD_WEBHOOK_SECRET": f"whsec_{'a' * 32}"}
        kinds = {"workers": project.worker, "beat": project.beat}
        old = {name: kind(released) for name, kind in kinds.items()}
        for name in sorted(kinds, key=lambda each: each != first):
            some_more_runs()
            kinds[name](TODAY)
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
    assert observe.status(store).state == "well"
