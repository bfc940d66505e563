"""Let a leader that cannot reach the broker give way to a beat that can.

1. A message of the leader fails, and so does a new connection. The leader stores the error.
2. Each standby that finds the error tries the broker. If that answers, the standby adds its name.
3. The leader finds a name. If it still cannot connect, it resigns.

So the leadership stays where it is while the broker is down for all, and when it comes back for all.
"""

import os
import socket
from collections.abc import Callable

import msgspec
from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import connection_error
from jobguard.celery.beat.campaign import Campaign
from jobguard.celery.beat.leader import Leader
from jobguard.client import Client
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.runs.keys import Keys
from jobguard.runs.masking import error_text
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import NoBroker
from jobguard.runs.transaction_parts import see

logger = get_logger("jobguard.beat")

LOOK_S = 2.0
_STANDBY_S = 5.0
_ERROR_MAX = 300


class GiveWay:
    """Takes this beat's part, as the leader or as a standby. A beat without an error tries no connection."""

    def __init__(
        self, app: Celery, client: Client, campaign: Campaign, leader: Callable[[], Leader | None]
    ) -> None:
        self._app, self._client, self._campaign, self._leader = app, client, campaign, leader
        self._key = Keys(client.namespace).no_broker()
        self.error = ""  # why this beat could not reach the broker when it tried last

    def look(self) -> float:
        """Take the next step, and return the seconds until the one after it."""
        if (leader := self._leader()) is None:
            self._offer_to_lead()
            return _STANDBY_S
        if self.error or leader.waits_for_broker():
            self._ask_for_successor(leader)
        return LOOK_S

    def _ask_for_successor(self, leader: Leader) -> None:
        fence, term = leader.fence, int(leader.fence.create_revision)
        stored = see(self._client.get(self._key), NoBroker)
        # Only after reading: the broker may have come back for this beat, too, since a standby reached it.
        error = self._connect()
        if not error:
            self._client.txn([fence.holds()], [delete_op(self._key)])
        elif stored is None or stored.record.leader != term:
            self._client.txn([fence.holds()], [put_op(self._key, encode(NoBroker(leader=term, error=error)))])
        elif successor := stored.record.reached_by:
            logger.warning(
                "jobguard: this beat cannot reach the broker, but %s can, so it resigns", successor
            )
            self._client.txn([fence.holds()], [delete_op(self._key)])
            self._campaign.resign(fence)
        self.error = error

    def _offer_to_lead(self) -> None:
        stored = see(self._client.get(self._key), NoBroker)
        is_wanted = stored is not None and not stored.record.reached_by and not self._campaign.trouble
        if is_wanted or self.error:
            self.error = self._connect()
        if stored and is_wanted and not self.error:
            offer = msgspec.structs.replace(
                stored.record, reached_by=f"{socket.gethostname()} pid {os.getpid()}"
            )
            self._client.txn(
                [compare_mod(self._key, stored.mod_revision)], [put_op(self._key, encode(offer))]
            )

    def _connect(self) -> str:
        error = connection_error(self._app)
        return error_text(error)[:_ERROR_MAX] if error else ""
