"""Stand in for the HTTP connection to a node, so that the client need not know that it talks to a database.

A channel has no connection of its own. It borrows one for each request. A watch asks for new changes again
and again: soon after a change, then four times a second, and once a second if nothing has happened for long.
That needs no connection for LISTEN, and works through a pooler.

The watches of a process share their polls. Any answer shows that the store has not changed at all. If it has,
one watch asks for the others too, and only those whose keys have changed ask for themselves.
"""

import threading
import time
from collections.abc import Callable
from itertools import islice
from random import SystemRandom
from typing import NamedTuple

from msgspec.structs import asdict, replace

from jobguard.errors import ServerError
from jobguard.etcd import wire
from jobguard.etcd.http import AnswerLost, HttpAnswer, NotConnected
from jobguard.postgres.database import shared_database
from jobguard.postgres.facts import SERVER_PATH
from jobguard.postgres.link import parameters_of
from jobguard.postgres.requests import checked
from jobguard.system.struct_types import build_decoders
from jobguard.system.threads import is_half_green

POLL_FIRST_S = 0.01
# After a change the watch pauses this long, so that a burst comes in batches.
POLL_AGAIN_S = 0.05
POLL_SOON_S = 0.25
POLL_MAX_S = 1.0
# A watch may be late by this share of the time for which it has seen no change.
_PATIENCE = 1 / 20
_POLL_TIMEOUT_S = 2.0
_OTHERS_MAX = 100
# A watch gets this empty message, because after a silence it would check whether the database is up.
_NO_NEWS = wire.result_line(b"{}")


class _Poll(wire.WatchCreateRequest, frozen=True):
    others: tuple[wire.WatchCreateRequest, ...] = ()


class _Polled(wire.WatchResponse, frozen=True):
    # These are the positions in the poll's `others` of the watches whose keys have not changed.
    unchanged: frozenset[int] = frozenset()


class _Report(NamedTuple):
    """What the poll of another watch has found out about this one.

    `progress` is None if the keys of this watch have changed.
    """

    watched: wire.WatchCreateRequest
    at: float
    progress: wire.WatchResponse | None


build_decoders(_Polled)


def next_pause_s(last_s: float, quiet_s: float) -> float:
    """Return the pause between two polls of a watch whose keys have not changed for `quiet_s` seconds."""
    return min(max(2 * last_s, POLL_FIRST_S), max(POLL_SOON_S, _PATIENCE * quiet_s), POLL_MAX_S)


