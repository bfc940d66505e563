"""Keep the keys of a worker's calls, such as locks, beyond the worker's own lease.

A worker without the store cannot know whether its lease has expired, and another worker has its lock. So it
attaches such keys to a second, longer lease. If the worker dies, the leading beat revokes that *lock lease*,
just as it would start a rerun. So a beat's promise to start no rerun also means that no lock passes on.

    lock-leases/<lock lease>          on the lock lease: the beats whose promises the worker asks for
    lock-leases/<lock lease>/alive    on the worker's lease

Invariant: only a beat that the record names revokes the lease, and only when its last promise is over.
"""

from collections.abc import Collection, Iterator

from jobguard.etcd.txn import compare_absent, compare_mod, compare_present, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.transaction_parts import Fence, Transaction, only_if
from jobguard.system.struct_types import build_decoders

TTLS = 5
"""A lock lease lasts this many times as long as its worker's lease. Two thirds of it are always left."""

_ALIVE = b"/alive"


class LockLease(Record, frozen=True, kw_only=True):
    beats: tuple[str, ...]
    # The worker relies on a beat's promise for this many seconds.
    promise_s: float


build_decoders(LockLease)


def bind(keys: Keys, lock_lease: int, record: LockLease, lease: int, *, is_new: bool) -> Transaction[bool]:
    """Write a lock lease's record, and tie it to the worker's `lease`. False if a beat has given it up."""
    key = keys.lock_lease(lock_lease)
    writes = put_op(key, encode(record), lock_lease), put_op(key + _ALIVE, b'{"v":1}', lease)
    return only_if(() if is_new else (compare_present(key),), *writes)


def abandoned(lease_keys: Collection[KeyValue], beat: str, quiet_s: float) -> Iterator[KeyValue]:
    """Yield the records of the leases that `beat` may revoke, which has made no promise for `quiet_s`."""
    present = {kv.key for kv in lease_keys}
    for kv in lease_keys:
        if not kv.key.endswith(_ALIVE) and kv.key + _ALIVE not in present:
            record = first_readable([kv], LockLease)
            if record and beat in record.beats and quiet_s > record.promise_s:
                yield kv


def give_up(fence: Fence, record: KeyValue) -> Transaction[bool]:
    """Delete a lock lease's record, unless its worker is back. After that, the lease may be revoked."""
    unchanged = compare_mod(record.key, record.mod_revision), compare_absent(record.key + _ALIVE)
    return only_if((fence.holds(), *unchanged), delete_op(record.key))
