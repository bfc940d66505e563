"""Keep the history within its budget and remove finished one-offs, in a thread of each beat.

Both may read thousands of keys, and the scheduler must not wait for that.
"""

import time
from collections.abc import Callable
from datetime import timedelta
from threading import Event, Thread

from celery.utils.log import get_logger

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.history.budget import Budget
from jobguard.history.one_offs import REMEMBERED, forget_ended_jobs, remove_finished
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

_ONE_OFFS_EVERY_S = 3600.0


class BudgetKeeper:
    def __init__(self, settings: Settings, leads: Callable[[], bool]) -> None:
        self._settings, self._leads = settings, leads
        self._closed = Event()
        self._one_offs_at = 0.0

    def start(self) -> None:
        Thread(target=self._run, name="jobguard-history", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        budget = Budget()
        with Client.from_settings(self._settings) as client:
            while not self._closed.wait(budget.pause_s):
                try:
                    budget.keep(client)
                    self._remove_one_offs(client)
                except JobguardError as error:
                    logger.debug("jobguard: trimming the history is postponed: %s", error)
                except Exception:
                    # Without this thread, the store would fill up.
                    logger.exception("jobguard: trimming the history failed; trying again")

    def _remove_one_offs(self, client: Client) -> None:
        if self._leads() and time.monotonic() >= self._one_offs_at:
            now = client.store_time()
            remove_finished(client, now, REMEMBERED, timedelta(days=self._settings.history_days))
            forget_ended_jobs(client, now)
            self._one_offs_at = time.monotonic() + _ONE_OFFS_EVERY_S
