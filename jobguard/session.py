"""A lease that a thread keeps alive, and whether it can still be relied on.

The store counts a lease's TTL from the moment it renews the lease. A session counts from the moment it *sent*
the renewal, so its own deadline comes first on any network, if both clocks run at the same speed:

    sent ───── TTL/3: renew ───── TTL/2: suspect ─────────── TTL: lost, in this process
         └─ arrives ─── the store's TTL ─────────────────────────────────── the lease expires

The session's clock also runs while the machine sleeps, because the leases expire meanwhile.

Invariant: no caller sees a lease as held after the session's own deadline, and no callback can delay a
renewal.
"""

import logging
import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from enum import Enum
from weakref import WeakKeyDictionary

from jobguard.errors import JobguardError, LeaseExpired
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import Compare
from jobguard.postgres.repeats import one_look
from jobguard.system.clock import boottime
from jobguard.system.event_loops import AwaitedCallback
from jobguard.system.forks import PerProcess, this_process
from jobguard.system.threads import has_green_sockets, native_thread, write_log

log = logging.getLogger("jobguard.session")

Callback = Callable[[], object]

REPLACED = "the store has been replaced"
RELEASED = "an operator has released it"
# A holder that knows of its loss has so many TTLs to stop its work, before its lease is left to expire.
_TTLS_TO_STOP = 2


class State(Enum):
    """Whether a lease can be relied on."""

    HELD = "held"
    # Half the TTL has passed without a renewal, so start nothing new.
    SUSPECT = "suspect"
    # The lease is lost for good, so stop the work that relies on it.
    LOST = "lost"


