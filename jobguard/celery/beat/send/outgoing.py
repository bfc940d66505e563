"""Watch the messages that leave while a run is sent, and give the run's own message our header.

Hooks, routers and a task's own `apply_async` may replace the headers, the task id or the queue at the last
moment. Without the header, no worker would claim the run, and the beat would send it again. So this listens
to what Celery really publishes.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self

from celery.signals import after_task_publish, before_task_publish

from jobguard.celery import send_locks
from jobguard.celery.ask_workers import queue_of_message
from jobguard.celery.worker.other_beats import BEAT_HEADER
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.run import BROADCAST


class Departure(NamedTuple):
    """What was seen of a run's message.

    `task_id` is set once the message has our header, and `has_left` once the broker has taken it. If the
    message was a broadcast, `broadcast` is the reason for the run's verdict. `other_task` is the first other
    task that was sent meanwhile. `locked_by` names a library that has sent nothing, because another call has
    the task's lock. Of the `further` messages for the run's task, `further_left` were taken by the broker.
    """

    task_id: str = ""
    has_left: bool = False
    queue: str = ""
    broadcast: str = ""
    other_task: str = ""
    error: Exception | None = None
    locked_by: str = ""
    further: int = 0
    further_left: int = 0


class Outgoing:
    """Watches during a `with` block, and catches the block's error. Then `seen` says what has happened.

    If the `task_id` is known, the run's message is the one with that id or with our header. Otherwise it is
    the first one for the `task`. Other messages, such as one for each tenant, stay ordinary calls.
    `before_further` is called before the first of those.
    """

    def __init__(
        self,
        app: Any,
        task: str,
        header: dict[str, Any],
        task_id: str = "",
        *,
        before_further: Callable[[], None] = lambda: None,
    ) -> None:
        self._app = app
        self._task = task
        self._header = header
        self._task_id = task_id
        self._before_further = before_further
        self._thread = threading.get_ident()
        self.seen = Departure()

    def __enter__(self) -> Self:
        # Connect only now, so that the receivers of other libraries are called before ours.
        before_task_publish.connect(self._before, weak=False, dispatch_uid=id(self))
        after_task_publish.connect(self._after, weak=False, dispatch_uid=id(self))
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        before_task_publish.disconnect(dispatch_uid=id(self))
        after_task_publish.disconnect(dispatch_uid=id(self))
        if isinstance(error, Exception):
            self.note_error(error)
        library = send_locks.library_of(self._app.tasks.get(self._task))
        if library and self._is_locked_out():
            self.seen = Departure(locked_by=library)
        return isinstance(error, Exception)

    def note_error(self, error: Exception) -> None:
        self.seen = self.seen._replace(error=error)

    def _is_locked_out(self) -> bool:
        if self.seen.task_id or self.seen.other_task:
            return False
        # Celery's beat may have wrapped the library's error in one of its own.
        if error := self.seen.error:
            return send_locks.is_refusal(error) or send_locks.is_refusal(error.__context__)
        return not self._app.conf.task_always_eager

    def _is_run(self, task: str, headers: dict[str, Any]) -> bool:
        if self.seen.task_id or "id" not in headers:
            return False
        is_like_ours = headers.get(HEADER) == self._header if self._task_id else task == self._task
        return headers["id"] == self._task_id or (is_like_ours and threading.get_ident() == self._thread)

    def _before(self, sender: str, headers: dict[str, Any], **how: Any) -> None:
        if self._is_run(sender, headers):
            # All workers get a broadcast under one task id, and only one could claim the run. So it leaves as
            # an ordinary call. Its run ends as `unclaimed`, so that no beat sends it again.
            broadcast = why_broadcast(self._app, how.get("exchange"), how.get("declare"))
            headers[HEADER] = None if broadcast else self._header | {"task_id": headers["id"]}
            send_locks.sign(self._app.tasks.get(sender), how["body"], headers)
            self.seen = self.seen._replace(
                task_id=headers["id"], queue=queue_of_message(**how), broadcast=broadcast
            )
        elif threading.get_ident() == self._thread:
            # With Celery's header and without ours, workers would report a beat without jobguard.
            headers.pop(BEAT_HEADER, None)
            if sender == self._task and not self.seen.further:
                self._before_further()
            self.seen = self.seen._replace(further=self.seen.further + (sender == self._task))

    def _after(self, sender: str, headers: dict[str, Any], **_: Any) -> None:
        if self.seen.task_id and headers.get("id") == self.seen.task_id:
            self.seen = self.seen._replace(has_left=True)
        elif threading.get_ident() == self._thread:
            left = self.seen.further_left + (sender == self._task)
            self.seen = self.seen._replace(other_task=self.seen.other_task or sender, further_left=left)


def why_broadcast(app: Any, exchange: Any, declare: Sequence[Any] | None) -> str:
    """Return the reason for the verdict if a message is a broadcast, or else "".

    `exchange` and `declare` are those of the signal `before_task_publish`.
    """
    name = getattr(exchange, "name", exchange)
    if not name:
        return ""
    bound = {
        queue.name: queue
        for queue in (*app.amqp.queues.values(), *(declare or ()))
        if (own_exchange := getattr(queue, "exchange", None))
        and (own_exchange.name, own_exchange.type) == (name, "fanout")
    }
    if not bound:
        return ""
    # On RabbitMQ, the workers that share a queue get a message once. Redis gives it to each of them.
    is_shared = len(bound) == 1 and not any(queue.auto_delete or queue.exclusive for queue in bound.values())
    if is_shared and app.connection_for_write().transport.driver_type != "redis":
        return ""
    return f"{BROADCAST} through the fanout exchange {name!r}, so each worker runs it as an ordinary call"
