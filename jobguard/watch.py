"""Watch a key or a prefix: get every change once, in order, from a given revision on.

A watch survives reconnects and failovers. It raises Compacted if the store has compacted changes that it has
not sent yet. It also does if another cluster answers than before, or if the store was rolled back, because
the store then has other revisions.

A dead connection looks like a prefix that does not change. So after `IDLE` seconds without a message the node
must answer a linearizable read. If it hangs or has lost its quorum, the watch continues at the next node.

A `PulsedWatch` notices that sooner. A node of our own store makes such a read each second, once for all its
watchers, and then sends each a pulse. So a silence needs no further check.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, Self

import msgspec

from jobguard.errors import Compacted, ServerError
from jobguard.etcd import wire
from jobguard.etcd.client import EtcdClient, revisions_of
from jobguard.etcd.endpoints import AnnouncedNode, Node, Repeat, Transport, classify_error, read_error_answer
from jobguard.etcd.http import AnswerLost, NotConnected
from jobguard.etcd.login import DENIED, asks_for_new_token, needs_new_token
from jobguard.etcd.txn import prefix_end, to_bytes
from jobguard.etcd.wire import int64
from jobguard.system.forks import this_process

log = logging.getLogger("jobguard.watch")

IDLE = 10.0
NODE_TIMEOUT_S = 2.0
"""How many seconds a node has to open a watch, or to answer after a silence."""
PULSE_SILENCE_S = 3.5
"""A watch leaves its node after so long without a pulse. An election delays a pulse by about 1.5 s."""
# If all endpoints have failed, a watch waits this long for an announced member before it tries them again.
_MEMBER_WAIT_S = 0.5
# While etcd's members restart one by one, even a new token may be refused.
_LOGINS_MAX = 3


class Batch(NamedTuple):
    """Changes that came together, and the last one's revision. No revision is split between two batches."""

    revision: int
    events: tuple[wire.Event, ...]


class _Stream(NamedTuple):
    """The connection that serves a watch, with the lines read from it.

    `rest` is the start of a line whose end has not come yet, and `token` is the login token of the request.
    `pid` is the process that has opened the connection.
    """

    node: Node
    connection: Transport
    lines: deque[bytes]
    rest: list[bytes]
    token: str
    pid: int


