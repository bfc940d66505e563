"""Log what is wrong with a beat when that changes, and not in each tick."""

import math
import time

from celery.utils.log import get_logger

from jobguard.celery.beat.role import BeatAction, Role

logger = get_logger("jobguard.beat")

# A new reason for the same state is logged only after this time, because each try may word it differently.
_AGAIN_S = 60.0


class RoleLog:
    def __init__(self) -> None:
        self._logged = Role()
        self._logged_at = -math.inf

    def note(self, new: Role) -> None:
        old = self._logged
        now = time.monotonic()
        is_news = new.state != old.state or (new.action is BeatAction.RESIGN) != (
            old.action is BeatAction.RESIGN
        )
        if new.why == old.why or not (is_news or now >= self._logged_at + _AGAIN_S):
            return
        self._logged = new
        self._logged_at = now
        if new.why:
            logger.error("jobguard: %s", new.why)
        elif old.state == "no store":
            logger.info("jobguard: the store is reachable again")
        # A beat that resigned for a fault may still have it, because some faults show only in a leader.
        elif old.action is not BeatAction.RESIGN or not old.fault:
            logger.info("jobguard: this beat is healthy again")
