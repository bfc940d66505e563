"""Promise the workers that this beat starts no rerun for a TTL, while it cannot reach the store either.

A promise counts from the worker's own clock, which its reply to a ping has. So a reply may be late: each
worker gets its promise when its reply comes, and a slow worker holds up no other.

cut_off_workers.py keeps the promise. The workers' side is in worker/leases/spared_time.py.
"""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import CLOCK, PROMISE, answers_by_node, can_be_asked
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.probe import Probe
from jobguard.celery.control_links import ControlLink, borrowed, broadcast_on, keep_alive, read_late_replies
from jobguard.errors import ServerError

logger = get_logger("jobguard.beat")

# Replies within this time share one broadcast, because each broadcast goes to all workers.
_TOGETHER_S = 0.1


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
        # The replies have their own thread, because `renew` waits a second for the store.
        self._pings = Probe[None]("pings")
        self._failure = ""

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
        if self._are_needed():
            self._pings.ask(self._keep_promising)
        return self._ttl / 10

    def stay_ready(self) -> None:
        """Keep the link in use. A standby sends nothing else on it, and its first promise must be quick.

        This takes seconds, so it must not share a thread with `renew`, which meanwhile opens another link.
        """
        if not self._are_possible:
            return
        try:
            read_late_replies(self._app)
            keep_alive(self._app)
        except Exception as error:  # noqa: BLE001 - the leader reports a broker that is down
            logger.debug("jobguard: the workers cannot be pinged: %s", error)

    def _are_needed(self) -> bool:
        # Continue for a while after the store is back, because workers need time to get new leases.
        return time.monotonic() < self._unanswered_at + self._ttl / 3

    def _keep_promising(self) -> None:
        try:
            with borrowed(self._app) as control:
                self._ping_and_promise(control)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            if str(error) != self._failure:
                text = (
                    "jobguard: the store is slow or down, and the workers get no promise from this beat: %s"
                )
                logger.warning(text, error)
            self._failure = str(error)
        else:
            self._failure = ""

    def _ping_and_promise(self, control: ControlLink) -> None:
        replies: list[Any] = []
        pinged_at = -math.inf
        while self._are_needed():
            if self._is_ping_due(pinged_at):
                pinged_at = time.monotonic()
                ping = {"arguments": {CLOCK: True}, "reply": True, "timeout": 0}
                broadcast_on(control, self._app, "ping", on_late=replies.append, **ping)
            control.listen(_TOGETHER_S)
            answers = answers_by_node(replies)
            replies.clear()
            self._promise(control, answers)

    def _is_ping_due(self, pinged_at: float) -> bool:
        """Ping at a steady pace, and last at a fixed time after the outage, since promises delay reruns."""
        pause_s = self._ttl / 5
        last_at = self._unanswered_at + pause_s
        return pinged_at < last_at and time.monotonic() >= min(pinged_at + pause_s, last_at)

    def _promise(self, control: ControlLink, answers: dict[str, Any]) -> None:
        if clocks := {worker: answer[CLOCK] for worker, answer in answers.items() if CLOCK in answer}:
            self._promised_at = time.monotonic()
            arguments = {"beat": beat_name(), "clocks": clocks}
            control.broadcast(self._app, PROMISE, arguments=arguments, destination=sorted(clocks))
