"""Send a run through a scheduler's own `apply_entry` and `apply_async`, and watch which message leaves.

Such methods may choose the task id, replace the options, write rows of their own, or send nothing at all. So
our header does not travel through them. It is added as the message is published.

Only the first message for the entry's task gets the header. Any further ones, such as one for each tenant,
run as ordinary calls.
"""

import threading
from dataclasses import dataclass, field
from typing import Any

from celery.result import denied_join_result
from celery.signals import after_task_publish, before_task_publish

from jobguard.celery.beat.broadcast import unguarded_if_broadcast
from jobguard.celery.beat.leader import OwnMessage
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, copy_of
from jobguard.celery.worker.other_beats import BEAT_HEADER
from jobguard.runs.records.header import HEADER


def send_through(
    source: AnyScheduler, entry: Any, options: dict[str, Any], header: dict[str, Any]
) -> OwnMessage:
    """Have the scheduler send an entry with these options. Raises the error that kept the message back."""
    scheduler, entry = source.scheduler, copy_of(entry)
    entry.options = options
    watch = _Watch(entry.task, header)
    own_apply_async = scheduler.apply_async

    def apply_async(*args: Any, **kwargs: Any) -> Any:
        try:
            return own_apply_async(*args, **kwargs)
        except Exception as error:
            watch.error = error  # `apply_entry` only logs it
            raise

    scheduler.apply_async = apply_async
    before_task_publish.connect(watch.before, weak=False)
    after_task_publish.connect(watch.after, weak=False)
    broadcast: list[str] = []
    try:
        with (
            denied_join_result(),
            unguarded_if_broadcast(source.app, header) as broadcast,
            source.app.producer_or_acquire() as producer,
        ):
            scheduler.apply_entry(entry, producer=producer)
    except Exception as error:  # noqa: BLE001 - raised below, unless the message has left
        watch.error = error
    finally:
        before_task_publish.disconnect(watch.before)
        after_task_publish.disconnect(watch.after)
        del scheduler.apply_async
    return OwnMessage(unguarded=broadcast[0]) if broadcast and watch.has_left else watch.outcome(source.name)


@dataclass(eq=False)
class _Watch:
    """Notes the messages that this thread publishes, and adds the header to the run's."""

    task: str
    header: dict[str, Any]
    thread: int = field(default_factory=threading.get_ident)
    task_id: str = ""  # of the message that got the header
    has_left: bool = False
    other_tasks: list[str] = field(default_factory=list)  # of the messages that left without it
    error: Exception | None = None

    def before(self, sender: str, headers: dict[str, Any], **_: Any) -> None:
        if threading.get_ident() != self.thread:
            return
        if sender == self.task and not self.task_id and "id" in headers:
            self.task_id, headers[HEADER] = headers["id"], self.header | {"task_id": headers["id"]}
        else:
            headers.pop(BEAT_HEADER, None)  # or workers would report a beat without jobguard

    def after(self, sender: str, headers: dict[str, Any], **_: Any) -> None:
        if threading.get_ident() != self.thread:
            return
        if self.task_id and headers.get("id") == self.task_id:
            self.has_left = True
        else:
            self.other_tasks.append(sender)

    def outcome(self, scheduler: str) -> OwnMessage:
        if self.has_left:
            return OwnMessage(task_id=self.task_id)
        if self.other_tasks and not self.task_id:
            sent = f"{self.other_tasks[0]} instead of {self.task}"
            return OwnMessage(unguarded=f"{scheduler} sent {sent}, so the message has no jobguard header")
        if self.error is not None:
            raise self.error
        return OwnMessage(
            unguarded=f"{scheduler} sent no message; it skipped the run, or started it another way"
        )
