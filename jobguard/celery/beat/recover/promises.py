"""Promise the workers that this beat starts no rerun for a TTL, while it cannot reach the store either.

cut_off_workers.py keeps the promise. The workers' side is in worker/leases/spared_time.py.
"""

import math
import time
from collections.abc import Callable
from contextlib import suppress

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import CLOCK, PROMISE, WORKER_ANSWER_S, ask, can_be_asked
from jobguard.celery.beat.election import beat_name
from jobguard.celery.control_links import broadcast, keep_alive
from jobguard.errors import ServerError

logger = get_logger("jobguard.beat")


class Promises:
    def __init__(
        self, app: Celery, ttl: float, store_answers: Callable[[float], bool], joined_at: Callable[[], float]
    ) -> None:
        """`joined_at` returns when this beat last entered the election, by which workers know it."""
        self._app = app
        self._ttl = ttl
        self._store_answers = store_answers
        self._joined_at = joined_at
        self._unanswered_at = self._promised_at = -math.inf
        self._are_possible = can_be_asked(app)

    def quiet_s(self) -> float:
        """Return for how long this beat has been in the election without making a promise."""
        since = max(self._joined_at(), self._promised_at) if self._are_possible else -math.inf
        return time.monotonic() - since

    def renew(self) -> float | None:
        if not self._are_possible:
            return None
        # The store has answered with an error, such as a refused login. The tick reports that.
        with suppress(ServerError):
            if not self._store_answers(self._ttl / 15):
                self._unanswered_at = time.monotonic()
        # Continue for a while after the store is back, because workers need time to get new leases.
        if time.monotonic() < self._unanswered_at + self._ttl / 3:
            try:
                self._promise()
            except Exception as error:  # noqa: BLE001 - each transport has errors of its own
                logger.info("jobguard: the store is slow or down, and the workers cannot be told: %s", error)
        return self._ttl / 10

    def stay_ready(self) -> None:
        """Keep the link in use. A standby sends nothing else on it, and its first promise must be quick.

        This takes seconds, so it must not share a thread with `renew`, which meanwhile opens another link.
        """
        if not self._are_possible:
            return
        try:
            keep_alive(self._app, WORKER_ANSWER_S)
        except Exception as error:  # noqa: BLE001 - the leader reports a broker that is down
            logger.debug("jobguard: the workers cannot be pinged: %s", error)

    def _promise(self) -> None:
        answers = ask(self._app, "ping", None, **{CLOCK: True})
        if clocks := {worker: answer[CLOCK] for worker, answer in answers.items() if CLOCK in answer}:
            self._promised_at = time.monotonic()
            arguments = {"beat": beat_name(), "clocks": clocks}
            broadcast(self._app, PROMISE, arguments=arguments, destination=sorted(clocks))
