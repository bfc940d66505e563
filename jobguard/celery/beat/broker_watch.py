"""Notice that the broker is down while no run is due, so that an afternoon's fault wakes no one at night.

The leader keeps one connection, and tests it every 20 seconds. Only an outage that lasts makes it suspect the
broker, as a failed message does at once. handover.py then finds the fault, and asks for a successor.
"""

import time
from collections.abc import Callable

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.broker_link import BrokerLink

logger = get_logger("jobguard.beat")

BROKER_TEST_S = 20.0
QUIET_OUTAGE_S = 95.0
"""The alarm waits another 30 seconds. So an outage of two minutes raises none, and one of three does."""


class BrokerWatch:
    """`test` runs in a thread of its own, because the broker may hang. The loop reads `is_down`."""

    def __init__(self, app: Celery, leads: Callable[[], bool]) -> None:
        self._app = app
        self._leads = leads
        self._link: BrokerLink | None = None
        # This is when the first test began that has not passed.
        self._failing_since: float | None = None

    @property
    def is_down(self) -> bool:
        since = self._failing_since
        return since is not None and time.monotonic() - since >= QUIET_OUTAGE_S

    def test(self) -> None:
        if not self._leads():
            self._failing_since = None
            if self._link:
                self._link.drop()
            return
        if self._failing_since is None:
            self._failing_since = time.monotonic()
        self._link = self._link or BrokerLink(self._app)
        try:
            self._link.open()
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.debug("jobguard: the broker does not answer: %s", error)
        else:
            self._failing_since = None
