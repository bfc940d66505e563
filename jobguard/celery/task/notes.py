"""What jobguard notes on Celery's request while a delivery runs, for the layers around the body to share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from celery.app.task import Context

from jobguard.celery.task.shared_files import WorkerLease
from jobguard.celery.task.stopping import StoppableBody
from jobguard.runs.subtasks import Subtask


@dataclass(slots=True)
class Notes:
    passed: bool = False  # the guard has seen this delivery of a scheduled run
    held_back: tuple[Callable[[], object], ...] = ()  # see before_body.py
    prerun: Callable[[], object] | None = None  # sends the signal that was held back
    began: bool = False  # the application has seen this delivery begin
    claimed: tuple[StoppableBody, WorkerLease] | None = None  # the run's body, and the lease of its claim
    in_turn: bool = False  # it has asked for the key of the task's `jobguard` option
    skipped: str = ""  # why it did not get that key
    retry_at: datetime | None = None  # Celery has published a retry, so the run does not end with this body
    retry_header: object = None  # our header for that retry
    told_to_leave: bool = False  # `checkpoint` has raised HandedOver, so the body's work is not done
    failure: str = ""  # the error, if FAILURE is the last state that the body stored with `update_state`
    replaced: bool = False  # another task continues the run
    parent: Subtask | None = None  # what the subtasks of this run inherit, unless they are ignored
    sent: dict[str, int] = field(default_factory=dict)  # by sender: its count after the body's last subtask
    replacing: bool = False  # the body has called `replace`
    workflow: bool = False  # with a workflow, for which the run waits
    own_call: bool = False  # the retry or replacement is another call than the schedule has
    queue: str = ""  # to which the retry or replacement went, if that is known
    hand_over: Callable[[str], None] | None = None  # to call when Celery has stored the task's state
    aio_delivery: object = None  # in celery-aio-pool, its `delivery_info`, which is new for each delivery


NAME = "_jobguard_notes"
# When Celery copies a request, it takes each attribute that the class lacks for a header of the next retry.
setattr(Context, NAME, None)


def noted(request: object) -> Notes | None:
    """Return a request's notes, or None if jobguard has had nothing to do with it."""
    return getattr(request, NAME, None)


def notes_of(request: object) -> Notes:
    if (notes := noted(request)) is None:
        setattr(request, NAME, notes := Notes())
    return notes
