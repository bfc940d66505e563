"""Let a new leader wait until the workers have replayed their claims after a failover: see runs/replay.py."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery.beat.candidates import candidates
from jobguard.celery.failover import read_failover
from jobguard.client import Client
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.failover import Coverage
from jobguard.runs.replay import can_be_replayed, has_survivor, is_replayed
from jobguard.runs.restore import DatabasePast

logger = get_logger("jobguard.beat")

WAIT = timedelta(seconds=45)
"""The wait counts from the new cluster's start. It is enough for a supervisor to restart a worker."""


@dataclass
class RollCall:
    client: Client
    _waiting: DatabasePast | None = None

    def past(self) -> DatabasePast | None:
        """Return what the next term may assume about the former cluster; None while workers are missing."""
        client = self.client
        keys = Keys(self.client.namespace)
        if not client.endpoints.kind.may_lose_writes:
            return DatabasePast()
        if (failover := read_failover(client)) is None:
            return DatabasePast(cluster_name(client.cluster_id()))
        now = client.store_time()
        if not failover.is_replayed:
            replayed = client.prefix(keys.prefix("replayed", failover.cluster)).kvs
            if not is_replayed(failover, list(readable(replayed, Coverage))):
                is_waiting = can_be_replayed(failover) and now < failover.at + WAIT
                return self._in_doubt(failover.cluster, now, is_waiting=is_waiting)
            record = encode(replace(failover, is_replayed=True))
            client.txn_until_known(success=(put_op(keys.failover(), record),))
            logger.warning(
                "jobguard: all workers have written their lost claims again, so no run is in doubt"
            )
        return DatabasePast(failover.cluster, replayed=failover.formers)

    def _in_doubt(self, cluster: str, now: datetime, *, is_waiting: bool) -> DatabasePast | None:
        if self._waiting is None or self._waiting.cluster != cluster:
            self._waiting = DatabasePast(cluster, noticed=now)
            if is_waiting:
                logger.warning("jobguard: the database has lost writes; waiting for the workers' claims")
        return None if is_waiting else self._waiting


def has_failed_over(client: Client, keys: Keys, former: str) -> bool:
    """Return whether the store is known to continue the cluster `former`, and so is no copy of it.

    Only the leader may ask. A copy lists production's beats, too, but their keys are gone once a beat leads.
    """
    if not client.endpoints.kind.may_lose_writes or (failover := read_failover(client)) is None:
        return False
    beats = [beat.code.registered for beat in candidates(client, keys) if beat.code]
    replayed = client.prefix(keys.prefix("replayed", failover.cluster)).kvs
    return has_survivor(failover, former, beats, list(readable(replayed, Coverage)))
