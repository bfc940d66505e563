"""Send remote-control requests on links that stay open, and wait for replies as long as the distance needs.

With a password and a round trip of 150 ms, a new connection to Redis takes two seconds. A beat has only seven
for a promise to the workers (beat/recover/promises.py), so it cannot connect for each request. A worker may
have to connect before it replies, so its reply can be that much later.

A reply may also be seconds late, and still count. If a request has an `on_late`, its link keeps listening
after the wait has ended. Whichever thread uses the link next passes the late replies on.

A firewall may forget an idle connection after four minutes, and tell neither end. So a link that was idle for
long is replaced, and a beat calls `keep_alive`. A firewall that restarts forgets all connections at once. So
the test before a request is brief, and leaves time for a new connection.
"""

import math
import os
import time
import uuid
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import Celery

from jobguard.celery import compat
from jobguard.celery.broker_link import BrokerLink, has_timed_out

LATE_MAX_S = 30.0
"""A late reply counts if it comes within this time after its request."""
SILENT_MAX_S = 5.0
"""A link that awaits late replies is replaced only if it has had no reply at all for this long."""

_IDLE_LINKS_MAX = 2
# A leader pings the workers each minute anyway, and so needs no further request.
_KEEP_ALIVE_S = 70.0
# For this long after their last reply, the workers may only be restarting.
_RESTART_S = 180.0
_LATER_MAX_S = 3.0
# On Redis, a longer wait could last twice as long as it was asked to.
_WAIT_S = 0.25
_GLANCE_S = 0.02


OnReply = Callable[[Any], None]


@dataclass(slots=True)
class _Request:
    """A request that still awaits `missing` replies, or any number of them if that is infinite."""

    on_reply: OnReply
    missing: float
    expires_at: float


class ControlLink:
    """A link for remote control, with its own queue for replies. Only one thread may use it at a time."""

    def __init__(self, app: Celery, node: str | None = None) -> None:
        self.link = BrokerLink(app, tests_briefly=True, node=node)
        self.answered_at = time.monotonic()
        self._reply_name = str(uuid.uuid4())
        # The requests are known by kombu's tickets.
        self._requests: dict[str, _Request] = {}
        # This reads the queue for replies, on the connection with the number `_consumes_on`.
        self._consumer: Any = None
        self._consumes_on = 0
        self._unanswered_since = math.inf

    @property
    def is_listening(self) -> bool:
        is_same_connection = (
            self.link.connection.connected and self._consumes_on == self.link.connections_made
        )
        return self._consumer is not None and is_same_connection

    def broadcast(self, app: Celery, command: str, on_late: OnReply | None = None, **how: Any) -> Any:
        """Do what `app.control.broadcast` does. `on_late` gets the replies that come after the wait."""
        began = time.monotonic()
        with self._distrusted_on_error():
            connection = self.link.open()
            # RabbitMQ would refuse the request while a frozen or blocked connection still owns the queue.
            # Redis keeps its name, because it may still be reading that queue for the last request.
            if connection.transport.driver_type == "amqp" and not self.is_listening:
                self._reply_name = str(uuid.uuid4())
                self._requests = {}
            if how.get("reply"):
                self._unanswered_since = min(self._unanswered_since, began)
            control = compat.own_control(app, self._reply_name, partial(self._collect, on_late))
            replies = control.broadcast(command, connection=connection, **how)
            if replies:
                self._note_reply()
            elif how.get("reply") and self._unanswered_since < math.inf:
                # The workers may be on another node.
                self.link.nodes.are_workers_in_doubt |= how["timeout"] > 0
                self._replace_if_silent()
        return replies

    def listen(self, wait_s: float) -> None:
        """Pass on the late replies that have come, or that come within `wait_s`."""
        until = time.monotonic() + wait_s
        if not self.is_listening:
            time.sleep(wait_s)
            return
        with self._distrusted_on_error():
            while (left_s := until - time.monotonic()) > 0:
                self._read(left_s)
            self._forget_finished()
            self._replace_if_silent()

    def stop_listening(self) -> None:
        """Await no more replies, and delete their queue, which Redis would keep."""
        self._requests = {}
        was_listening = self.is_listening
        consumer = self._consumer
        self._consumer = None
        if was_listening:
            consumer.cancel()
            consumer.channel.after_reply_message_received(consumer.queues[0].name)

    def close(self) -> None:
        # A connection that fails now is dropped anyway.
        with suppress(Exception):
            self.stop_listening()
        self.link.drop()

    @contextmanager
    def _distrusted_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.link.distrust()
            raise

    def _note_reply(self) -> None:
        self.answered_at = time.monotonic()
        self._unanswered_since = math.inf
        self.link.note_answer()

    def _replace_if_silent(self) -> None:
        """Replace the connection, which a firewall may have forgotten, unless replies may only be late."""
        silent_s = time.monotonic() - self._unanswered_since
        patience_s = SILENT_MAX_S + self._later_s() if self._requests else 0.0
        if silent_s >= patience_s and not (self._requests and self._has_unread_reply()):
            self.link.nodes.are_workers_in_doubt = True
            self._unanswered_since = math.inf
            self.stop_listening()
            self.link.distrust()

    def _has_unread_reply(self) -> bool:
        """No thread may have listened when a reply came, and a glance does not reach a distant broker."""
        until = time.monotonic() + _WAIT_S + self._later_s()
        while self._unanswered_since < math.inf and (left_s := until - time.monotonic()) > 0:
            self._read(left_s)
        return self._unanswered_since == math.inf

    def _later_s(self) -> float:
        return min(self.link.connect_s, _LATER_MAX_S)

    def _collect(
        self,
        on_late: OnReply | None,
        mailbox: Any,
        ticket: str,
        *,
        limit: int | None,
        timeout: float,
        channel: Any,
        **_: object,
    ) -> list[Any]:
        """Return `limit` replies, or else those that come before there is a pause of `timeout`."""
        replies = []
        until = time.monotonic() + (timeout and timeout + self._later_s())

        def note(body: Any) -> None:
            nonlocal until
            replies.append(body)
            until = max(until if limit else 0.0, time.monotonic() + timeout)

        request = self._requests[ticket] = _Request(note, limit or math.inf, time.monotonic() + LATE_MAX_S)
        try:
            self._consume(mailbox, channel)
            while request.missing > 0 and (left_s := until - time.monotonic()) > 0:
                self._read(left_s)
        finally:
            if on_late:
                request.on_reply = on_late
            else:
                del self._requests[ticket]
        self._forget_finished()
        return replies

    def _consume(self, mailbox: Any, channel: Any) -> None:
        if self.is_listening:
            return
        options = {"accept": mailbox.accept, "no_ack": True, "auto_declare": False}
        queues = [mailbox.reply_queue]
        consumer = self.link.connection.Consumer(queues, channel, callbacks=[self._on_message], **options)
        consumer.consume()
        self._consumer = consumer
        self._consumes_on = self.link.connections_made

    def _read(self, wait_s: float) -> None:
        with suppress(TimeoutError):
            self.link.connection.drain_events(timeout=min(wait_s, _WAIT_S))

    def _on_message(self, body: Any, message: Any) -> None:
        self._note_reply()
        request = self._requests.get(message.headers.get("ticket"))
        if request and request.missing > 0:
            request.missing -= 1
            request.on_reply(body)

    def _forget_finished(self) -> None:
        now = time.monotonic()
        self._requests = {
            ticket: request
            for ticket, request in self._requests.items()
            if request.missing > 0 and now < request.expires_at
        }
        if not self._requests:
            self.stop_listening()


