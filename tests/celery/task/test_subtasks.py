"""What a task writes into the messages of its subtasks, and into its worker's counters."""

from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from celery.app.task import Context
from kombu import Exchange, Queue

from jobguard.celery import compat
from jobguard.celery.task import subtasks
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.runs.keys import run_key
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.subtasks import SUBTASK, Origin, Series, Subtask

ORIGIN = Origin(ns="default", job="digest", nominal="2026-01-01T00:00:00Z")
PAGE = Subtask(origin=ORIGIN, n=1, task_id="page", sender="a", number=0, depth=1000)


@pytest.fixture(autouse=True)
def _in_a_subtask(monkeypatch: pytest.MonkeyPatch) -> None:
    request = Context({"id": "page", SUBTASK: encode(PAGE).decode()})
    monkeypatch.setattr(compat, "delivered_request", lambda: request)


def send(task: str = "mail", *, after_s: float = 0, **message: Any) -> dict[str, Any]:
    eta = (datetime.now(UTC) + timedelta(seconds=after_s)).isoformat() if after_s else None
    subtasks._mark(
        headers := {"id": "sent", "task": task, "eta": eta}, **{"routing_key": "celery", **message}
    )
    return headers


def counted(directory: WorkerDirectory) -> list[Series]:
    found = []
    for name in directory.subtask_counters():
        counter = subtasks.read_counter(directory, name)
        assert counter
        found.append(counter.series)
    return found


def test_a_task_that_cannot_be_counted_still_knows_its_run(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with patch.object(directory.files, "write", side_effect=OSError):
        request = Context(send())
    monkeypatch.setattr(compat, "delivered_request", lambda: request)
    assert subtasks.parent_run().key == run_key("default", ORIGIN.occurrence)
    assert counted(directory) == []


def test_a_distant_subtask_does_not_lend_its_patience_to_others(directory: WorkerDirectory) -> None:
    for after_s in (0, 0, 60, 86400, 90000):
        send(after_s=after_s)
    send("sms")
    send(routing_key="other")
    assert sorted((each.task, each.queue, each.sent) for each in counted(directory)) == [
        ("mail", "celery", 2),
        ("mail", "celery", 3),
        ("mail", "other", 1),
        ("sms", "celery", 1),
    ]


@pytest.mark.parametrize(("routing_key", "queue"), [("mail.eu", "mail"), ("mail.#", "mail"), ("sms.eu", "")])
def test_the_queue_of_a_topic_exchange_is_known_only_if_it_is_bound_to_the_key(
    directory: WorkerDirectory, routing_key: str, queue: str
) -> None:
    declared = Queue("mail", Exchange("tasks", type="topic"), routing_key="mail.#")
    send(exchange="tasks", routing_key=routing_key, declare=[declared])
    assert [each.queue for each in counted(directory)] == [queue]


def test_a_copy_of_the_context_counts_subtasks_only_while_its_task_runs(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with subtasks.sending():
        monkeypatch.setattr(compat, "delivered_request", lambda: None)
        copy = copy_context()
        assert SUBTASK in copy.run(send)
    assert SUBTASK not in copy.run(send)
    assert [each.sent for each in counted(directory)] == [1]
