"""Keep jobguard's header in messages of tasks that replace all headers in an `apply_async` of their own."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.canvas import Signature
from celery.signals import before_task_publish

from jobguard.runs.records.header import HEADER


def set_header(signature: Signature, header: object) -> None:
    signature.set(headers={**(signature.options.get("headers") or {}), HEADER: header})


@contextmanager
def header_kept(task_id: str, read: Callable[[], object]) -> Iterator[None]:
    """Put jobguard's header into a task's message that is published meanwhile. `read` returns the header.

    Without it, the worker would not claim the run in the store. The beat would take the message for lost, and
    send it again.
    """

    def put_back(headers: dict[str, Any], **_: Any) -> None:
        if headers.get("id") == task_id and (header := read()) is not None:
            headers[HEADER] = header

    before_task_publish.connect(put_back, weak=False)
    try:
        yield
    finally:
        before_task_publish.disconnect(put_back)