class Channel:
    """The way of one client or watch to the database. It has the methods of `http.Connection`."""

    def __init__(self, url: str, credentials: Callable[[], tuple[str, str] | None], deadline: float) -> None:
        """Connect, unless this process has a connection. Raises NotConnected."""
        self._url = url
        self._credentials = credentials
        self._login = credentials()
        self._has_failed = False
        self._parameters = parameters_of(url, self._login)
        self._database = shared_database(url, self._parameters)
        self._interrupted = threading.Event()
        self._watched = wire.WatchCreateRequest()
        self._polled_at = 0.0
        self._pause_s = 0.0
        self._changed_at = time.monotonic()
        # This is the only attribute that the polls of other threads set.
        self._report: _Report | None = None
        # The pace varies, so that one watch asks first, and the others wake after it.
        self._pace = SystemRandom().uniform(0.8, 1.0)
        self.reusable = True
        self._database.users.add(self)
        try:
            self._database.connect(self._parameters, deadline)
        except NotConnected as error:
            error.args = (f"{url}: {error}",)
            raise

    def still_open(self) -> bool:
        """Whether the password is still the same. After a failure, its file is read again."""
        has_failed = self._has_failed
        self._has_failed = False
        return not has_failed or self._credentials() == self._login

    def exchange(self, request: bytes, deadline: float) -> HttpAnswer:
        """Send a request and return its answer. Raises AnswerLost, or NotConnected if nothing was done."""
        path, _, body = request.partition(b" ")
        try:
            if path.decode() == SERVER_PATH:
                return HttpAnswer(200, b"", self._database.describe_server(self._parameters, deadline))
            asked = checked(path.decode(), body)
            answer = self._database.ask(self._parameters, asked, deadline)
        except ServerError as refusal:
            return HttpAnswer(400, b"", wire.encode(wire.ErrorBody(code=refusal.code, message=refusal.text)))
        except NotConnected as error:
            self._has_failed = True
            error.args = (f"{self._url}: {error}",)
            raise
        if asked.txn:
            return answer._replace(body=asked.txn.answer(answer.body))
        return answer._replace(body=wire.result_line(answer.body)) if path.endswith(b"/keepalive") else answer

    def open_stream(self, request: bytes, deadline: float) -> HttpAnswer | None:
        """Begin a watch, whose messages `chunk` then returns."""
        watched = wire.decode(request.partition(b" ")[2], wire.WatchRequest).create_request
        assert watched is not None
        self._watched = watched
        return None

    def chunk(self, deadline: float) -> bytes | None:
        """Return the next message of the watch, or None after `interrupt`. Raises TimeoutError or AnswerLost.

        A message without events says that nothing has changed up to its revision.
        """
        due = self._polled_at + self._pause_s * self._pace
        try:
            self._database.waiting_watches.add(self)
            if self._is_interrupted_within(max(min(due, deadline) - time.monotonic(), 0.0)):
                return None
        finally:
            self._database.waiting_watches.discard(self)
        if due > max(deadline, time.monotonic()):
            raise TimeoutError("timed out")
        self._pause_s = next_pause_s(self._pause_s, time.monotonic() - self._changed_at)
        seen = self._database.seen
        report = self._report
        if self._polled_at and seen.at > self._polled_at and seen.revision < self._watched.start_revision:
            # Another request of this process has found nothing new since the last poll.
            self._polled_at = seen.at
            return _NO_NEWS
        if report and report.at > self._polled_at and report.watched is self._watched and report.progress:
            self._polled_at = report.at
            self._advance(report.progress.revision)
            return wire.stream_line(report.progress)
        return self._poll()

    def _is_interrupted_within(self, seconds: float) -> bool:
        if not is_half_green():
            return self._interrupted.wait(seconds)
        # Waiting for the event would stop all other greenlets.
        time.sleep(seconds)
        return self._interrupted.is_set()

    def _poll(self) -> bytes:
        asked = time.monotonic()
        seen = self._database.seen
        behind = (
            watch
            for watch in tuple(self._database.waiting_watches)
            if watch._needs_report(seen.revision, asked)
        )
        others = [(watch, watch._watched) for watch in islice(behind, _OTHERS_MAX)]
        request = _Poll(**asdict(self._watched), others=tuple(watched for _, watched in others))
        try:
            answer = self.exchange(b"/v3/watch " + wire.encode(request), asked + _POLL_TIMEOUT_S)
        except NotConnected as error:
            raise AnswerLost(str(error).removeprefix(f"{self._url}: ")) from None
        self._polled_at = time.monotonic()
        if answer.status != 200:
            code, text = wire.read_error(answer.body)
            return wire.error_line(wire.StreamError(code=code, message=text))
        message = wire.decode(answer.body, _Polled)
        progress = wire.WatchResponse(header=message.header)
        for number, (other, watched) in enumerate(others):
            other._report = _Report(watched, asked, progress if number in message.unchanged else None)
        reached = message.revision
        if message.events and (last := message.events[-1].kv):
            reached = last.mod_revision
            self._pause_s = POLL_AGAIN_S
            self._changed_at = self._polled_at
        self._advance(reached)
        return wire.result_line(answer.body)

    def _needs_report(self, revision: int, now: float) -> bool:
        """Whether this watch would have to poll, although another watch of its process is about to."""
        report = self._report
        if report and report.at > self._polled_at and now < report.at + self._pause_s / 2:
            return False
        return self._watched.start_revision <= revision

    def _advance(self, reached: int) -> None:
        start = wire.int64(max(reached + 1, self._watched.start_revision))
        self._watched = replace(self._watched, start_revision=start)

    def interrupt(self) -> None:
        """Make a `chunk` in another thread end."""
        self._interrupted.set()

    def close(self) -> None:
        """Close the process's idle connections, if no other client or watch uses them."""
        self._database.users.discard(self)
        if not self._database.users:
            self._database.pool.close_idle()
