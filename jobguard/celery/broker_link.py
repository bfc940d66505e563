"""Open jobguard's own connections to the broker, and replace them when a node fails.

Say that `broker_url` lists three nodes, and the first one freezes. A link gives up on it after some seconds,
and connects to the second. broker_nodes.py has the order of the nodes.

Kombu's own failover and retries are switched off. They begin with the first URL, and wait for a frozen node
to confirm that its connection is closed. For remote control, they never give up.

Invariant: no other module connects to the broker.
Invariant: a node that does not answer a link's request is given up in time, unless the link `is_patient`.
"""

import math
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from jobguard.celery import compat
from jobguard.celery.broker_nodes import nodes_of

BROKER_ANSWER_S = 5.0
_IDLE_MAX_S = 100.0
"""A firewall may forget a connection that is idle for much longer, and tell neither end."""
# These are the transport options that limit a wait. The client of SQS has limits by default.
_TIMEOUTS = {"redis": ("socket_timeout", "socket_connect_timeout"), "amqp": ("read_timeout", "write_timeout")}

_TRUSTED_S = 1.0
"""A connection is tested before use if its last test is older. A message is in doubt once it is written to a
silent node, and without confirmations, it would even count as sent.
"""

_BRIEF_TEST_S = 1.0
# Each new connection asks the sentinels in turn, so a silent one must not take long.
_SENTINEL_ANSWER_S = 1.0
# A retry policy may ask for retries without end.
_RETRIES_MAX = 100


class BrokerBlocked(OperationalError):
    """RabbitMQ answers, but reads no messages. Its alarms concern all nodes, so only waiting helps."""

    def __init__(self) -> None:
        super().__init__("RabbitMQ accepts no messages, because it has a memory or disk alarm")