class Session:
    """A lease of this process. `close()`, or the end of a `with` block, deletes the keys on it at once.

    >>> session = client.session()
    >>> session.state
    <State.HELD: 'held'>
    >>> session.close()
    """

    def __init__(self, client: EtcdClient, ttl: float = 15.0) -> None:
        """Grant the lease and start the thread that renews it. Raises Unavailable.

        The store may grant a longer TTL than was asked for. The attribute `ttl` has the granted one.
        """
        sent = boottime()
        grant = client.grant(ttl)
        self.lease_id = grant.id
        self.ttl = grant.ttl
        self._cluster_id = client.known_cluster_id
        self.client = client
        self._renewing_client = self._client_for_this_thread()
        self.asked_ttl = ttl
        self._pid = this_process()
        self._deadline = sent + grant.ttl
        # The lease is still renewed for this long after its deadline.
        self._recovery_s = 0.0
        self._next_renewal = sent + grant.ttl / 3
        self._spare_until = math.inf
        # While this compare is set, the session is lost as soon as a renewal finds it false.
        self._holders_key: Compare | None = None
        self._closed = False
        self._seen_lost = False
        # If the lease is lost, it is still renewed until this time.
        self._renewals_end_at = -math.inf
        self.why_lost = ""
        self._revoke_in_background = False
        # `_wake` ends the pause of the renewing thread, and `_changed` that of the watching thread.
        self._wake = threading.Event()
        self._changed = threading.Event()
        self._on_suspect: list[Callback] = []
        self._on_lost: list[Callback] = []
        # This mutex makes sure that a callback and the thread that will call it are added together.
        self._registering = threading.Lock()
        self._watcher: threading.Thread | None = None
        _renewed.get().add(self)
        native_thread(isolation.kept(self._keep_alive), f"jobguard-lease-{grant.id:x}", self.abandon).start()

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def deadline(self) -> float:
        """The time until which the lease is guaranteed to last, on the clock that `boottime()` reads.

        It is 0 after the lease's end, and in a forked child, which does not own the lease.
        """
        return 0.0 if self._closed or self._pid != this_process() else self._deadline

    def recover_after_elections(self) -> None:
        """Keep renewing the lease for one more TTL after its deadline. So a state of LOST may change back.

        While the store has no leader, no lease expires, and the next leader gives each its full TTL. So the
        lease may outlive an election that takes longer than a TTL. This is only for an owner whose every
        write compares a key on the lease.
        """
        self._recovery_s = self.ttl

    def may_recover(self) -> bool:
        """Whether the lease is held, or may be again."""
        deadline = self.deadline
        return bool(deadline) and deadline + self._recovery_s > boottime()

    @property
    def state(self) -> State:
        """Whether the lease can be relied on, by this host's clock. A state of LOST never changes."""
        left = self.deadline - boottime()
        if self._seen_lost or left <= 0:
            self._seen_lost = self._seen_lost or not self._recovery_s
            return State.LOST
        return State.SUSPECT if left < self.ttl / 2 else State.HELD

    def seconds_left(self) -> float:
        """Return for how many more seconds the lease is guaranteed to last."""
        return max(self.deadline - boottime(), 0.0)

    def check(self) -> None:
        """Raise LeaseExpired if the lease may have ended. Does not ask the store."""
        if self.state is State.LOST:
            raise LeaseExpired(f"lease {self.lease_id:x} has ended, or may have")

    def on_suspect[C: Callback](self, callback: C) -> C:
        """Call `callback` in a new thread each time half a TTL has passed without a renewal."""
        with self._registering:
            self._on_suspect.append(AwaitedCallback(callback))
            self._start_watching()
        return callback

    def on_lost[C: Callback](self, callback: C) -> C:
        """Call `callback` once, in a new thread, if the lease ends in any way but `close()`."""
        with self._registering:
            self._on_lost.append(AwaitedCallback(callback))
            self._start_watching()
        return callback

    def close(self, timeout: float | None = None) -> None:
        """Revoke the lease, which deletes every key on it. A signal handler may call this, even twice.

        If the store does not answer within `timeout` seconds (None: the client's timeout), the lease expires
        by itself.
        """
        # A signal handler may call this, so it takes no lock that its own thread might hold.
        was_held = self.state is not State.LOST
        self.abandon()
        if was_held:
            self._revoke(timeout)

    def _revoke(self, timeout: float | None = None) -> bool:
        """Revoke the lease. Returns False if the store did not answer."""
        if self._pid != this_process():
            return True
        try:
            self._client_for_this_thread().revoke(self.lease_id, timeout=timeout)
        except JobguardError as error:
            text = "lease %x not revoked, it expires within %d s: %s"
            write_log(log.warning, text, self.lease_id, self.ttl, error)
            return False
        return True

    def _client_for_this_thread(self) -> EtcdClient:
        # Under gevent a real thread renews the lease, and cannot share sockets and locks with greenlets.
        return self.client.at(self.client.urls) if has_green_sockets() else self.client

    def abandon(self) -> None:
        """Stop renewing the lease, so it expires within its TTL."""
        if self._pid == this_process() and not self._closed:
            self._closed = True
            self._wake.set()
            self._changed.set()

    def discard(self) -> None:
        """Close the session without waiting for the store. The renewing thread revokes the lease."""
        self._revoke_in_background = True
        self.abandon()

    # --- the renewing thread ---

    def _keep_alive(self) -> None:
        try:
            if (self._renew_until_closed() or self._renew_while_lost()) and self._revoke_in_background:
                self._revoke()
        finally:
            _renewed.get().discard(self)
            renew_when_lost(self, False)
            # gevent closes a socket only in the thread that has opened it.
            if has_green_sockets():
                self._renewing_client.close()

    def _renew_until_closed(self) -> bool:
        """Return False if the lease is lost."""
        while not self._closed:
            self._wake.wait(max(self._next_renewal - boottime(), 0.0))
            if self._closed:
                break
            if self._spare_until < boottime() and _withdraw(self):
                self.close()
            elif not self._renew_and_look():
                return False
        return True

    def _renew_while_lost(self) -> bool:
        """Renew a lost lease while its holder works. Returns True if the session was closed meanwhile."""
        while boottime() < self._renewals_end_at and not self._closed:
            try:
                if not self._renewing_client.keepalive(self.lease_id, timeout=self.ttl / 3):
                    return False
                self._wake.wait(self.ttl / 3)
            except JobguardError:
                self._wake.wait(min(self.ttl / 20, 0.5))
        return self._closed

    def _renew_and_look(self) -> bool:
        # On an idle PostgreSQL store, the renewal's answer also says that the key is still there.
        with one_look():
            return self._renew() and self._look_for_key()

    def _renew(self) -> bool:
        """Renew the lease once. Returns False if the lease is lost, but True if only no node answered."""
        sent = boottime()
        if sent >= self._deadline + self._recovery_s:
            self._lose("no renewal succeeded in time")
            return False
        try:
            timeout = min(self.ttl / 3, self._deadline + self._recovery_s - sent)
            ttl = self._renewing_client.keepalive(self.lease_id, timeout=timeout)
        except JobguardError as error:
            text = "lease %x: renewal failed, %.1f s left: %s"
            write_log(log.warning, text, self.lease_id, self.seconds_left(), error)
            # Count from the sending, so that a request that has timed out in a pause is repeated at once.
            self._next_renewal = sent + min(self.ttl / 20, 0.5)
            return True
        if self._renewing_client.known_cluster_id != self._cluster_id:
            # A restored store may have this lease too, with the keys that were on it when the backup was
            # made.
            self._lose(REPLACED)
            return False
        if not ttl:
            self._lose("the store says it has ended")
            return False
        in_time = boottime() < self._deadline + self._recovery_s
        if in_time:
            self._deadline = sent + ttl
        # Look at `_seen_lost` only now: a caller may have seen the old deadline pass just before the line
        # above.
        if not in_time or self._seen_lost:
            self._lose("its renewal was confirmed too late")
            return False
        self._next_renewal = sent + ttl / 3
        return True

    def _look_for_key(self) -> bool:
        """Return False if the holder's key is gone. A release by hand deletes it, and leaves the lease."""
        key = self._holders_key
        left_s = self._next_renewal - boottime()
        if key is None or self.state is not State.HELD or left_s <= 0:
            return True
        try:
            is_there = self._renewing_client.txn((key,), timeout=left_s).succeeded
        except JobguardError as error:
            write_log(
                log.info, "lease %x: its key is looked for at the next renewal: %s", self.lease_id, error
            )
            return True
        # The holder may have deleted the key itself meanwhile.
        if is_there or self._holders_key is not key:
            return True
        renew_when_lost(self, False)
        self._lose(RELEASED)
        return False

    def _lose(self, why: str) -> None:
        if not self._closed:
            write_log(log.warning, "lease %x is lost: %s", self.lease_id, why)
            self.why_lost = why
            self._deadline = 0.0
            self._changed.set()

    # --- the watching thread, which runs only if there are callbacks ---

    def _start_watching(self) -> None:
        if self._watcher is None or not self._watcher.is_alive():
            self._watcher = threading.Thread(
                target=isolation.kept(self._watch), name="jobguard-lease-watch", daemon=True
            )
            self._watcher.start()

    def _watch(self) -> None:
        seen = State.HELD
        while not self._closed:
            state = self.state
            # `close()` also makes the state LOST, but that is no loss.
            if self._closed:
                return
            if state is not seen:
                seen = state
                self._start_callbacks(state)
            if state is State.LOST:
                return
            left = self.seconds_left()
            until_next_state = left - self.ttl / 2 if state is State.HELD else left
            # Wait a second at most, because this timeout does not count time in which the machine sleeps.
            self._changed.wait(min(until_next_state, 1.0))

    def _start_callbacks(self, state: State) -> None:
        with self._registering:
            callbacks = {State.SUSPECT: list(self._on_suspect), State.LOST: self._on_lost}.get(state, [])
            # This thread ends now, so a callback that is added later needs a new one.
            if state is State.LOST:
                self._on_lost = []
                self._watcher = None
        if state is State.LOST and callbacks:
            note_holder_knows(self)
        for callback in callbacks:
            threading.Thread(
                target=isolation.kept(callback), name=f"jobguard-{state.value}", daemon=True
            ).start()


