"""Send remote-control requests on links that stay open, and wait for replies as long as the distance needs.

With a password and a round trip of 150 ms, a new connection to Redis takes two seconds. A beat has only seven
for a promise to the workers (beat/recover/promises.py), so it cannot connect for each request. A worker may
have to connect before it replies, so its reply can be that much later.

A firewall may forget an idle connection after four minutes, and tell neither end. So a link that was idle for
long is replaced, and a beat calls `keep_alive`. A firewall that restarts forgets all connections at once. So
the test before a request is brief, and leaves time for a new connection.
"""

import os
import time
import uuid
import weakref
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any

from celery import Celery

from jobguard.celery import compat
from jobguard.celery.broker_link import BrokerLink, has_timed_out

_IDLE_LINKS_MAX = 2
# A leader pings the workers each minute anyway, and so needs no further request.
_KEEP_ALIVE_S = 70.0
# For this long after their last reply, the workers may only be restarting.
_RESTART_S = 180.0
_LATER_MAX_S = 3.0
# On Redis, a longer wait could last twice as long as it was asked to.
_WAIT_S = 0.25


class ControlLink:
    """A link for remote control, with its own queue for replies. Only one thread may use it at a time."""

    def __init__(self, app: Celery, node: str | None = None) -> None:
        self.link = BrokerLink(app, tests_briefly=True, node=node)
        self.answered_at = time.monotonic()
        self._reply_name = str(uuid.uuid4())

    def broadcast(self, app: Celery, command: str, **how: Any) -> Any:
        """Do what `app.control.broadcast` does."""
        try:
            connection = self.link.open()
            # RabbitMQ would refuse the request while a frozen or blocked connection still owns the queue.
            # Redis keeps its name, because it may still be reading that queue for the last request.
            if connection.transport.driver_type == "amqp":
                self._reply_name = str(uuid.uuid4())
            control = compat.own_control(app, self._reply_name, self._collect)
            replies = control.broadcast(command, connection=connection, **how)
        except BaseException:
            self.link.distrust()
            raise
        if replies:
            self.answered_at = time.monotonic()
        elif how.get("reply"):
            # The workers may be on another node, or a firewall has forgotten the connection for replies.
            self.link.nodes.are_workers_in_doubt = True
            self.link.distrust()
        return replies

    def _collect(
        self, mailbox: Any, ticket: str, *, limit: int | None, timeout: float, channel: Any, **_: object
    ) -> list[Any]:
        """Return `limit` replies, or else those that come before there is a pause of `timeout`."""
        replies = []
        later_s = min(self.link.connect_s, _LATER_MAX_S)
        until = time.monotonic() + timeout + later_s

        def note(body: Any, message: Any) -> None:
            nonlocal until
            # The queue may still have a reply to an earlier request.
            if message.headers.get("ticket", ticket) == ticket:
                replies.append(body)
                until = max(until if limit else 0.0, time.monotonic() + timeout)

        queue = mailbox.reply_queue
        options = {"accept": mailbox.accept, "no_ack": True, "auto_declare": False}
        with self.link.connection.Consumer([queue], channel, callbacks=[note], **options):
            while len(replies) != (limit or None) and (left_s := until - time.monotonic()) > 0:
                with suppress(TimeoutError):
                    self.link.connection.drain_events(timeout=min(left_s, _WAIT_S))
        channel.after_reply_message_received(queue.name)
        return replies


# A forked process has a new pid, and so leaves its parent's links alone.
_idle: dict[int, weakref.WeakKeyDictionary[Celery, deque[ControlLink]]] = {}


def broadcast(app: Celery, command: str, **how: Any) -> Any:
    """Do what `app.control.broadcast` does, on a connection that fails over and has timeouts."""
    idle = _idle_links(app)
    try:
        control = idle.pop()
    except IndexError:
        control = ControlLink(app)
    if control.link.may_be_forgotten:
        control.link.drop()
    request = partial(control.broadcast, app, command, **how)
    was_open = control.link.connection.connected
    try:
        return request()
    except Exception as error:
        # Redis reads replies on a second connection, which the server may have closed while it was idle.
        if not was_open or has_timed_out(error):
            raise
        return request()
    finally:
        control.link.note_use()
        if len(idle) >= _IDLE_LINKS_MAX:
            control.link.drop()
        else:
            idle.append(control)


def keep_alive(app: Celery, wait_s: float) -> None:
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
        broadcast(app, "ping", reply=True, timeout=wait_s)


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
