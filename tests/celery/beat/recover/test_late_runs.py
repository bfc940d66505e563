"""A run that is dropped as late says by when it had to start, and what the workers were doing."""

from typing import Any

import pytest

from jobguard import observe
from jobguard.runs.late_workers import what_workers_did
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, Open
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, job, operators, status_of

RUN = Open(n=1, r=0, job="work", nominal=START, task="t", queue="celery", published=1)


def worker(name: str = "w1", **facts: Any) -> Worker:
    usual = {"queues": ("celery",), "tasks": task_digests(["t"])}
    return Worker(worker=name, host="h1", pid=1, since=START, **usual | facts)


def test_a_late_run_names_its_deadline_and_what_kept_the_workers_busy(stage: Stage) -> None:
    leader = stage.term(job(start_deadline=30), job("import"))
    stage.at(60)
    leader.plan_due()
    stage.claim(1, job="import")
    stage.client.put(stage.keys.worker("w1@h1"), encode(worker("w1@h1", full=True)))
    stage.fleet.state = Workers.RECEIVED
    stage.at(100)
    stage.recover(leader)
    stage.client.delete(stage.keys.worker("w1@h1"))  # the verdict keeps what was true then
    assert [each.read_reason()[0] for each in stage.done()] == [Ground.NO_WORKER]
    (late,) = [each for each in status_of(stage).attention if each.state == "late"]
    assert late.text == (
        "No worker started the run due at 2026-11-24 02:01 UTC in time, so it was dropped after 30 s. At "
        "that time, a worker had its message, and w1@h1 was busy with import. No worker with jobguard is "
        "connected to consume its queue."
    )
    with operators(stage) as client:
        run = observe.run(client, late.run_id)
    assert run.why.startswith(
        "Not started: no worker started it before its start_deadline. Its deadline was 2026-11-24 02:01:30 "
        "UTC, 30 s after it was due. When it was dropped, a worker had its message, and w1@h1 was busy with "
        "import."
    )


@pytest.mark.parametrize(
    ("found", "workers", "text"),
    [
        (Workers.NONE, [], "no worker with jobguard was connected"),
        (Workers.UNASKED, [worker(queues=("mail",))], "no worker consumed queue 'celery'"),
        (Workers.QUEUED, [worker(full=True)], "its queue was not empty, and w1 was busy"),
        (Workers.NONE, [worker(full=True)], "w1 was busy"),
        (Workers.GUARDED, [worker()], "its message was gone, and w1 had not reported being busy"),
        (Workers.UNASKED, [worker(tasks=b"")], "w1 did not know the task"),
        (Workers.UNASKED, [worker(queues=(), shutting_down=True)], "w1 was shutting down"),
        (Workers.UNASKED, [worker(queues=None, tasks=b"")], "w1 had not reported being busy"),
        (
            Workers.UNASKED,
            [worker(f"w{number}", full=True) for number in range(5)],
            "w0 was busy; w1 was busy; w2 was busy; 2 more were connected",
        ),
    ],
)
def test_what_the_workers_did(found: Workers, workers: list[Worker], text: str) -> None:
    assert what_workers_did(RUN, found, workers, {}) == text
