"""Answer a repeated request from memory, if the database confirms that nothing has changed.

An idle process asks the same questions again and again. As long as the store stays at one revision, they have
the same answers. So the process sends a poll instead, which is one small statement (sql/polls.sql). A poll
also renews a lease. If the store has changed after all, the request itself follows.

Invariant: an answer from memory is what the database would have answered when it confirmed the revision.
That was during the request, or during the `one_look` around it.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from jobguard.etcd import wire
from jobguard.postgres.requests import SqlRequest

STILL_S = 1.0
"""After a change, so much time passes without polls. In a busy store, each would be a wasted round trip."""
_BYTES_MAX = 2 << 20
_ANSWERS_MAX = 1000

# The statements of one message share a transaction. Each column's name and each row is traffic.
POLL = b"""\
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT WHERE set_config('statement_timeout', '%(timeout_ms)d', true) IS NULL;
SELECT jobguard.poll(%(version)d, %(edition)d, %(cluster)d, %(revision)d, %(witness)s, %(writes)s,
%(known)s) t""".replace(b"\n", b" ")

_look_began: ContextVar[float] = ContextVar("look_began", default=math.inf)


@contextmanager
def one_look() -> Iterator[None]:
    """Let this thread's reads share a poll. They see every write before the block, and the block's own."""
    outer = _look_began.set(time.monotonic())
    try:
        yield
    finally:
        _look_began.reset(outer)


class StoreState(NamedTuple):
    """A state of the store, as the header of an answer names it."""

    cluster_id: int = 0
    revision: int = 0
    term: int = 0

    def follows(self, other: StoreState) -> bool:
        return self.cluster_id != other.cluster_id or self > other


class KnownAnswers:
    """What a process has been answered at one position. Times are on the monotonic clock.

    It takes no lock, for the same reasons as the pool.
    """

    def __init__(self, position: StoreState, asked: float) -> None:
        self.position = position
        self._since = self._confirmed = asked
        self._answers: dict[tuple[str, bytes], bytes] = {}
        self._bytes = 0

    def note(self, request: SqlRequest, answer: bytes, position: StoreState, asked: float) -> None:
        """Keep the answer to a request that was sent when this object already existed.

        If the answer has the same position, the request has written nothing.
        """
        if position != self.position or not position.cluster_id:
            return
        self._confirmed = max(self._confirmed, asked)
        key = (request.kind, request.body)
        size = len(request.body) + len(answer)
        has_room = self._bytes + size <= _BYTES_MAX and len(self._answers) < _ANSWERS_MAX
        if has_room and key not in self._answers and _depends_only_on(position, request):
            self._answers[key] = answer
            self._bytes += size

    def without_poll(self, request: SqlRequest) -> bytes | None:
        """Return the answer to a read, if the position has been confirmed in this look."""
        if (began := _look_began.get()) == math.inf:
            return None
        if request.writes:
            _look_began.set(time.monotonic())
            return None
        return self._answers.get((request.kind, request.body)) if self._confirmed > began else None

    def poll_arguments(self, request: SqlRequest) -> bytes | None:
        """Return the last arguments of a poll that can take the request's place, or None if none can."""
        if not self.position.cluster_id or time.monotonic() < self._since + STILL_S:
            return None
        lease = _renewed_by(request)
        if not lease and (request.kind, request.body) not in self._answers:
            return None
        return b"%d, %d, %d, '%d'" % (*self.position, lease)

    def after_poll(self, request: SqlRequest, confirmation: bytes) -> bytes:
        """Return the answer to a request whose poll has confirmed the position."""
        now, _, ttl = confirmation.partition(b" ")
        if not ttl:
            # The kept answer has an old "now", but the later of two equal JSON keys counts.
            return b'%s,"now":%s}' % (self._answers[request.kind, request.body][:-1], now)
        header = b'{"cluster_id":%d,"member_id":1,"revision":%d,"raft_term":%d}' % self.position
        return b'{"ID":%d,"TTL":%s,"now":%s,"header":%s}' % (_renewed_by(request), ttl, now, header)


def _renewed_by(request: SqlRequest) -> int:
    return wire.decode(request.body, wire.LeaseKeepAliveRequest).ID if request.kind == "keepalive" else 0


def _depends_only_on(position: StoreState, request: SqlRequest) -> bool:
    """Leases change with time, and a past revision can be compacted, while the position stays the same."""
    if request.kind == "watch":
        return wire.decode(request.body, wire.WatchCreateRequest).start_revision > position.revision
    return request.kind in ("range", "txn", "transact", "list") and b'"revision"' not in request.body