class Watch:
    """Changes of one key, or of all keys with a prefix. Iterate over a watch, or call `poll`.

    With `start_revision` 0 it begins with the first change after the Watch was made. Any thread may close it.

    >>> with client.watch("servers/") as changes:
    ...     changes.poll(timeout=0) is None  # nothing has changed
    True
    """

    _ASKS_FOR_PULSE = False

    def __init__(
        self, client: EtcdClient, key: str | bytes, *, prefix: bool = True, start_revision: int = 0
    ) -> None:
        self._client = client
        self._key = to_bytes(key) or b"\0"
        self._range_end = prefix_end(to_bytes(key)) if prefix else b""
        self.next_revision = start_revision or client.range(self._key, count_only=True).revision + 1
        # `next_revision` belongs to this cluster. 0 stands for the first cluster that answers.
        self._cluster_id = client.known_cluster_id
        # After any later rollback, `next_revision` belongs to writes that are lost.
        self._rollback = revisions_of(client).rollback
        # This is the newest revision that the process had seen before it opened the stream.
        self._seen_before = 0
        self._stream: _Stream | None = None
        self._last_message_at = 0.0
        # Whether the node has promised a pulse on this stream.
        self._has_pulse = False
        # Until this time, a missing pulse is no reason to leave a node.
        self._patient_until = 0.0
        self._closed = threading.Event()
        self._reading = False
        # How often a new token was fetched since the last watch that succeeded.
        self._logins = 0
        # Whether a message has come on this stream.
        self._has_answered = False
        # Only the first failure since the last message is worth a line in the log.
        self._has_failed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[wire.Event]:
        while not self._closed.is_set():
            batch = self.poll(60.0)
            yield from batch.events if batch else ()

    def poll(self, timeout: float) -> Batch | None:
        """Return the next changes; None if none come in `timeout` seconds, or if the watch is closed.

        Raises Compacted if changes may be missing, or another ServerError if the store permanently refuses
        the watch. Either error closes the watch.
        """
        deadline = time.monotonic() + timeout
        # This thread sets `_reading` and then reads `_closed`, while `close()` does the opposite. So at least
        # one of them sees the other, and disconnects.
        self._reading = True
        try:
            while not self._closed.is_set():
                message = self._next_message(deadline)
                if message is None:
                    return None
                self._refuse_rollback()
                if (batch := self._handle(message)) is not None:
                    return batch
        except ServerError:
            self._closed.set()
            raise
        finally:
            self._reading = False
            if self._closed.is_set():
                self._disconnect()
        return None

    def close(self) -> None:
        """Close the watch. A thread that is waiting in `poll` returns at once."""
        self._closed.set()
        if (stream := self._stream) is not None and stream.pid == this_process():
            stream.connection.interrupt()
        if not self._reading:
            self._disconnect()

    # --- messages ---

    def _refuse_rollback(self) -> None:
        if revisions_of(self._client).rollback not in (None, self._rollback):
            raise Compacted

    def _handle(self, message: wire.WatchResponse) -> Batch | None:
        if message.cluster_id not in (0, self._cluster_id):
            if self._cluster_id:
                raise Compacted
            self._cluster_id = message.cluster_id
        if message.canceled:
            if message.compact_revision or "compacted" in message.cancel_reason:
                raise Compacted(message.compact_revision)
            if message.created:
                self._refused(message.cancel_reason)
                return None
            if self._stream is not None:
                self._leave(self._stream.node, message.cancel_reason or "the store ended the watch")
            return None
        revisions = revisions_of(self._client)
        revisions.note(message, revisions.mark(), is_linearizable=False)
        if message.events:
            last = message.events[-1].kv
            assert last is not None
            # Use the event's revision, because the header's may be ahead of events that are still to come.
            self.next_revision = last.mod_revision + 1
            return Batch(last.mod_revision, message.events)
        if message.created:
            self._logins = 0
            self._has_pulse = message.pulse
            if message.revision < self._seen_before and self._stream is not None:
                # This node lags, or the store was rolled back. Only a linearizable read can tell.
                self._check_node(self._stream)
        else:
            # A progress notice says that all changes up to its revision have been sent.
            self.next_revision = max(self.next_revision, message.revision + 1)
        return None

    def _next_message(self, deadline: float) -> wire.WatchResponse | None:
        while not self._closed.is_set():
            self._refuse_rollback()
            if self._stream is not None and self._is_outdated(self._stream):
                self._disconnect()
            stream = self._stream or self._connect(deadline)
            if stream is None:
                if time.monotonic() >= deadline:
                    return None
                continue
            # `close()` may have run during `_connect`, when it found no connection to interrupt.
            if self._closed.is_set():
                break
            try:
                if not stream.lines and not self._read(stream, min(deadline, self._silence_limit())):
                    self._leave(stream.node, "the store ended the stream")
                elif stream.lines:
                    message = self._parse(stream.lines.popleft())
                    self._note_answer(stream.node)
                    return message
            except TimeoutError:
                if time.monotonic() >= self._silence_limit():
                    self._after_silence(stream)
                elif time.monotonic() >= deadline:
                    return None
            except AnswerLost as error:
                self._leave(stream.node, str(error))
        return None

    def _note_answer(self, node: Node) -> None:
        # On PostgreSQL, opening a watch sends nothing, so only its first message proves that the node works.
        if not self._has_answered:
            node.worked()
        self._has_answered = True
        self._has_failed = False

    def _read(self, stream: _Stream, deadline: float) -> bool:
        """Wait for a chunk and split it into lines. Returns False at the end of the stream."""
        chunk = stream.connection.chunk(deadline)
        if chunk is None:
            return False
        self._last_message_at = time.monotonic()
        first, *more = chunk.split(b"\n")
        stream.rest.append(first)
        for line in more:
            stream.lines.append(b"".join(stream.rest))
            stream.rest[:] = [line]
        return True

    def _parse(self, line: bytes) -> wire.WatchResponse:
        try:
            message = wire.decode(line, wire.WatchLine)
        except msgspec.DecodeError as error:
            raise AnswerLost(f"a message that cannot be read: {error}") from error
        if message.result is not None:
            return message.result
        failure = message.error or wire.StreamError(message="an empty message")
        repeat, reason = classify_error(failure.number, failure.message)
        if repeat is Repeat.NEVER and not needs_new_token(failure.message):
            raise reason
        raise AnswerLost(str(reason))

    def _refused(self, reason: str) -> None:
        """Log in again after the store refused the watch. Raises ServerError if a new token cannot help."""
        stream = self._stream
        # Some stores report an expired token as a missing permission, so try again with a new token.
        denied = DENIED in reason
        if (
            stream is None
            or not (denied or needs_new_token(reason))
            or not self._log_in(stream.node, stream.token)
        ):
            raise ServerError(7, DENIED) if denied else ServerError(3, reason)
        self._disconnect()

    def _log_in(self, node: Node, refused: str) -> bool:
        """Get a new token after the store refused one. Returns whether to try the watch again.

        That is False if the client has no user, or if the watch was refused with several new tokens. Raises
        ServerError if the store refuses the login.
        """
        if node.login is None or self._logins == _LOGINS_MAX:
            return False
        self._logins += 1
        try:
            refusal = node.log_in(refused, time.monotonic() + max(NODE_TIMEOUT_S, self._client.timeout))
        except NotConnected as error:
            self._logins = 0
            self._leave(node, str(error))
            return True
        if refusal is not None:
            raise read_error_answer(refusal).error
        return True

    # --- nodes ---

    def _connect(self, deadline: float) -> _Stream | None:
        """Open the watch at the next node. Returns None if that failed, or if all nodes are in back-off."""
        node, pause = self._next_node(deadline)
        if pause > 0:
            self._closed.wait(min(pause, max(deadline - time.monotonic(), 0.0)))
            return None
        limit = time.monotonic() + NODE_TIMEOUT_S
        self._seen_before = revisions_of(self._client).mark().revision
        connection = None
        try:
            connection = node.dial(limit)
            token = node.login.token if node.login else ""
            request = node.endpoint.request("/v3/watch", self._request(), token)
            answer = connection.open_stream(request, limit)
        except (NotConnected, AnswerLost) as error:
            log.debug("watch: %s", error)
            node.failed()
            if connection is not None:
                connection.close()
            return None
        if answer is not None:
            connection.close()
            if asks_for_new_token(answer, token) and self._log_in(node, token):
                return None
            node.failed()
            repeat, reason = read_error_answer(answer)
            if repeat is Repeat.NEVER:
                raise reason
            return None
        self._last_message_at = time.monotonic()
        self._has_pulse = False
        self._has_answered = False
        self._stream = _Stream(node, connection, deque(), [], token, this_process())
        return self._stream

    def _next_node(self, deadline: float) -> tuple[Node, float]:
        """Return the node to try, and the pause before it. An attempt at a silent node would take seconds."""
        endpoints = self._client.endpoints
        if endpoints.detour and all(node.failures for node in endpoints.nodes):
            endpoints.detour.wait_for_member(min(deadline, time.monotonic() + _MEMBER_WAIT_S))
        return endpoints.next()

    def _is_outdated(self, stream: _Stream) -> bool:
        """Whether the stream is a parent process's, or is at an announced member that the client has left.

        After a restore, such a member may still serve the former store.
        """
        if stream.pid != this_process():
            return True
        return isinstance(stream.node, AnnouncedNode) and self._client.endpoints.next()[0] is not stream.node

    def _request(self) -> bytes:
        return wire.encode(
            wire.WatchRequest(
                create_request=wire.WatchCreateRequest(
                    key=self._key,
                    range_end=self._range_end,
                    start_revision=int64(self.next_revision),
                    progress_notify=True,
                    pulse=self._ASKS_FOR_PULSE,
                )
            )
        )

    def _silence_limit(self) -> float:
        """Return the time by which the next message must have come."""
        if self._has_pulse:
            return max(self._last_message_at + PULSE_SILENCE_S, self._patient_until)
        return self._last_message_at + IDLE

    def _after_silence(self, stream: _Stream) -> None:
        if self._has_pulse:
            # If all nodes are overloaded, reconnect no more often than a watch without a pulse would.
            self._patient_until = time.monotonic() + IDLE + NODE_TIMEOUT_S
            self._leave(stream.node, "its pulse has stopped")
        else:
            self._check_node(stream)

    def _check_node(self, stream: _Stream) -> None:
        """Go to the next node, unless this one answers a linearizable read."""
        request = wire.encode(wire.RangeRequest(key=self._key, count_only=True))
        revisions = revisions_of(self._client)
        before = revisions.mark()
        try:
            answer = stream.node.exchange("/v3/kv/range", request, time.monotonic() + NODE_TIMEOUT_S)
            reply = wire.decode(answer.body, wire.RangeResponse) if answer.status == 200 else None
        except (NotConnected, AnswerLost, msgspec.DecodeError) as error:
            self._leave(stream.node, str(error))
            return
        if reply is None:
            self._leave(stream.node, f"status {answer.status}")
        else:
            revisions.note(reply, before, is_linearizable=True)
        self._last_message_at = time.monotonic()

    def _leave(self, node: Node, why: str) -> None:
        if not self._closed.is_set():
            level = logging.DEBUG if self._has_failed else logging.INFO
            log.log(level, "watch: %s: %s; reconnecting", node.endpoint.url, why)
            self._has_failed = True
            node.failed()
        self._disconnect()

    def _disconnect(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            stream.connection.close()


class HintWatch(Watch):
    """A watch for changes that its owner would find anyway, only later. A silence costs it no request."""

    def _after_silence(self, stream: _Stream) -> None:
        self._last_message_at = time.monotonic()


class PulsedWatch(Watch):
    """A watch that asks for a pulse. With a store that sends none, it is an ordinary watch."""

    _ASKS_FOR_PULSE = True
