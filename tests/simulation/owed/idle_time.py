"""Skip the time in which nothing happens, by setting all calendars forward together.

Idle beats and workers cost as much CPU time as busy ones, and a history lasts up to three days. Leases and
timers go by monotonic clocks, which do not jump. So whoever depends on one asks for `real_time`.
"""

import threading
import time
from unittest import mock

from jobguard.alarms import sender
from jobguard.etcd import clocks
from tests.simulation.fleet import standard_library
from tests.simulation.owed.ledger import now

# A round of the alarms sees each state, and a further one sends what that round has gathered.
_ROUND_S, _SETTLES_S = 5.5, 11.0
_AHEAD_S = 1.2


class IdleTime:
    def __init__(self) -> None:
        self._real_until = 0.0
        self._sleepers: dict[threading.Event, float] = {}
        # A client would compare its clock with the store's last answer.
        mock.patch.object(clocks.Clock, "ahead_of", lambda *_: 0.0).start()  # noqa: PT008 - a mock is slow
        # A sender would take the skipped time for a jump of the clock, and hold back alarms about late jobs.
        mock.patch.object(sender, "AFTER_JUMP_S", 0.0).start()

    def sleep(self, seconds: float) -> None:
        """Sleep by the calendar, in a simulated process."""
        jumped, until = threading.Event(), now() + seconds
        self._sleepers[jumped] = until
        self.real_time()
        while (left := until - now()) > 0:
            jumped.wait(left)
            jumped.clear()
        del self._sleepers[jumped]
        self.real_time()

    def real_time(self, seconds: float = _SETTLES_S) -> None:
        """Skip nothing for so long."""
        self._real_until = max(self._real_until, time.monotonic() + seconds)

    def skip(self, until: float) -> bool:
        """Jump to just before `until`, or before the end of a sleep. Return whether the time has jumped."""
        ahead_s = min([until, *(each for each in self._sleepers.values() if each > now())]) - now() - _AHEAD_S
        if time.monotonic() < self._real_until or ahead_s < 2:
            return False
        standard_library.EPOCH += ahead_s
        for each in self._sleepers:
            each.set()
        self.real_time(_ROUND_S if ahead_s < 3600 else _SETTLES_S + _AHEAD_S)
        return True
