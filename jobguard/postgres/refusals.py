"""Spare a database that refuses this process, and remember its reason.

Each refusal costs the server a login, or lines in its log. So after a refusal the process may try a few times
at once, and then once a second, however many threads it has. It is back within that second.
"""

import time

from jobguard.etcd.http import NotConnected

PAUSE_S = 1.0
_AT_ONCE = 4  # so that a single error, or a quick restart, delays nothing


class StillLoggingIn(NotConnected):
    """The time for this try is over, and the next try will continue the login."""

    def __init__(self, text: str, *, is_allowed: bool) -> None:
        super().__init__(text)
        self.is_allowed = is_allowed  # `connect_timeout` allows it more time, and nothing hints at an outage


class Refusals:
    """The refusals since the last answer of one database. A race between threads costs one try at most."""

    def __init__(self) -> None:
        self.at = 0.0  # of the latest one, by the monotonic clock
        self._reason = ""
        self._next_try = 0.0  # an answer does not reset it, because a full disk refuses only the writes

    def note(self, reason: str) -> None:
        self._reason, self.at = reason, time.monotonic()

    def end(self) -> None:
        self._reason, self.at = "", 0.0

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
