"""Open jobguard's own connections to the broker."""

from typing import Any

from celery import Celery

_BROKER_ANSWER_S = 5.0
# These are the transport options that limit a wait. The client of SQS has limits by default.
_TIMEOUTS = {"redis": ("socket_timeout", "socket_connect_timeout"), "amqp": ("read_timeout", "write_timeout")}


def connection_with_timeouts(app: Celery) -> Any:
    """Return an unopened connection that gives up on a silent broker. The app's own timeouts come first."""
    chosen = app.conf.broker_transport_options or {}
    timeouts = {name: chosen.get(name) or _BROKER_ANSWER_S for name in _TIMEOUTS.get(broker_kind(app), ())}
    return app.connection_for_write(transport_options=timeouts)


def broker_kind(app: Celery) -> str:
    """Return kombu's name for the kind of the app's broker, such as "redis", "amqp" or "sqs"."""
    with app.connection_for_write() as connection:
        return str(connection.transport.driver_type)
