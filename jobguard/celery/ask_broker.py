"""Ask the broker whether it is up and how long a queue is, and say how it treats waiting messages."""

from bisect import bisect
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError
from kombu.transport import virtual

from jobguard.celery.broker_link import BrokerLink, broker_kind

_VISIBILITY_S = {"sqs": 1800.0, "amqp": 0.0}
_REDIS_VISIBILITY_S = 3600.0


def connection_error(app: Celery) -> Exception | None:
    """Return why a new connection does not reach the broker, or None if the broker answers."""
    # With predefined queues, kombu calls SQS only to use one of them.
    predefined = (app.conf.broker_transport_options or {}).get("predefined_queues") or ()
    with closing(BrokerLink(app)) as link:
        try:
            connection = link.open()
        except Exception as error:  # noqa: BLE001 - a refused login is no connection error for kombu
            return error
        try:
            _length(connection, next(iter(predefined), None))
        except Exception as error:  # noqa: BLE001 - other errors are answers, such as a missing permission
            return error if isinstance(error, (OperationalError, *connection.connection_errors)) else None
    return None


def queue_lengths(app: Celery, queues: Iterable[str | None]) -> dict[str | None, int | None]:
    """Return how many messages wait in each queue, at any priority; None if the broker does not say."""
    with BrokerLink(app) as connection:
        return {queue: _length(connection, queue) for queue in queues}


def _length(connection: Any, queue: str | None) -> int | None:
    # Each queue gets its own channel, because RabbitMQ closes a channel after an error.
    with connection.channel() as channel:
        if queue is None:
            return None
        try:
            # Kombu's passive declaration finds no queue on Redis if the keys have a prefix.
            passive = not isinstance(channel, virtual.Channel)
            return int(channel.queue_declare(queue, passive=passive).message_count)
        except connection.connection_errors:
            raise
        except Exception as error:  # noqa: BLE001 - such as a missing permission, in each transport's words
            return 0 if getattr(error, "reply_code", None) == 404 else None


def redelivery_s(app: Celery, kind: str = "") -> float:
    """Return how long the broker takes to deliver the unacknowledged messages of a dead worker again."""
    default = _VISIBILITY_S.get(kind or broker_kind(app), _REDIS_VISIBILITY_S)
    # Kombu reads the timeout only from the transport options.
    chosen = (app.conf.broker_transport_options or {}).get("visibility_timeout")
    return default and float(chosen or default)


def urgency(app: Celery, queue: str) -> Callable[[int], int]:
    """Return a function that ranks the priorities of a queue. A higher rank is delivered first."""
    kind = broker_kind(app)
    declared = app.amqp.queues.get(queue)
    if kind == "redis":
        steps = (app.conf.broker_transport_options or {}).get("priority_steps", (0, 3, 6, 9))
        return lambda priority: -bisect(steps, priority)
    if kind != "amqp" or declared is None:
        return lambda _: 0
    arguments = declared.queue_arguments or {}
    if arguments.get("x-queue-type") == "quorum":
        return lambda priority: priority
    highest = int(declared.max_priority or arguments.get("x-max-priority") or 0)
    return lambda priority: min(priority, highest)
