"""Keep jobguard's header on a run's own messages, and off the messages of its subtasks.

Where the header must not count, it is set to None, not removed. Workers of every version run such a message
as an ordinary call, and do not take it for the message of a beat without jobguard.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.canvas import Signature
from celery.signals import before_task_publish

from jobguard.celery.compat import Context
from jobguard.runs.records.header import HEADER, read_header


def set_header(signature: Signature, header: object) -> None:
    signature.set(headers={**(signature.options.get("headers") or {}), HEADER: header})


def hide_from_subtasks(request: Context) -> None:
    """Clear our header in `request.headers`, which a body may pass on. It stays the request's attribute."""
    if request.headers:
        request.headers = {**request.headers, HEADER: None}


def clear_if_inherited(task_id: str, headers: dict[str, Any]) -> None:
    """Clear our header in a received message that is not its run's, as in a subtask that inherited it."""
    header = read_header(headers[HEADER])
    if header is not None and not header.belongs_to(task_id, headers.get("parent_id")):
        headers[HEADER] = None


@contextmanager
def header_kept(task_id: str, read: Callable[[], Any]) -> Iterator[None]:
    """Put jobguard's header into a task's message that is published meanwhile. `read` returns the header.

    A task's own `apply_async` may replace all headers, or the task id, which the header must name. The worker
    would then not claim the run in the store. The beat would take the message for lost, and send it again.
    """
    # This becomes None once the message is found.
    sender: int | None = threading.get_ident()

    def put_back(headers: dict[str, Any], **_: Any) -> None:
        nonlocal sender
        if "id" not in headers or (header := read()) is None:
            return
        if headers["id"] == task_id or (sender == threading.get_ident() and headers.get(HEADER) == header):
            headers[HEADER] = {**header, "task_id": headers["id"]}
            sender = None

    before_task_publish.connect(put_back, weak=False)
    try:
        yield
    finally:
        before_task_publish.disconnect(put_back)
