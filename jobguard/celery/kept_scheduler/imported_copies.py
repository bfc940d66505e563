"""Make a row and its imported copy one job, of which the row is the only truth.

The copy gets the row's scheduler as its source. The leader then changes or withdraws it like any other row,
and the job keeps its history and its next planned time.
"""

import msgspec

from jobguard.celery.beat.leader import Leader
from jobguard.celery.beat.leader_transactions import Stale, send_all
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.observe.consistent_reads import read, under
from jobguard.runs.records.encoding import decode_known, encode
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER, Transaction, only_if


def take_over_copies(leader: Leader, source: str) -> None:
    """Give the jobs that were imported from the scheduler `source` back to it. Raises Stale."""
    client, keys = leader.client, leader.keys
    notes = client.prefix(keys.prefix("imported", source)).kvs
    if not notes:
        return
    ranges = read(client, [under(keys.prefix(part)) for part in ("schedules", "controls")]).ranges
    stored = {kv.key: kv for kvs in ranges for kv in kvs}
    steps = [_take_over(leader, source, note, stored) for note in notes]
    for position in range(0, len(steps), TOGETHER):
        written: list[bool] = send_all(client, steps[position : position + TOGETHER])
        if not all(written):
            raise Stale("an imported schedule")


def _take_over(
    leader: Leader, source: str, note: KeyValue, stored: dict[bytes, KeyValue]
) -> Transaction[bool]:
    keys, job = leader.keys, leader.keys.parts(note.key)[2]
    copy, pause = stored.get(keys.schedule(job)), stored.get(keys.control(job))
    seen, writes = [leader.fence.holds()], [delete_op(note.key)]
    for record in decode_known([copy.value] if copy else [], StoredSchedule):
        if copy and record.made_at_run_time:
            seen.append(compare_mod(copy.key, copy.mod_revision))
            writes.append(put_op(copy.key, encode(msgspec.structs.replace(record, source=source))))
    if pause and pause.mod_revision == note.mod_revision:  # the import wrote it, because the row was disabled
        seen.append(compare_mod(pause.key, pause.mod_revision))
        writes.append(delete_op(pause.key))
    return only_if(seen, *writes)