def hold_by(session: Session, key: Compare | None) -> None:
    """Have each renewal look for the key of the session's only holder. Pass None before deleting the key."""
    session._holders_key = key


def renew_when_lost(session: Session, is_working: bool) -> None:
    """Keep renewing a lost session while its holder is working. Its state stays LOST.

    After an outage, the store gives each lease a whole TTL. If the lease then expired, the next holder would
    start while this holder is still working.
    """
    session._renewals_end_at = math.inf if is_working else -math.inf


def note_holder_knows(session: Session) -> None:
    """Note that the holder has learned of the loss. It may stop its work, and yet never leave its block."""
    session._renewals_end_at = min(session._renewals_end_at, boottime() + _TTLS_TO_STOP * session.ttl)


def is_renewed(session: Session) -> bool:
    if session.state is not State.LOST:
        return True
    return boottime() < session._renewals_end_at and session._pid == this_process()


# --- for isolated tests -------------------------------------------------------------------------------------

_renewed: PerProcess[set[Session]] = PerProcess(set)


def renewed_sessions(is_meant: Callable[[EtcdClient], bool]) -> list[Session]:
    """Return the sessions of these clients that a thread still looks after."""
    return [session for session in _renewed.get().copy() if is_meant(session.client)]


def end_lease(session: Session) -> None:
    """Revoke a lease behind its holder's back, and wait until the session has noticed that."""
    session._revoke()
    renew_when_lost(session, False)
    session._wake.set()
    session._changed.wait(session.ttl)


