"""Find the node of the broker at which the workers listen, and make it this beat's home.

Say that the first of two Redis servers cuts only the beat's connection. The beat moves to the second, where
no worker would get its messages. The scout asks each node in the order of `broker_url`, and leads the beat
back to the first one at which a worker replies.
"""

from contextlib import suppress

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery import ask_workers
from jobguard.celery.broker_link import BrokerLink
from jobguard.celery.control_links import SILENT_MAX_S, ControlLink

logger = get_logger("jobguard.beat")

SCOUT_S = 5.0


class Scout:
    def __init__(self, app: Celery) -> None:
        self._app = app
        self._nodes = BrokerLink(app).nodes

    def is_needed(self) -> bool:
        return len(self._nodes.urls) > 1

    def look(self) -> None:
        nodes = self._nodes
        nodes.is_followed = True
        if not nodes.are_workers_in_doubt:
            return
        # Wait for late replies only if no node has a prompt one, because each empty node costs that wait.
        if url := self._first_with_workers(ask_workers.WORKER_ANSWER_S) or self._first_with_workers(
            SILENT_MAX_S
        ):
            if url != nodes.home:
                number = nodes.urls.index(url) + 1
                logger.info("jobguard: sending to URL %d of the broker, where the workers listen", number)
            nodes.move_home(url)
            # A worker that restarts goes to the first node, so keep looking until the beat is there.
            nodes.are_workers_in_doubt = url != nodes.urls[0]

    def _first_with_workers(self, wait_s: float) -> str | None:
        return next((url for url in self._nodes.urls if self._has_workers(url, wait_s)), None)

    def _has_workers(self, url: str, wait_s: float) -> bool:
        control = ControlLink(self._app, url)
        try:
            # The link notes a failure for the order of the nodes, and the loop reports a broker that is down.
            with suppress(Exception):
                control.link.open()
                if not ask_workers.can_be_asked(self._app):
                    return self._nodes.may_have_workers(url)
                return bool(control.broadcast(self._app, "ping", reply=True, timeout=wait_s, limit=1))
            return False
        finally:
            control.link.drop()
