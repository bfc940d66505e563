"""Record in the store that it has lost its data, if it has come back empty.

An emptied store looks like a new installation. Only a process that also used the old store can notice the
loss.
"""

from datetime import datetime

from jobguard.client import Client
from jobguard.errors import Compacted
from jobguard.etcd.txn import compare_absent, put_op
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.alarm import Emptied
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.schedule import Identity
from jobguard.runs.restore import is_from_backup


class EmptiedWatch:
    """Remembers which cluster a long-lived client uses, and since when."""

    def __init__(self, client: Client) -> None:
        self._client, self._keys = client, Keys(client.namespace)
        self._known: tuple[str, datetime] | None = None

    def check(self) -> None:
        """Write the record if a new store has answered since the last call. Raises JobguardError."""
        cluster = cluster_name(self._client.cluster_id())
        if self._known and self._known[0] == cluster:
            return
        now, key = self._client.store_time(), self._keys.emptied()
        if self._known and self._was_founded_after(self._known[1], cluster):
            record = Emptied(at=now, cluster=cluster, former=self._known[0])
            self._client.txn([compare_absent(key)], [put_op(key, encode(record))])
        self._known = cluster, now

    def _was_founded_after(self, moment: datetime, cluster: str) -> bool:
        """Whether the store began empty, and was not restored, recovered, or started with its old data."""
        for identity in readable(self._client.range(self._keys.identity()).kvs, Identity):
            if identity.former or is_from_backup(identity, cluster) or identity.since < moment:
                return False
        try:  # without beats there is no identity, but a restore also compacts all earlier revisions
            self._client.range(self._keys.identity(), revision=1, count_only=True)
        except Compacted:
            return False
        return True