# --- spare leases -------------------------------------------------------------------------------------------
# A lock has a lease of its own while it is held or waited for. After the release the lease is kept for one
# more TTL, and serves the next lock with the same TTL. So lock and unlock take two round trips instead of
# four. That is safe because the lease does not prove ownership: the nonce in the key and the key's
# create_revision do.

_spare: WeakKeyDictionary[EtcdClient, defaultdict[float, deque[Session]]] = WeakKeyDictionary()


def spare_sessions(client: EtcdClient) -> defaultdict[float, deque[Session]]:
    """Return the sessions that released locks have left for the client's next locks, by the TTL asked for."""
    return _spare.setdefault(client, defaultdict(deque))


def borrow(client: EtcdClient, ttl: float) -> Session:
    """Return a session that a released lock with this TTL has left, or else a new one. Raises Unavailable."""
    spare = spare_sessions(client)[ttl]
    while spare:
        try:
            session = spare.pop()
        except IndexError:
            # Another thread took the last session.
            break
        session._spare_until = math.inf
        if session.state is State.HELD:
            return session
        # The renewals of this session are failing.
        session.discard()
    return Session(client, ttl)


def give_back(session: Session) -> None:
    """Keep the session of a released lock for the next lock. Its lease must have no keys left."""
    # The callbacks and the recovery time belonged to the last holder.
    session._on_suspect = []
    session._on_lost = []
    session._recovery_s = 0.0
    renew_when_lost(session, False)
    if session.state is State.LOST:
        session.abandon()
        return
    session._spare_until = boottime() + session.ttl
    spare_sessions(session.client)[session.asked_ttl].append(session)


def close_spare(client: EtcdClient) -> None:
    """Revoke the leases that released locks have left. If the store stops answering, the others expire."""
    spare = [session for of_ttl in list(spare_sessions(client).values()) for session in list(of_ttl)]
    withdrawn = [session for session in spare if _withdraw(session)]
    for session in withdrawn:
        session.abandon()
    for session in withdrawn:
        if not session._revoke():
            return


def _withdraw(session: Session) -> bool:
    """Stop keeping a session for the next lock. Returns False if another thread has just borrowed it."""
    try:
        spare_sessions(session.client)[session.asked_ttl].remove(session)
    except ValueError, IndexError:
        # IndexError means that another thread changed the deque. The next renewal then tries again.
        return False
    return True
