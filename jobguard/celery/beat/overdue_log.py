"""Log overdue jobs, and beats that run without jobguard, from a thread in every beat process.

While another beat leads, the thread logs the jobs that are overdue. While this beat leads, it looks for beats
without jobguard, which send every job a second time.

Invariant: this thread never delays the scheduler, so it has a client of its own.
"""

import os
import socket
from collections.abc import Callable

from celery.utils.log import get_logger

from jobguard.client import Client
from jobguard.observe.facts.beats import other_beats
from jobguard.observe.health.overdue import Late, Lateness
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