# A forked process has a new pid, and so leaves its parent's links alone.
_idle: dict[int, weakref.WeakKeyDictionary[Celery, deque[ControlLink]]] = {}


@contextmanager
def borrowed(app: Celery) -> Iterator[ControlLink]:
    """Lend the link that was used last, or a new one, to a `with` block."""
    idle = _idle_links(app)
    try:
        control = idle.pop()
    except IndexError:
        control = ControlLink(app)
    if control.link.may_be_forgotten:
        control.link.drop()
    try:
        yield control
    finally:
        control.link.note_use()
        if len(idle) >= _IDLE_LINKS_MAX:
            control.close()
        else:
            idle.append(control)


def broadcast(app: Celery, command: str, **how: Any) -> Any:
    """Do what `ControlLink.broadcast` does, on a connection that fails over and has timeouts."""
    with borrowed(app) as control:
        return broadcast_on(control, app, command, **how)


def broadcast_on(control: ControlLink, app: Celery, command: str, **how: Any) -> Any:
    """Broadcast on a borrowed link, and once more if its connection turns out to be closed."""
    was_open = control.link.connection.connected
    try:
        return control.broadcast(app, command, **how)
    except Exception as error:
        # Redis reads replies on a second connection, which the server may have closed while it was idle.
        if not was_open or has_timed_out(error):
            raise
        return control.broadcast(app, command, **how)


def read_late_replies(app: Celery) -> None:
    """Pass on the late replies of idle links, and end their expired requests. Call this every few seconds."""
    idle = _idle_links(app)
    for control in idle.copy():
        if not control.is_listening:
            continue
        try:
            idle.remove(control)
        # Another thread has just borrowed the link.
        except ValueError, IndexError:
            continue
        try:
            control.listen(_GLANCE_S)
        finally:
            idle.append(control)


def keep_alive(app: Celery) -> None:
    """Ping the workers if the next request's link is closed or long idle. Call this every few seconds.

    A link is closed after a request without a reply, as when a beat starts before the workers. If they stay
    away, it is no longer reopened early.
    """
    if not (idle := _idle_links(app).copy()):
        return
    control = idle[-1]
    unanswered_s = time.monotonic() - control.answered_at
    expects_workers = not control.link.connection.connected and unanswered_s < _RESTART_S
    if expects_workers or control.link.idle_s >= _KEEP_ALIVE_S:
        # Redis reads replies on a second connection, which only a request with a reply uses.
        # Do not wait for it, because a promise may need the link meanwhile.
        broadcast(app, "ping", reply=True, timeout=0, on_late=lambda _: None)


def _idle_links(app: Celery) -> deque[ControlLink]:
    by_app = _idle.setdefault(os.getpid(), weakref.WeakKeyDictionary())
    new: deque[ControlLink] = deque()
    idle = by_app.setdefault(app, new)
    if idle is new:
        # A process that ends must not wait for a frozen broker.
        weakref.finalize(app, _drop_all, idle, os.getpid()).atexit = False
    return idle


def _drop_all(links: deque[ControlLink], pid: int) -> None:
    while links and pid == os.getpid():
        links.pop().link.drop()
