"""Call a URL while this beat leads and works, so that silence is an alarm."""

import time
from collections.abc import Callable
from contextlib import suppress

from celery.utils.log import get_logger

from jobguard.alarms.call_url import NotTaken, call
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Receipt
from jobguard.runs.records.encoding import encode

logger = get_logger("jobguard.beat")

HEARTBEAT_S = 60.0
HEARTBEAT_CHECK_S = 1.0
# Healthchecks sends this with the status 200, as after a check was deleted.
_UNKNOWN_CHECK = b"OK (not found)"


class Heartbeat:
    """Calls `jobguard_heartbeat` each minute while the number of `ticks` that this beat has led grows.

    A service such as Healthchecks raises the alarm if no call comes. So it also notices that all beats, the
    store or the whole network are gone.

    Invariant: each call follows a tick that the leader has just finished. A beat that is not healthy is
    silent.
    """

    def __init__(self, url: str, ticks: Callable[[], int], client: Client) -> None:
        self._url = url
        self._ticks = ticks
        self._client = client
        self._seen = 0
        self._next_call = 0.0
        self._failing = False

    def look(self) -> None:
        before = self._seen
        self._seen = self._ticks()
        if self._seen != before and time.monotonic() >= self._next_call:
            self._next_call = time.monotonic() + HEARTBEAT_S
            self._call()

    def _call(self) -> None:
        try:
            if call(self._url) == _UNKNOWN_CHECK:
                raise NotTaken("the monitor does not know this check")
        except NotTaken as error:
            if not self._failing:
                logger.warning("jobguard: the URL in jobguard_heartbeat is unreachable: %s", error)
            self._failing = True
            self._record(str(error))
        else:
            if self._failing:
                logger.info("jobguard: the URL in jobguard_heartbeat is reachable again")
            self._failing = False
            self._record("")

    def _record(self, error: str) -> None:
        """Let `jobguard doctor` know on any host that there is a heartbeat."""
        # If the store does not answer, the next call writes a new record.
        with suppress(JobguardError):
            record = Receipt(at=self._client.store_time(), error=error)
            self._client.put(Keys(self._client.namespace).heartbeat(), encode(record))
