"""Spare a database that refuses this process, and remember its reason.

Each refusal costs the server a login, or lines in its log. So after a refusal the process may try a few times
at once, and then once a second, however many threads it has. It is back within that second.
"""

import time

from jobguard.etcd.http import NotConnected

PAUSE_S = 1.0
# So many tries need no pause, so that a single error or a quick restart delays nothing.
_AT_ONCE = 4


class StillLoggingIn(NotConnected):
    """The time for this try is over, and the next try will continue the login.

    `is_allowed` says that `connect_timeout` gives the login more time, and that nothing hints at an outage.
    """

    def __init__(self, text: str, *, is_allowed: bool) -> None:
        super().__init__(text)
        self.is_allowed = is_allowed


class Refusals:
    """The refusals since the last answer of one database. A race between threads costs one try at most."""

    def __init__(self) -> None:
        # This is the time of the latest refusal, by the monotonic clock.
        self.at = 0.0
        self._reason = ""
        # An answer does not reset this time, because a full disk refuses only the writes.
        self._next_try = 0.0

    def note(self, reason: str) -> None:
        self._reason, self.at = reason, time.monotonic()

    def end(self) -> None:
        self._reason = ""
        self.at = 0.0

    @property
    def recent(self) -> str:
        """The database's words, if a new login would probably get them again. Otherwise empty."""
        return self._reason if time.monotonic() - self.at < 2 * PAUSE_S else ""

    @property
    def allows_try(self) -> bool:
        return not self._reason or time.monotonic() >= self._next_try

    def count_try(self) -> None:
        if self._reason:
            self._next_try = max(self._next_try, time.monotonic() - _AT_ONCE * PAUSE_S) + PAUSE_S