class BrokerLink:
    """Keeps one kombu `connection` attached to a node that works. Only one thread may use it.

    A `with` block opens the link, and gets the connection. A link that `reads` goes to `broker_read_url`. One
    with a `node` tries no other.

    Unless the app has timeouts of its own, a link waits `answer_s` for the node, by default five seconds. It
    gives a task's message one more try. If it `is_patient`, it has only the app's timeouts and retry policy.

    If it `tests_briefly`, it replaces an idle connection that is silent for a second, whatever its timeouts.

    An owner that keeps the link open calls `note_use`. The link then knows when it `may_be_forgotten`.
    """

    def __init__(
        self,
        app: Celery,
        *,
        reads: bool = False,
        is_patient: bool = False,
        answer_s: float = 0.0,
        tests_briefly: bool = False,
        node: str | None = None,
    ) -> None:
        create = app.connection_for_read if reads else app.connection_for_write
        self.connection = connection = create()
        self.nodes = nodes_of(connection)
        # This is how long the present connection took to open.
        self.connect_s = 0.0
        self.connections_made = 0
        self._is_amqp = connection.transport.driver_name == "py-amqp"
        self._is_patient = is_patient
        self._test_s = _BRIEF_TEST_S if tests_briefly else None
        self._only_node = node
        self._url = self.nodes.urls[0]
        self._tested_at = -math.inf
        self._used_at = -math.inf
        self._is_blocked = False
        options = connection.transport_options
        if not is_patient:
            options |= _limits(connection, answer_s or BROKER_ANSWER_S)
        if tests_briefly and connection.transport.driver_type == "redis":
            # Redis's client has a test of its own, which would wait for the app's timeout.
            options["health_check_interval"] = 0
        if self._is_amqp:
            options["on_blocked"] = partial(self._note_blocked, True)
            options["on_unblocked"] = partial(self._note_blocked, False)
        # Discard the transport, which has read the options already.
        self.drop()
        compat.replace_retries(connection, self._with_retries)

    def __enter__(self) -> Any:
        return self.open()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self.drop()
        self.close()

    def open(self, wait_s: float = 0.0) -> Any:
        """Return the connection, attached to a node that answers. Raises the last node's error if none does.

        Each node is tried once, or again and again for `wait_s`.
        """
        self.test()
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

    def test(self) -> bool:
        """Return whether the present connection can still be used. If not, drop it."""
        is_elsewhere = self._only_node is None and self.nodes.should_leave(self._url)
        if is_elsewhere or not (self.connection.connected and self._still_works()):
            self.drop()
        return bool(self.connection.connected)

    def close(self) -> None:
        self.connection.release()

    def distrust(self) -> None:
        """Let the next `open` make a new connection, because a request has got no answer."""
        if self._is_amqp and self.connection.connected:
            # An error only confirms the distrust.
            with suppress(Exception):
                self._read_notices()
        # Keep a blocked connection, because RabbitMQ says on it when the alarm is over.
        if not self._is_blocked:
            self.drop()

    # --- idle connections ---

    def note_use(self) -> None:
        self._used_at = time.monotonic()

    def note_answer(self) -> None:
        """Note that a request has got its reply, which spares the next one the test."""
        self._tested_at = time.monotonic()

    @property
    def idle_s(self) -> float:
        """The seconds since `note_use`, or infinity before its first call."""
        return time.monotonic() - self._used_at

    @property
    def may_be_forgotten(self) -> bool:
        """Whether a firewall may have forgotten the connection, so a test could only wait for its timeout."""
        return self.idle_s > _IDLE_MAX_S

    # --- choosing a node ---

    def _connect(self) -> None:
        if self._only_node is not None:
            self._connect_to(self._only_node)
            return
        errors = []
        for url in self.nodes.candidates():
            try:
                self._connect_to(url)
            except Exception as error:  # noqa: BLE001 - even a refused login may concern only this node
                errors.append(error)
            else:
                self.nodes.move_home(url)
                return
        raise errors[-1]

    def _connect_to(self, url: str) -> None:
        connection = self.connection
        self.drop()
        if url != self._url:
            connection.switch(url)
            self._url = url
        began = time.monotonic()
        try:
            connection.ensure_connection(max_retries=0)
            # Under gevent, the transport option alone has no effect.
            if self._is_amqp and (timeout_s := connection.transport_options.get("read_timeout")):
                connection.connection.sock.settimeout(timeout_s)
        except Exception as error:
            self.nodes.note_failure(url, has_stalled=has_timed_out(error))
            raise
        self.nodes.note_success(url)
        self._tested_at = time.monotonic()
        self.connect_s = self._tested_at - began
        self.connections_made += 1

    def drop(self) -> None:
        """Close the connection without waiting for the node."""
        self._is_blocked = False
        compat.abandon_read(self.connection)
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
                    self._test_redis(redis)
        except Exception:  # noqa: BLE001 - a new connection shows whether the error lasts
            return False
        self._tested_at = time.monotonic()
        return True

    def _test_redis(self, redis: Any) -> None:
        if self._test_s is None:
            redis.ping()
            return
        with redis.client() as client:
            client.connection.send_command("PING")
            if not client.connection.can_read(timeout=self._test_s):
                raise TimeoutError
            client.connection.read_response()

    def _read_notices(self) -> None:
        """Read the notices of an alarm's beginning and end, and confirmations that came too late."""
        with suppress(TimeoutError):
            while True:
                self.connection.drain_events(timeout=0)

    def _test_amqp(self) -> None:
        connection = self.connection
        self._read_notices()
        if not self._is_blocked:
            with connection.connection.transport.having_timeout(self._test_s):
                connection.channel().close()
            return
        # A blocked connection gets no answers, so only another one shows whether the node still lives.
        with connection.clone() as other:
            other.ensure_connection(max_retries=0)

    def _with_retries(self, user: Any, request: Callable[..., Any], **policy: Any) -> Callable[..., Any]:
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
                    self.nodes.note_failure(self._url, has_stalled=has_timed_out(error))
                    self.drop()
                raise OperationalError(str(error) or type(error).__name__) from error

        def try_repeatedly(*args: Any, **kwargs: Any) -> Any:
            pauses = retry_pauses(policy) if self._is_patient else iter([0.0])
            is_retry = False
            while True:
                try:
                    if is_retry:
                        user.revive(self.open().default_channel)
                    return try_once(*args, **kwargs)
                except retried:
                    if (pause_s := next(pauses, None)) is None:
                        raise
                time.sleep(pause_s)
                is_retry = True

        # A producer declares its queue within its own request, which gets the retries. A question has no
        # policy, and is not repeated, because its answers would be read from the old connection.
        sends_task = isinstance(user, Producer) and bool(policy)
        return try_repeatedly if sends_task and policy.get("max_retries") != 0 else try_once


def retry_pauses(policy: Mapping[str, Any]) -> Iterator[float]:
    """Yield the seconds to wait before each retry that a `task_publish_retry_policy` allows."""
    most = policy.get("max_retries")
    for retry in range(_RETRIES_MAX if most is None else min(most, _RETRIES_MAX)):
        pause_s = policy.get("interval_start", 1) + retry * policy.get("interval_step", 1)
        yield min(pause_s, policy.get("interval_max") or math.inf)


def has_timed_out(error: BaseException) -> bool:
    return any(isinstance(cause, TimeoutError) for cause in causes(error))


def causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _limits(connection: Any, answer_s: float) -> dict[str, Any]:
    """Return the transport options that limit each wait. The timeouts that the app has chosen come first."""
    kind = connection.transport.driver_type
    chosen = connection.transport_options
    limits: dict[str, Any] = {name: chosen.get(name) or answer_s for name in _TIMEOUTS.get(kind, ())}
    if connection.transport_cls == "sentinel":
        # By default, redis-py may retry a silent sentinel for 15 seconds before it asks the next.
        briefly = dict.fromkeys(_TIMEOUTS["redis"], _SENTINEL_ANSWER_S) | {"retry": None}
        limits["sentinel_kwargs"] = briefly | (chosen.get("sentinel_kwargs") or {})
    if kind == "redis":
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
