"""A contender's place in the queue for a lock, a semaphore or a leadership: one key on a lease.

The key is `<root>/<lease, in hex>/<nonce>`, and the nonce is a random name for this entry into the queue. The
contender's turn comes when no key under `<root>/` has a smaller create_revision. That revision is also its
fencing token, so tokens grow from holder to holder. For a semaphore, fewer than `most` keys may have one.

Each step takes so many round trips to the store:

    enter       1    Put the key, and read the two newest keys of the queue in the same transaction. The
                     second, if there is one, is the predecessor's. One more round trip grants a lease, unless
                     a released lock has left one.
    wait        ..   Watch until the predecessor's key is deleted. Then read this contender's key and the
                     one before it, because the predecessor may have left out of turn, and this contender's
                     own key may have gone with its lease. After a long wait, one more round trip writes since
                     when it holds.
    hold        ..   Look for the key after each renewal of the lease, because an operator may delete it.
    leave       1    Delete the key if its create_revision is still the token.

For a semaphore, the `most` keys before this one are read instead of one. Its turn cannot come while all of
them are there.

If an answer is lost, the identical transaction is sent again, and its failure branch shows whether the first
one had succeeded. If the outcome stays unknown, the lease is given up, so the key disappears with it.

Invariant: a key is recognised by its nonce and create_revision, never by its host, process or lease alone.
"""

import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Literal

import msgspec

from jobguard.errors import (
    Compacted,
    JobguardError,
    LeaseExpired,
    LeaseNotFound,
    OutcomeUnknown,
    Unavailable,
)
from jobguard.etcd import wire
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_none,
    delete_op,
    get_op,
    prefix_end,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, int64
from jobguard.session import (
    RELEASED,
    Session,
    State,
    borrow,
    give_back,
    hold_by,
    is_renewed,
    note_holder_knows,
)
from jobguard.watch import Watch

log = logging.getLogger("jobguard.lock")

Kind = Literal["lock", "election"]

_ROOT: dict[Kind, str] = {"lock": "locks", "election": "elections"}

_WATCH_MAX_S = 30.0
"""How long a waiter trusts its watch alone. Then it reads the queue, because etcd before 3.4.31 and 3.5.13
may lose an event when it compacts its history."""

SHORT_WAIT_S = 1.0
"""After a shorter wait, a holder's key still says when the wait began, which is exact enough for people."""

RECORD_TURN_S = 1.0
"""How long a new holder waits for the store to record since when it holds."""

_FORMER_MAX = 10
"""How many earlier keys of a contender may still be in the queue. The leases of older ones have expired."""


def root(client: EtcdClient, kind: Kind, name: str) -> str:
    """Return the path below which the contenders for `name` have their keys."""
    return client.key(_ROOT[kind], name)


