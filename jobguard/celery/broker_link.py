"""Open jobguard's own connections to the broker, and replace them when a node fails.

Say that `broker_url` lists three nodes, and the first one freezes. A link gives up on it after some seconds,
and connects to the second. From then on, all links of this process begin with the second.

Kombu's own failover and retries are switched off. They begin with the first URL, and wait for a frozen node
to confirm that its connection is closed. For remote control, they never give up.

Invariant: no other module connects to the broker.
Invariant: a node that does not answer a link's request is given up in time, unless the link `is_patient`.
"""

import math
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count, islice
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from jobguard.celery import compat

BROKER_ANSWER_S = 5.0
# These are the transport options that limit a wait. The client of SQS has limits by default.
_TIMEOUTS = {"redis": ("socket_timeout", "socket_connect_timeout"), "amqp": ("read_timeout", "write_timeout")}

_TRUSTED_S = 1.0
"""A connection is tested before use if its last test is older. A message is in doubt once it is written to a
silent node, and without confirmations, it would even count as sent.
"""

# Nodes are tried by the rank of their URLs, the lowest first. That is 0 until a node has worked or failed.
# A success moves a node to the front, and a failure to the back.
_ranks: dict[str, int] = {}
_events = count(1)


class BrokerBlocked(OperationalError):
    """RabbitMQ answers, but reads no messages. Its alarms concern all nodes, so only waiting helps."""

    def __init__(self) -> None:
        super().__init__("RabbitMQ accepts no messages, because it has a memory or disk alarm")


