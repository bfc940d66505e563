"""Make it noticeable if jobs are not sent: log those that are overdue, and call `jobguard_heartbeat`.

While another beat leads, the thread logs the jobs that are overdue. While this beat leads, it looks for beats
without jobguard, which send every job a second time.

Invariant: this thread never delays the scheduler, so it has a client of its own.
"""

import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress

from celery.utils.log import get_logger

from jobguard.alarms.call_url import NotTaken, call
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.facts.beats import other_beats
from jobguard.observe.health.overdue import Late, Lateness
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Delivery
from jobguard.runs.records.encoding import encode
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

LOOK_S = 10.0
_NAMED_MAX = 10


class OverdueLog:
    """`steps_down` leaves the election and returns True if another project owns the namespace."""

    def __init__(
        self,
        settings: Settings,
        leads: Callable[[], object],
        steps_down: Callable[[Client], bool] = lambda _: False,
    ) -> None:
        self._leads, self._steps_down = leads, steps_down
        self._client = Client.from_settings(settings)
        self._lateness = Lateness(self._client)
        self._reported: set[tuple[str, str]] = set()
        self._leader = ""
        self._here = f"{socket.gethostname()} pid {os.getpid()}"
        self._others: set[str] = set()

    def look(self) -> None:
        if self._leads():
            self._reported.clear()
            self._leader = ""
            self.look_for_other_beats()
        elif not self._steps_down(self._client):
            self.look_for_late_jobs()

    def look_for_other_beats(self) -> None:
        """Log each new beat that runs without jobguard, and log when the last of them has stopped."""
        found = {each.where: each for each in other_beats(self._client)}
        for where in sorted(found.keys() - self._others):
            logger.warning("jobguard: %s: stop that process", found[where].text)
        if self._others and not found:
            logger.info("jobguard: no beat without jobguard sends these jobs any more")
        self._others = set(found)

    def look_for_late_jobs(self) -> None:
        """Log the leader if it has changed. Log each overdue job once, and again when its state changes."""
        found = {(each.job, each.state): each for each in reversed(self._lateness.look().items)}
        leader = self._lateness.leader
        # This beat may itself be first in the queue, if its leadership has just ended or is about to begin.
        if leader not in ("", self._leader, self._here) and not self._leads():
            self._leader = leader
            logger.info("jobguard: %s leads; this beat stands by", leader)
        new = [each for key, each in found.items() if key not in self._reported]
        for each in new[:_NAMED_MAX]:
            logger.warning("jobguard: %s", _text(each))
        if len(new) > _NAMED_MAX:
            logger.warning(
                "jobguard: and %d more are overdue: jobguard schedules late", len(new) - _NAMED_MAX
            )
        if self._reported and not found:
            logger.info("jobguard: nothing is overdue any more")
        self._reported = set(found)


def _text(late: Late) -> str:
    run = f"{late.job} of {late.nominal_time:%Y-%m-%dT%H:%M:%SZ}"
    return f"{run} is {late.state}, {late.seconds} s behind: {late.why}"


# --- Heartbeat ----------------------------------------------------------------------------------------------
# Call `jobguard_heartbeat` each minute while this beat leads, so that silence is an alarm.
# A service such as Healthchecks raises the alarm if no call comes. So it also notices that all beats, the
# store or the whole network are gone.
# Invariant: each call follows a tick that the leader has just finished. A beat that hangs, or that does not
# reach the store, is silent.

EVERY_S = 60.0
_HEARTBEAT_LOOK_S = 1.0


class Heartbeat:
    """Calls the URL if the number of ticks that this beat has finished as the leader has grown."""

    def __init__(self, url: str, ticks: Callable[[], int], client: Client) -> None:
        self._url, self._ticks, self._client = url, ticks, client
        self._seen, self._next_call = 0, 0.0
        self._failing = False

    def look(self) -> None:
        before, self._seen = self._seen, self._ticks()
        if self._seen != before and time.monotonic() >= self._next_call:
            self._next_call = time.monotonic() + EVERY_S
            self._call()

    def _call(self) -> None:
        try:
            call(self._url)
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
        with suppress(JobguardError):  # the next call records itself
            record = Delivery(at=self._client.store_time(), error=error)
            self._client.put(Keys(self._client.namespace).heartbeat(), encode(record))
