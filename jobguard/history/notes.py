"""Delete the records of silences that have ended, and of jobs that have been gone for a day."""

from collections.abc import Iterable
from datetime import datetime
from itertools import batched

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import compare_mod, delete_op
from jobguard.etcd.wire import KeyValue
from jobguard.history.one_offs import stored_schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Silence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import GONE_FOR, Gone, StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER, nested


def forget_old_notes(client: EtcdClient, now: datetime) -> None:
    """Delete old notes. Those of gone jobs stay while the schedule is empty, because they raise its alarm."""
    keys = Keys(client.namespace)
    silences, gone = (client.prefix(keys.prefix(part)).kvs for part in ("silenced", "gone"))
    _delete(client, (kv for kv in silences for silence in readable([kv], Silence) if silence.until <= now))
    old = [kv for kv in gone for record in readable([kv], Gone) if now - record.at >= GONE_FOR]
    schedules = stored_schedules(client, keys.prefix("schedules"), StoredSchedule)
    if old and any(schedule.record.fills_the_schedule for schedule in schedules):
        _delete(client, old)


def _delete(client: EtcdClient, kvs: Iterable[KeyValue]) -> None:
    deletes = [nested((compare_mod(kv.key, kv.mod_revision),), (delete_op(kv.key),)) for kv in kvs]
    for part in batched(deletes, TOGETHER, strict=False):
        client.txn(success=part)
