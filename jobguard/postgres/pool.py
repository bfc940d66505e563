"""The connections of one process to one database. All its clients and watches share them.

A request takes a millisecond or so, and a database allows few connections. So a request first waits for the
connection that is open. Only if that stays busy does it open another one, up to three. Spare connections are
closed after seconds, and the last one after half a minute without a request.

Two requests are served at a time, in the order of their arrival. The third connection is for those that must
not wait behind them, such as the renewal of a lease. Under gevent, a body that computes may keep the
greenlets that have the other two from running.

The polls and reports of a configuration's readers first wait for each other, so they need one connection.

Invariant: no lock is shared. A signal handler may send a request while its thread is in the middle of another
one, and under gevent real threads cannot wait for the locks of greenlets.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from weakref import finalize

from jobguard.etcd.http import NotConnected
from jobguard.postgres.config_readers import is_in_background
from jobguard.postgres.link import Failed, Link, Parameters
from jobguard.postgres.login import PendingLogin, connect_timeout
from jobguard.postgres.refusals import Refusals, StillLoggingIn
from jobguard.system import uwsgi
from jobguard.system.threads import is_beside_greenlets, is_half_green, start_without_signals, unpatched

CONNECTIONS_MAX = 3
BUSY_S = 0.2
"""How long a request waits for a busy connection before it opens another one."""
SPARE_S = 5.0
IDLE_S = 30.0

READ_ONLY = "the database is read-only: either it is a replica, or its disk may be full"

_READ_ONLY_STATE = "25006"
_CANCELLED_STATE = "57014"
_LOOK_S = 0.001
_PAUSED_LOOK_S = 0.02
# After a slow login, a request may need this long on the new connection.
_REQUEST_S = 0.5
_BUSY = "timed out before the request was sent, because this process's other requests got no answer"


class Pool:
    """Up to three connections, which are opened when they are needed."""

    def __init__(self) -> None:
        # Each operation on these lists is atomic. A line has a lock for each request, to wake it.
        self._line: list[threading.Lock] = []
        self._background_line: list[threading.Lock] = []
        self._idle: deque[Link] = deque()
        # This has one item for each connection that may still be opened.
        self._unopened = deque([None] * CONNECTIONS_MAX)
        # This is empty while a thread runs that closes unused connections.
        self._no_closer = deque([None])
        # No request waits for these logins at the moment.
        self._unfinished: deque[PendingLogin] = deque()
        self._used_at = 0.0
        # Whether nothing has failed since the last answer.
        self._is_well = True
        self._refusals = Refusals()

    @contextmanager
    def borrowed(
        self, parameters: Parameters, deadline: float, *, urgent: bool = False, only_reads: bool = False
    ) -> Iterator[Link]:
        """Lend a connection for a `with` block. Raises NotConnected.

        A read-only database serves only a caller that `only_reads`. It gets no statement from the others,
        because it would write each one into its log.
        """
        # Real threads and greenlets cannot wait for each other's locks.
        skips_line = urgent or is_beside_greenlets() or is_half_green()
        takes_turns = is_in_background.get() and not skips_line
        with (
            self._turn(self._background_line, 1, deadline) if takes_turns else nullcontext(),
            nullcontext() if skips_line else self._turn(self._line, CONNECTIONS_MAX - 1, deadline),
        ):
            link = self._take(parameters, deadline)
            try:
                if link.is_read_only and not only_reads:
                    raise Failed(_READ_ONLY_STATE, READ_ONLY)
                yield link
            except Failed as error:
                self._after_error(link, error, deadline)
                raise
            except BaseException:
                link.close()
                self._is_well = False
                raise
            if not only_reads:
                self._is_well = True
                self._refusals.end()
            self._keep(link)

    def _after_error(self, link: Link, error: Failed, deadline: float) -> None:
        """Keep the connection after a single error, such as a missing schema, because a login may be slow."""
        if error.state == _READ_ONLY_STATE:
            # After a failover, a new connection to the same name leads to another server.
            link.close()
            self._refusals.note(READ_ONLY)
            raise NotConnected(READ_ONLY) from None
        if error.state != _CANCELLED_STATE:
            self._refusals.note(str(error))
        if self._refusals.allows_try and link.roll_back(deadline):
            self._refusals.count_try()
            self._keep(link)
        else:
            link.close()

    def open_one(self, parameters: Parameters, deadline: float) -> None:
        """Open a connection if there is none. Raises NotConnected."""
        if self._has_none:
            with self.borrowed(parameters, deadline, only_reads=True):
                return

    @property
    def _has_none(self) -> bool:
        """Whether no connection is open, and no request waits for a login."""
        return len(self._unopened) + len(self._unfinished) >= CONNECTIONS_MAX

    def _keep(self, link: Link) -> None:
        self._used_at = time.monotonic()
        self._idle.append(link)
        self._start_closer()

    def _start_closer(self) -> None:
        if not uwsgi.is_loading_site() and _took(self._no_closer):
            start_without_signals(partial(unpatched("_thread", "start_new_thread"), self._close_unused, ()))

    def close_idle(self, *, keep: int = 0) -> None:
        # Another thread may take the last connection.
        with suppress(IndexError):
            while len(self._idle) > keep:
                self._idle.popleft().close()

    @contextmanager
    def _turn(self, line: list[threading.Lock], at_once: int, deadline: float) -> Iterator[None]:
        """Wait in line. With a semaphore, two busy threads could keep all others waiting."""
        asleep = threading.Lock()
        asleep.acquire()
        try:
            line.append(asleep)
            while asleep not in line[:at_once]:
                if not asleep.acquire(timeout=max(deadline - time.monotonic(), 0.0)):
                    raise NotConnected(self._refusals.recent or _BUSY)
            yield
        finally:
            line.remove(asleep)
            for waiting in line[:at_once]:
                # The request may be awake already.
                with suppress(RuntimeError):
                    waiting.release()

    def _take(self, parameters: Parameters, deadline: float) -> Link:
        began = time.monotonic()
        patient_until = began + min(BUSY_S, (deadline - began) / 2)
        while (now := time.monotonic()) < deadline:
            if (link := self._idle_link()) is not None:
                return link
            # Another request has just tried, and was refused.
            if self._refusals.at > began:
                break
            if (self._has_none or now > patient_until) and (link := self._log_in(parameters, deadline)):
                return link
            time.sleep(_LOOK_S if self._refusals.allows_try else min(_PAUSED_LOOK_S, deadline - now))
        reason = _BUSY if began < deadline else "timed out before the request was sent"
        raise NotConnected(self._refusals.recent or reason)

    def _log_in(self, parameters: Parameters, deadline: float) -> Link | None:
        """Continue a login, or begin one. Returns None if none may begin now. Raises NotConnected."""
        began = time.monotonic()
        try:
            if (login := self._unfinished_login() or self._new_login(parameters)) is None:
                return None
            link = login.wait(deadline)
        except NotConnected as error:
            self._is_well = False
            self._refusals.note(str(error))
            raise
        if link is None:
            self._unfinished.append(login)
            self._start_closer()
        else:
            # The link takes over the login's place. It also frees it if it is only dropped, as when a signal
            # handler raises at a bad moment.
            link.on_close = finalize(link, self._unopened.append, None)
            login.hand_over()
            if (now := time.monotonic()) + min(now - began, _REQUEST_S) < deadline:
                return link
            # Leave the link to the next request, because this one could time out, which would close it.
            self._keep(link)
        is_allowed = self._is_well and connect_timeout(parameters) > 0
        raise StillLoggingIn(self._refusals.recent or "timed out while logging in", is_allowed=is_allowed)

    def _unfinished_login(self) -> PendingLogin | None:
        with suppress(IndexError):
            return self._unfinished.pop()
        return None

    def _new_login(self, parameters: Parameters) -> PendingLogin | None:
        if not (self._refusals.allows_try and _took(self._unopened)):
            return None
        self._refusals.count_try()
        return PendingLogin(parameters, on_close=partial(self._unopened.append, None))

    def _idle_link(self) -> Link | None:
        with suppress(IndexError):
            while True:
                if (link := self._idle.pop()).still_open():
                    return link
                link.close()
                self._is_well = False
        return None

    def _close_unused(self) -> None:
        """Run in a thread of the operating system, for as long as a connection or a login is unused."""
        while True:
            unpatched("time", "sleep")(SPARE_S)
            self.close_idle(keep=1 if time.monotonic() - self._used_at < IDLE_S else 0)
            if login := self._unfinished_login():
                if login.is_overdue:
                    login.close()
                else:
                    self._unfinished.append(login)
            self._no_closer.append(None)
            # In this order, a request that ends just now either is seen here or starts the next thread.
            if not (self._idle or self._unfinished) or not _took(self._no_closer):
                return


def _took(items: deque[None]) -> bool:
    try:
        items.pop()
    except IndexError:
        return False
    return True