class BrokerLink:
    """Keeps one kombu `connection` attached to a node that works. Only one thread may use it.

    A `with` block opens the link, and gets the connection. A link that `reads` goes to `broker_read_url`. If
    it `is_patient`, it has only the app's own timeouts.
    """

    def __init__(self, app: Celery, *, reads: bool = False, is_patient: bool = False) -> None:
        create = app.connection_for_read if reads else app.connection_for_write
        self.connection = connection = create()
        self._is_amqp = connection.transport.driver_name == "py-amqp"
        self._urls = _urls_of(connection)
        self._url = self._urls[0]
        self._tested_at = -math.inf
        self._is_blocked = False
        options = connection.transport_options
        if not is_patient:
            options |= _limits(connection.transport.driver_type, options)
        if self._is_amqp:
            options["on_blocked"] = partial(self._note_blocked, True)
            options["on_unblocked"] = partial(self._note_blocked, False)
        # Discard the transport, which has read the options already.
        self._drop()
        compat.replace_retries(connection, self._with_second_try)

    def __enter__(self) -> Any:
        return self.open()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self._drop()
        self.close()

    def open(self, wait_s: float = 0.0) -> Any:
        """Return the connection, attached to a node that answers. Raises the last node's error if none does.

        Each node is tried once, or again and again for `wait_s`.
        """
        if not (self.connection.connected and self._still_works()):
            self._drop()
        if self._is_blocked:
            raise BrokerBlocked
        until = time.monotonic() + wait_s
        while not self.connection.connected:
            try:
                self._connect()
            except OperationalError:
                if time.monotonic() >= until:
                    raise
                time.sleep(1.0)
        return self.connection

    def close(self) -> None:
        self.connection.release()

    def distrust(self) -> None:
        """Let the next `open` make a new connection, because a request has got no answer."""
        # Keep a blocked connection, because RabbitMQ says on it when the alarm is over.
        if not self._is_blocked:
            self._drop()

    # --- choosing a node ---

    def _connect(self) -> None:
        *others, last = sorted(self._urls, key=lambda url: _ranks.get(url, 0))
        for url in others:
            # Even a refused login may concern only this node.
            with suppress(Exception):
                self._connect_to(url)
                return
        self._connect_to(last)

    def _connect_to(self, url: str) -> None:
        connection = self.connection
        self._drop()
        if url != self._url:
            connection.switch(url)
            self._url = url
        try:
            connection.ensure_connection(max_retries=0)
            # Under gevent, the transport option alone has no effect.
            if self._is_amqp and (timeout_s := connection.transport_options.get("read_timeout")):
                connection.connection.sock.settimeout(timeout_s)
        except Exception:
            _ranks[url] = next(_events)
            raise
        _ranks[url] = -next(_events)
        self._tested_at = time.monotonic()

    def _drop(self) -> None:
        """Close the connection without waiting for the node."""
        self._is_blocked = False
        # Kombu makes this argument the default of all new sockets for a moment.
        self.connection.collect(socket.getdefaulttimeout())

    # --- noticing that a node has failed ---

    def _note_blocked(self, is_blocked: bool, *_reason: object) -> None:
        self._is_blocked = is_blocked

    def _still_works(self) -> bool:
        if time.monotonic() - self._tested_at < _TRUSTED_S and not self._is_blocked:
            return True
        try:
            if self._is_amqp:
                self._test_amqp()
            elif acquire := getattr(self.connection.default_channel, "conn_or_acquire", None):
                with acquire() as redis:
                    redis.ping()
        except Exception:  # noqa: BLE001 - a new connection shows whether the error lasts
            return False
        self._tested_at = time.monotonic()
        return True

    def _test_amqp(self) -> None:
        connection = self.connection
        # Read the notices of an alarm's beginning and end, and confirmations that came too late.
        with suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0)
        if not self._is_blocked:
            connection.channel().close()
            return
        # A blocked connection gets no answers, so only another one shows whether the node still lives.
        with connection.clone() as other:
            other.ensure_connection(max_retries=0)

    def _with_second_try(self, user: Any, request: Callable[..., Any], **policy: Any) -> Callable[..., Any]:
        """Wrap a request of a producer or a queue, in place of kombu's `Connection.ensure`."""
        connection = self.connection
        recoverable = (*connection.recoverable_connection_errors, *connection.recoverable_channel_errors)
        retried = (OperationalError, *(policy.get("retry_errors") or ()))

        def try_once(*args: Any, **kwargs: Any) -> Any:
            try:
                return request(*args, **kwargs)
            except recoverable as error:
                if self._is_blocked:
                    raise BrokerBlocked from error
                if isinstance(error, connection.connection_errors) or _is_from_replica(error):
                    _ranks[self._url] = next(_events)
                    self._drop()
                raise OperationalError(str(error) or type(error).__name__) from error

        def try_twice(*args: Any, **kwargs: Any) -> Any:
            try:
                return try_once(*args, **kwargs)
            except retried:
                user.revive(self.open().default_channel)
                return try_once(*args, **kwargs)

        # A producer declares its queue within its own request, which gets the second try. A question has no
        # policy, and is not repeated, because its answers would be read from the old connection.
        sends_task = isinstance(user, Producer) and bool(policy)
        return try_twice if sends_task and policy.get("max_retries") != 0 else try_once


def _urls_of(connection: Any) -> list[str]:
    """Return the URLs of all nodes, in the order of `broker_failover_strategy`. A lone node's is empty."""
    urls = connection.alt
    # Sentinel's URLs are not nodes of the broker, and its client tries them all by itself.
    if not urls or connection.transport_cls == "sentinel":
        return [""]
    return list(dict.fromkeys([urls[0], *islice(connection.cycle, len(urls)), *urls]))


def _limits(kind: str, chosen: dict[str, Any]) -> dict[str, Any]:
    """Return the transport options that keep waits short. The app's `chosen` timeouts come first."""
    limits: dict[str, Any] = {name: chosen.get(name) or BROKER_ANSWER_S for name in _TIMEOUTS.get(kind, ())}
    if kind == "redis":
        # If the sentinels have options of their own, such as a password, they inherit no timeouts.
        if chosen.get("sentinel_kwargs") is not None:
            limits["sentinel_kwargs"] = limits | chosen["sentinel_kwargs"]
        # Redis would look for a worker's answer for this long, although the question is over.
        limits["polling_interval"] = None
    return limits


def _is_from_replica(error: Exception) -> bool:
    # The package redis may not be installed.
    return type(error).__name__ == "ReadOnlyError"


def broker_kind(app: Celery) -> str:
    """Return kombu's name for the kind of the app's broker, such as "redis", "amqp" or "sqs"."""
    with app.connection_for_write() as connection:
        return str(connection.transport.driver_type)
