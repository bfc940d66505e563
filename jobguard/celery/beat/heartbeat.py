"""Call `jobguard_heartbeat` each minute while this beat leads, so that silence is an alarm.

A service such as Healthchecks raises the alarm if no call comes. So it also notices that all beats, the store
or the whole network are gone.

Invariant: each call follows a turn that the leader has just finished. A beat that hangs, or that does not
reach the store, is silent.
"""

import time
from threading import Event, Thread

from celery.utils.log import get_logger

from jobguard.alarms.call_url import NotTaken, call

logger = get_logger("jobguard.beat")

EVERY_S = 60.0
_LOOK_S = 1.0


class Heartbeat:
    """Calls the URL from a thread of its own, for which no turn waits."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._turns = 0
        self._failing = False
        self._closed = Event()

    def start(self) -> None:
        Thread(target=self._run, name="jobguard-heartbeat", daemon=True).start()

    def turn_finished(self) -> None:
        """Note that this beat leads and has finished a turn."""
        # Beat's signal handler may interrupt this, and then calls `close`. So it takes no lock.
        self._turns += 1

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        seen, next_call = self._turns, 0.0
        while not self._closed.wait(_LOOK_S):
            works, seen = self._turns != seen, self._turns
            if works and time.monotonic() >= next_call:
                next_call = time.monotonic() + EVERY_S
                self._call()

    def _call(self) -> None:
        try:
            call(self._url)
        except NotTaken as error:
            if not self._failing:
                logger.warning("jobguard: the URL in jobguard_heartbeat is unreachable: %s", error)
            self._failing = True
        else:
            if self._failing:
                logger.info("jobguard: the URL in jobguard_heartbeat is reachable again")
            self._failing = False
