"""The types of Celery's tasks and requests, as far as jobguard uses them. Celery itself has no types."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol


class Context(Protocol):
    """A delivery as the task's body sees it, in `self.request`. The message's headers are attributes, too."""

    id: str
    retries: int
    expires: object
    hostname: str | None
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    delivery_info: Mapping[str, Any] | None
    headers: Mapping[str, Any] | None  # those that are not Celery's own
    called_directly: bool
    is_eager: bool
    callbacks: object
    chain: object
    chord: object


class Task(Protocol):
    name: str
    acks_late: bool
    acks_on_failure_or_timeout: bool
    reject_on_worker_lost: bool | None
    ignore_result: bool
    request: Context
    request_stack: Any
    app: Any
    backend: Any
    run: Callable[..., Any]
    signature_from_request: Callable[[Context], Any]
    _jobguard_guard: Any  # see worker/wrap_tasks.py


class Request(Protocol):
    """A delivery as the worker's main process sees it."""

    id: str
    name: str  # the message's `shadow` if it has one, or else its task's name
    task: Task
    request_dict: dict[str, Any]
    message: Any
    worker_pid: int | None
    time_start: float | None
    acknowledged: bool
    store_errors: bool
    send_event: Callable[..., None]
