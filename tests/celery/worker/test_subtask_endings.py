"""A subtask has failed whenever Celery gives it up, also where Celery takes an unusual way."""

import pickle
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.contrib.testing.mocks import TaskMessage
from celery.exceptions import Retry, WorkerLostError
from celery.worker.request import Request

from jobguard.celery.worker.subtasks import ReportsSubtask
from jobguard.runs.records.subtasks import SUBTASK


@pytest.fixture
def delivery() -> Any:
    app = Celery(broker="memory://", set_as_current=False)
    task = app.tasks["celery.backend_cleanup"]
    task.backend = Mock()
    made = type("Delivery", (ReportsSubtask, Request), {"_main": SimpleNamespace(subtasks=Mock())})
    request = made(TaskMessage(task.name, **{SUBTASK: {}}), app=app, task=task)
    request.note_receipt()
    request.on_accepted(4242, 0.0)
    return request


def errors_of(delivery: Any) -> list[str]:
    return [call.args[0].error for call in delivery._main.subtasks.note.call_args_list]


def test_a_death_counts_even_if_the_result_backend_refuses_it(delivery: Any) -> None:
    delivery.task.backend.mark_as_failure.side_effect = ConnectionError
    try:
        raise WorkerLostError("exit code 1")
    except WorkerLostError:
        death = ExceptionInfo()
    with pytest.raises(ConnectionError):
        delivery.on_failure(death)
    assert errors_of(delivery) == ["WorkerLostError: exit code 1"]


def test_a_revoke_by_a_stamp_counts_although_the_id_is_not_revoked(delivery: Any) -> None:
    delivery.terminate(pool=Mock())
    assert errors_of(delivery) == ["it was revoked"]


@pytest.mark.parametrize(
    ("cause", "error"), [(OSError("password=hunter2"), "OSError: password=••••••"), (None, "")]
)
def test_a_retry_is_no_ending_and_has_its_error(delivery: Any, cause: Exception | None, error: str) -> None:
    delivery.note_body_end(pickle.loads(pickle.dumps(Retry(exc=cause, when=5))))  # as from a pool process
    (retry,) = delivery._main.subtasks.note_retry.call_args.args
    assert (retry.count, retry.error, errors_of(delivery)) == (1, error, [])
