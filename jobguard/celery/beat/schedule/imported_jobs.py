"""Give the jobs that were imported from a scheduler back to it, once that scheduler is the source again."""

from itertools import batched

import msgspec

from jobguard.celery.beat.leader_store import LeaderStore, Stale
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.observe.reader import Reader
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER, Transaction, only_if


def take_back_imports(store: LeaderStore, source: str) -> None:
    """Make the scheduler `source` the source of the jobs that were imported from it. Raises Stale.

    The leader then changes or withdraws each like any other row, and the job keeps its history and its next
    planned time.
    """
    client = store.client
    keys = store.keys
    notes = client.prefix(keys.prefix("imported", source)).kvs
    if not notes:
        return
    ranges = Reader(client).read_parts("schedules", "controls").ranges
    stored = {kv.key: kv for kvs in ranges for kv in kvs}
    steps = [_take_back(store, source, note, stored) for note in notes]
    for part in batched(steps, TOGETHER, strict=False):
        written: list[bool] = store.send_all(part)
        if not all(written):
            raise Stale("an imported schedule")


def _take_back(
    store: LeaderStore, source: str, note: KeyValue, stored: dict[bytes, KeyValue]
) -> Transaction[bool]:
    keys = store.keys
    job = store.keys.parts(note.key)[2]
    copy = stored.get(keys.schedule(job))
    pause = stored.get(keys.control(job))
    seen = [store.fence.holds()]
    writes = [delete_op(note.key)]
    if copy and (record := first_readable([copy], StoredSchedule)) and record.made_at_run_time:
        seen.append(compare_mod(copy.key, copy.mod_revision))
        writes.append(put_op(copy.key, encode(msgspec.structs.replace(record, source=source))))
    # The import wrote this pause, because the row was disabled then.
    if pause and pause.mod_revision == note.mod_revision:
        seen.append(compare_mod(pause.key, pause.mod_revision))
        writes.append(delete_op(pause.key))
    return only_if(seen, *writes)
