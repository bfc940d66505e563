"""Recognise a message that the broker gives to several workers.

All of them get the same task id and header, so only one could claim the run. Such a message therefore leaves
without our header, as an ordinary call. Its run ends as `unclaimed`, so that no beat sends it again.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celery.signals import before_task_publish

from jobguard.runs.records.header import HEADER
from jobguard.runs.records.run import BROADCAST


def why_unguarded(app: Any, exchange: Any, declare: Sequence[Any] | None) -> str:
    """Return the reason for the verdict if a message is a broadcast, or else "".

    `exchange` and `declare` are those of the signal `before_task_publish`.
    """
    name = getattr(exchange, "name", exchange)
    if not name:
        return ""
    bound = {
        queue.name: queue
        for queue in (*app.amqp.queues.values(), *(declare or ()))
        if (its := getattr(queue, "exchange", None)) and (its.name, its.type) == (name, "fanout")
    }
    if not bound:
        return ""
    # On RabbitMQ, the workers that share a queue get a message once. Redis gives it to each of them.
    is_shared = len(bound) == 1 and not any(each.auto_delete or each.exclusive for each in bound.values())
    if is_shared and app.connection_for_write().transport.driver_type != "redis":
        return ""
    return f"{BROADCAST} through the fanout exchange {name!r}, so each worker runs it as an ordinary call"


@contextmanager
def unguarded_if_broadcast(app: Any, header: dict[str, Any]) -> Iterator[list[str]]:
    """Clear `header` in a broadcast that is published meanwhile. The list then has the reason."""
    found: list[str] = []

    def look(headers: dict[str, Any], exchange: Any = None, declare: Any = None, **_: Any) -> None:
        is_ours = header.items() <= (headers.get(HEADER) or {}).items()
        if is_ours and (why := why_unguarded(app, exchange, declare)):
            headers[HEADER] = None
            found.append(why)

    before_task_publish.connect(look, weak=False)
    try:
        yield found
    finally:
        before_task_publish.disconnect(look)
