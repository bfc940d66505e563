"""What a task writes into the messages of its subtasks."""

from typing import Any

import pytest
from celery.app.task import Context

from jobguard.celery import compat
from jobguard.celery.task import subtasks
from jobguard.celery.task.shared_files import WorkerDirectory
from jobguard.runs.keys import run_key
from jobguard.runs.records.encoding import encode
from jobguard.runs.subtasks import DEPTH_MAX, SUBTASK, Origin, Subtask


def test_a_task_that_its_run_no_longer_counts_still_knows_that_run(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A digest may send itself again for each page of recipients. Their mails still need the run's key."""
    origin = Origin(ns="default", job="digest", nominal="2026-01-01T00:00:00Z")
    page = Subtask(origin=origin, n=1, task_id="page", sender="a", number=0, depth=DEPTH_MAX)
    request = Context({"id": "page", SUBTASK: encode(page).decode()})
    monkeypatch.setattr(compat, "delivered_request", lambda: request)
    for task_id in ("next page", "mail"):
        headers: dict[str, Any] = {"id": task_id}
        subtasks._mark(headers)
        request = Context(headers)
        assert subtasks.parent_run().key == run_key("default", origin.occurrence)
    (path,) = directory.subtask_counters()
    with subtasks.locked(path) as file:
        counter = subtasks.read_counter(file)
    assert counter
    assert (counter.sent, counter.cut) == (0, True)