class Contender(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of a contender's key, for people and the web UI.

    `since` is when it got its turn, or began to wait for it. If a task waits for its turn, `worker` is
    Celery's node name. `most` contenders may hold at the same time.
    """

    kind: Kind = "lock"
    name: str = ""
    host: str = ""
    pid: int = 0
    nonce: str = ""
    since: str = ""
    value: str = ""
    worker: str = ""
    most: int = 1

    @classmethod
    def ours(cls, kind: Kind, name: str, value: str = "", most: int = 1) -> Contender:
        """Describe this process as a contender, with a new random nonce."""
        return cls(
            kind=kind,
            name=name,
            host=socket.gethostname(),
            pid=os.getpid(),
            nonce=secrets.token_hex(8),
            since=_now(),
            value=value,
            most=most,
        )


class Place:
    """A contender's place in a queue, taken with `enter`. One thread waits; any thread may end the wait."""

    def __init__(
        self, client: EtcdClient, session: Session, root: str, key: str, contender: Contender | None = None
    ) -> None:
        self.client = client
        self.session = session
        self.key = key
        self._contender = contender or Contender()
        self.create_revision = 0
        # `create_revision` belongs to this cluster.
        self.cluster_id = 0
        self._range = (f"{root}/".encode(), prefix_end(f"{root}/"))
        self._most = self._contender.most
        # These are the nearest keys before this one, at most `_most`, as of the revision `_seen`.
        self._before: tuple[bytes, ...] = ()
        self._seen = 0
        self._cancelled = False
        # If the request to enter was sent twice, the first sending may still take effect.
        self._entered_twice = False
        # The first call of `leave` takes this mutex, and never releases it.
        self._leaving = threading.Lock()
        self._watch: Watch | None = None

    @property
    def guard(self) -> Compare:
        """A compare that is true while this place is in the queue."""
        return compare_created(self.key, self.create_revision)

    @property
    def _has_turn(self) -> bool:
        return len(self._before) < self._most

    @property
    def is_lost(self) -> bool:
        return self.session.state is State.LOST

    def report_loss(self) -> bool:
        """Return whether this place is lost, for a caller that passes the answer on to the holder."""
        if not self.is_lost:
            return False
        note_holder_knows(self.session)
        return True

    @property
    def why_lost(self) -> str:
        return RELEASED if self.session.why_lost == RELEASED else "its lease ended"

    @property
    def is_in_queue(self) -> bool:
        """Whether this place is still in the queue, as far as this process knows."""
        return not self._leaving.locked() and is_renewed(self.session)

    # --- entering ---

    @classmethod
    def enter(
        cls,
        client: EtcdClient,
        root: str,
        contender: Contender,
        ttl: float,
        *,
        only_if_free: bool = False,
        former: list[str] | None = None,
    ) -> Place | None:
        """Enter the queue by writing a key. Returns None if `only_if_free` and the queue is not empty.

        `former` lists keys that this contender may still have in the queue. The same transaction deletes
        them, or else the contender would wait for its own old lease to expire. `enter` updates the list for
        the next call.

        Raises Unavailable or OutcomeUnknown. If the new key was written after all, it disappears within the
        TTL.
        """
        former = [] if former is None else former
        while True:
            session = borrow(client, ttl)
            place = cls(client, session, root, f"{root}/{session.lease_id:x}/{contender.nonce}", contender)
            try:
                return place if place._enter(only_if_free, former) else None
            except LeaseNotFound:
                # The lease was a spare one, and an operator has revoked it.
                session.abandon()
            except BaseException:
                session.discard()
                raise

    def _enter(self, only_if_free: bool, former: list[str]) -> bool:
        compare = [compare_absent(self.key)]
        if only_if_free:
            compare.append(compare_none(*self._range))
        ours = self._put(self._contender)
        try:
            answer, self._entered_twice = self.client.txn_known(
                compare,
                (*map(delete_op, former), ours, self._newest_keys(self._most + 1)),
                (get_op(self.key),),
            )
        except OutcomeUnknown:
            # The key may still be written.
            former[:] = [*former[1 - _FORMER_MAX :], self.key]
            raise
        former[:] = [self.key]
        self._seen = answer.revision
        self.cluster_id = answer.cluster_id
        if answer.succeeded:
            *_writes, (own, *before) = ranges_read(answer)
            self._set_position(own, before)
            return True
        (own_keys,) = ranges_read(answer)
        # If the key exists, an earlier attempt has succeeded, and its answer was lost.
        if own_keys:
            self._set_position(own_keys[0], ())
            self._read_position(self.client.timeout)
            return True
        self._return_lease()
        return False

    def _set_position(self, own: KeyValue, before: Sequence[KeyValue]) -> None:
        self.create_revision = own.create_revision
        self._before = tuple(kv.key for kv in before)

    def _newest_keys(self, limit: int, older_than: int = 0) -> RequestOp:
        return RequestOp(
            request_range=wire.RangeRequest(
                key=self._range[0],
                range_end=self._range[1],
                sort_target="CREATE",
                sort_order="DESCEND",
                limit=int64(limit),
                keys_only=True,
                max_create_revision=int64(max(older_than - 1, 0)),
            )
        )

    # --- waiting ---

    def wait(self, deadline: float) -> bool:
        """Wait for this place's turn. Returns False at the deadline, or if cancelled. Raises LeaseExpired."""
        in_time = True
        began = time.monotonic()
        while not self._has_turn and in_time and not self._cancelled:
            in_time = self._wait_for_predecessor(deadline)
            if self._cancelled:
                break
            left = deadline - time.monotonic()
            # Read after the deadline too, because the turn may have come while this process did not run.
            try:
                self._read_position(min(self.client.timeout, max(left, 0.1)))
            except Unavailable as error:
                # The place stays in the queue as long as the lease lives.
                log.info("waiting for %s: %s", self.key, error)
        if not self._has_turn or self._cancelled:
            return False
        if time.monotonic() - began > SHORT_WAIT_S:
            self._record_turn()
        # The lease may have ended before the answer was read.
        self.session.check()
        hold_by(self.session, self.guard)
        return True

    def _record_turn(self) -> None:
        try:
            kept = self.update(since=_now(), timeout=min(self.client.timeout, RECORD_TURN_S))
        except JobguardError as error:
            # Only people read this time, so the turn does not depend on it.
            log.info("%s says when its wait began, not since when it holds: %s", self.key, error)
        else:
            if not kept:
                raise self._gone()

    def _gone(self) -> LeaseExpired:
        return LeaseExpired(f"{self.key} is gone: its lease ended, or an operator released it")

    def update(self, *, timeout: float | None = None, **changed: str) -> bool:
        """Change fields of the contender under this place's key. Returns False if the key is gone."""
        contender = msgspec.structs.replace(self._contender, **changed)
        answer = self.client.txn((self.guard,), (self._put(contender),), timeout=timeout)
        if answer.succeeded:
            self._contender = contender
        return answer.succeeded

    def _put(self, contender: Contender) -> RequestOp:
        return put_op(self.key, msgspec.json.encode(contender), self.session.lease_id)

    def _wait_for_predecessor(self, deadline: float) -> bool:
        """Wait until a predecessor may have left, or until cancelled. Returns False at the deadline."""
        alone = len(self._before) == 1
        watched = self._before[0] if alone else self._range[0]

        def is_cancelled() -> bool:
            if not self._cancelled:
                self.session.check()
            return self._cancelled

        with Watch(self.client, watched, prefix=not alone, start_revision=self._seen + 1) as watch:
            self._watch = watch
            return wait_in_queue(
                watch, self._before, self._most, deadline, is_cancelled, self.session.ttl / 3
            )

    def _read_position(self, timeout: float) -> None:
        """Read which keys are before this place's own. Raises LeaseExpired if the place's own key is gone."""
        answer = self.client.txn(
            (),
            (get_op(self.key), self._newest_keys(self._most, older_than=self.create_revision)),
            timeout=timeout,
        )
        own, before = ranges_read(answer)
        if not own or own[0].create_revision != self.create_revision:
            raise self._gone()
        self._seen = answer.revision
        self._set_position(own[0], before)

    def cancel(self) -> None:
        """Make `wait` return False at once."""
        # A signal handler may call this while the same thread is in `close`, which takes a lock: close only
        # once.
        if not self._cancelled:
            self._cancelled = True
            if (watch := self._watch) is not None:
                watch.close()

    # --- leaving ---

    def leave(self, timeout: float | None = None) -> bool:
        """Delete this place's key. Returns False if it was already gone. A second call does nothing.

        If the store does not answer, this raises Unavailable or OutcomeUnknown, and the key disappears within
        the TTL. But if the lease had ended before, the place counts as gone.
        """
        if not self._leaving.acquire(blocking=False):
            return True
        hold_by(self.session, None)
        held = not self.is_lost
        over = not self.session.may_recover()
        try:
            answer = self.client.txn_known((self.guard,), (delete_op(self.key),), timeout=timeout)
        except Unavailable, OutcomeUnknown:
            self.session.discard()
            if over:
                return False
            raise
        except BaseException:
            self.session.discard()
            raise
        if answer.response.succeeded:
            self._return_lease()
        else:
            # The renewing thread may be about to find the key gone. That must not hit the next lock.
            self.session.discard()
        # If the deletion was sent twice and the key was gone, the first sending deleted it. That is certain
        # only if the lease was alive before: otherwise the key may have gone with the lease.
        return answer.response.succeeded or (answer.repeated and held)

    def _return_lease(self) -> None:
        # The node that got the first request to enter may have hung, and may still write this place's key
        # when it wakes. If the next lock used the same lease, it would wait behind that key, and its renewals
        # would keep the key alive.
        if self._entered_twice:
            self.session.discard()
        else:
            give_back(self.session)

    def discard(self) -> None:
        """Leave the queue without waiting for the store."""
        self.session.discard()

    def leave_quietly(self) -> None:
        """Leave the queue. An error is only logged, because the key disappears with its lease."""
        try:
            self.leave()
        except JobguardError as error:
            log.warning("%s was not deleted, and expires within %d s: %s", self.key, self.session.ttl, error)


def wait_in_queue(
    watch: Watch,
    before: Iterable[bytes],
    most: int,
    deadline: float,
    stop: Callable[[], bool],
    check_every_s: float,
    own: bytes | None = None,
) -> bool:
    """Wait until it is time to read a queue again. Returns False if the `deadline` comes first.

    It is time when fewer than `most` of the keys `before` are left, when the waiter's `own` key is deleted,
    when `stop` says so, or when the `watch` may have missed a deletion.
    """
    left = set(before)
    read_at = time.monotonic() + _WATCH_MAX_S
    while len(left) >= most and not stop():
        seconds = deadline - time.monotonic()
        if seconds <= 0:
            return False
        try:
            batch = watch.poll(min(seconds, check_every_s))
        except Compacted:
            break
        gone = {
            event.kv.key for event in (batch.events if batch else ()) if event.kv and event.type == "DELETE"
        }
        if own in gone or time.monotonic() >= read_at:
            break
        left -= gone
    return True


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
