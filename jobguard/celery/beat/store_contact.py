"""Know whether the loop can use the store, and send what may run without it while it cannot.

in touch ── a tick fails for want of the store ──▶ cut off ── the store answers ──▶ in touch
"""

import math
import time
from datetime import UTC, datetime

from jobguard.celery.beat.plan.offline import OfflineSender
from jobguard.celery.beat.report.outage_report import OutageReport

WORKERS_REPORT_S = 5.0
"""After an outage of the store, workers write down within this time how their runs ended."""


class StoreContact:
    def __init__(self, report: OutageReport) -> None:
        # This says why the loop is cut off, and is empty while it is in touch.
        self.error = ""
        self._report = report
        # There is a sender only while the loop is cut off, and only if this beat led before.
        self._sender: OfflineSender | None = None
        self._down_at = -math.inf

    def cut_off(self, error: str, since: datetime, sender: OfflineSender | None) -> None:
        """Note a failed tick. `sender` has the plan of the present term, if there is one."""
        self.error = error
        self._sender = sender or self._sender
        self._report.note_store_down(since)

    def in_touch(self) -> None:
        """Note that the store has answered. Another beat may lead by now, so nothing more is sent."""
        self.error = ""
        self._sender = None

    def send_due(self) -> None:
        if self._sender is not None:
            self._sender.send_due()

    def note(self, *, is_down: bool) -> None:
        """Note in each tick whether the store is down, for the loop or for the election."""
        if is_down:
            self._report.note_store_down(datetime.now(UTC))
            self._down_at = time.monotonic()
        else:
            self._report.note_store_up(datetime.now(UTC))

    def was_just_down(self) -> bool:
        return time.monotonic() < self._down_at + WORKERS_REPORT_S
