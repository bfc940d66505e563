"""Record in the store that it was rolled back, so that `status` and the alarms report it.

The store cannot know that itself. Only a process that used it before can notice (see `etcd.revisions`),
or a beat that has its latest plan on disk.
"""

from datetime import timedelta

from jobguard.etcd.client import EtcdClient, revisions_of
from jobguard.etcd.revisions import Rollback
from jobguard.etcd.txn import compare_mod, put_op
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.alarm import RolledBack
from jobguard.runs.records.encoding import encode, readable

# All surviving processes notice a rollback within this time. Their reports must raise only one alarm.
SAME_ROLLBACK = timedelta(minutes=10)


class RollbackReport:
    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._key = Keys(client.namespace).rolled_back()
        self._reported = revisions_of(client).rollback

    def pending(self) -> Rollback | None:
        """Return the rollback that this process has noticed and not reported yet. This sends no request."""
        rollback = revisions_of(self._client).rollback
        return None if rollback is self._reported else rollback

    def check(self) -> None:
        """Write the record if a rollback is pending. Raises JobguardError."""
        if rollback := self.pending():
            self.write(rollback)
            self._reported = rollback

    def write(self, rollback: Rollback) -> None:
        """Write the record, unless another process has just done so. Raises JobguardError."""
        now = self._client.store_time()
        cluster = cluster_name(rollback.cluster_id)
        kvs = self._client.range(self._key).kvs
        if any(old.cluster == cluster and now - old.at < SAME_ROLLBACK for old in readable(kvs, RolledBack)):
            return
        record = RolledBack(at=now, cluster=cluster, seen=rollback.seen, found=rollback.found)
        unchanged = compare_mod(self._key, kvs[0].mod_revision if kvs else 0)
        self._client.txn([unchanged], [put_op(self._key, encode(record))])
