"""Queue the calls of tasks whose `jobguard` option limits how many calls run at a time.

Say that `sync(customer)` has a `lock` on its argument, and two calls for customer 7 arrive together. Both
enter that customer's queue. The first one runs, and the second one waits or leaves.

    enter ──▶ waiting ─────▶ may run ──complete──▶ gone, with completed/<name> in its place
      │          └──leave──▶ gone  └──leave──▶ gone
      └──▶ not entered, because another call may run, or has completed lately

Calls that share a limit have the same lock name, which is made of the task and some of its arguments. Each
call in the queue has a key under locks/<name>/, and the oldest key comes first.

Invariant: a call can complete only while its key is in the queue, which its fencing token proves. So if only
one call may run at a time, a single read tells a call whether it may start. It may if its key is the first
and no completed call is recorded. Then no other call can start until this one leaves the queue.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta

from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_mod,
    compare_none,
    compare_present,
    delete_op,
    get_op,
    get_prefix_op,
    keys_read,
    only,
    prefix_end,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import Compare, RequestOp, TxnResponse
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.transaction_parts import Seen, Transaction, nested, only_if, see
from jobguard.system.struct_types import build_decoders

KEY_OF_RUN = "-key"
"""In a lock's queue, a scheduled run's nonce is the nonce of its claim with this suffix."""


class QueuedCall(Record, frozen=True, kw_only=True):
    """A call of a task whose `jobguard` option limits how many calls run at a time.

    It is stored under locks/<name>/<lease>/<nonce>, in the queue of all calls that share the limit. The first
    `most` calls in the queue may run, and the others wait. The key is attached to the worker's lease or
    lock lease, and its create_revision is the fencing token.
    """

    # Other locks store a lock_queue.Contender under such keys. Commands and pages read both types as a
    # Contender, so a field that both have must mean the same.
    name: str
    host: str
    pid: int
    nonce: str
    # This is when the call got its turn, or began to wait for it.
    since: datetime
    worker: str = ""
    task_id: str = ""
    # This is Celery's `request.retries`.
    r: int = 0
    most: int = 1
    # This is the planned time of the run that has sent the call. It is None if that is not known.
    sent_by: datetime | None = None
    # The entry is or was a ticket: see call_lines.py.
    has_line: bool = False

    @property
    def holder(self) -> str:
        return f"{self.host} pid {self.pid}"


DROPS_KEPT = timedelta(days=1)


class DroppedCalls(Record, frozen=True, kw_only=True):
    """Calls that their `limit` has dropped in one hour, stored under dropped-calls/<task>/<hour> on a lease.

    The key's version counts them. So any number of workers can add a call without reading the key.
    Calls that have `piled_up` were skipped by a `lock` or `once`, after they had waited for the store.
    """

    task: str
    hour: datetime
    piled_up: bool = False


def count_drop(keys: Keys, task: str, now: datetime, lease: int, *, piled_up: bool = False) -> RequestOp:
    hour = now.replace(minute=0, second=0, microsecond=0)
    record = DroppedCalls(task=task, hour=hour, piled_up=piled_up)
    return put_op(keys.dropped_calls(task, hour), encode(record), lease)


class Completed(Record, frozen=True, kw_only=True):
    """A call that has returned. No other call with the same lock name starts before `until`.

    It is stored under completed/<name>, on a lease that lasts longer than `until`. If its window is a run, it
    is stored under subtasks-once/<job>/<nominal>/<digest of the name>, as long as that run's history. Then it
    has neither `name` nor `result`, which may be secret.

    `nonce` is the nonce of the call's `QueuedCall`, and `result` is its return value as JSON. A scheduled run
    also has its `job` and its `planned` time.
    """

    name: str
    host: str
    pid: int
    nonce: str
    finished: datetime
    until: datetime
    task_id: str = ""
    result: str | None = None
    job: str = ""
    planned: datetime | None = None


build_decoders(QueuedCall, Completed)


@dataclass(frozen=True, slots=True)
class QueuedTurn:
    """A call's entry in the queue of a lock. If it cannot be decoded, `turn` is None, but it still counts."""

    key: bytes
    token: int
    turn: QueuedCall | None
    lease: int = 0

    @property
    def holder(self) -> str:
        return self.turn.holder if self.turn else "an unknown process"


@dataclass(frozen=True, slots=True)
class TurnQueue:
    """The calls that run or wait under one lock name, the oldest first, and the latest completed call."""

    revision: int
    turns: tuple[QueuedTurn, ...]
    ours: QueuedTurn | None
    completed: Seen[Completed] | None

    @property
    def before(self) -> tuple[QueuedTurn, ...]:
        """The calls that are ahead of ours in the queue, or all calls if ours is not in it."""
        return self.turns[: self.turns.index(self.ours)] if self.ours else self.turns

    def without_us(self) -> TurnQueue:
        return TurnQueue(self.revision, self.before, None, self.completed)


def enter(
    keys: Keys,
    turn: QueuedCall,
    *,
    lease: int,
    only_if_free: bool,
    old_completion: int | None = None,
    within: Occurrence | None = None,
    lock_lease: int = 0,
) -> Transaction[TurnQueue]:
    """Put a call in the queue of its lock. With `only_if_free`, do so only if the queue is empty.

    If the task has the option `once`, no call starts for some time after another has completed. When that
    time is over, pass `old_completion`, the mod_revision of the completed call's record, or 0 if there is no
    such record. If yet another call has completed since, this call does not enter the queue.

    In the result, `ours` is None if the call did not enter.
    """
    place = keys.turn(turn.name, lease, turn.nonce)
    line = keys.turns(turn.name)
    completed = keys.completed(turn.name, within)
    unused: tuple[Compare, ...] = ()
    if old_completion is not None:
        unused = (compare_mod(completed, old_completion) if old_completion else compare_absent(completed),)
    free = (compare_none(line, prefix_end(line)),) if only_if_free else ()
    reads = (get_prefix_op(line), get_op(completed))
    return Transaction(
        compare=(compare_absent(place), *unused, *free),
        success=(put_op(place, encode(turn), lock_lease or lease), *reads),
        failure=reads,
        read=lambda answer: _read_queue(answer, place),
    )


def look(keys: Keys, name: str, place: bytes, within: Occurrence | None = None) -> Transaction[TurnQueue]:
    """Read the queue of the lock `name`. `place` is the key of the caller's own entry, if it has one."""
    reads = (get_prefix_op(keys.turns(name)), get_op(keys.completed(name, within)))
    return Transaction(compare=(), success=reads, failure=(), read=lambda answer: _read_queue(answer, place))


def take_over(keys: Keys, turn: QueuedCall, place: bytes, lease: int) -> Transaction[TurnQueue]:
    """Make the ticket `place` this call's entry. If the ticket is gone, the call enters last."""
    ops = (
        put_op(place, encode(turn), lease),
        get_prefix_op(keys.turns(turn.name)),
        get_op(keys.completed(turn.name)),
    )
    return Transaction(compare=(), success=ops, failure=(), read=lambda answer: _read_queue(answer, place))


def still_holds(place: bytes, token: int) -> Transaction[bool]:
    """Ask whether the entry `place`, with this fencing token, is still in the queue."""
    return only_if((compare_created(place, token),), get_op(place))


def begin(place: bytes, token: int, turn: QueuedCall, *, lease: int) -> Transaction[bool]:
    """Record since when a call may run. `place` is the key of its entry, and `token` its fencing token."""
    return only_if((compare_created(place, token),), put_op(place, encode(turn), lease))


def regain(
    keys: Keys, place: bytes, turn: QueuedCall, *, lease: int, within: Occurrence | None
) -> Transaction[bool]:
    """Put the entry `place` of a call that has outlived its lease on another `lease`.

    Returns False if the entry has expired, and another call has entered the queue or completed since.
    """
    line = keys.turns(turn.name)
    put = put_op(place, encode(turn), lease)
    unused = compare_none(line, prefix_end(line)), compare_absent(keys.completed(turn.name, within))

    def read(answer: TxnResponse) -> bool:
        (write,) = answer.responses
        return (write.response_txn or answer).succeeded

    return Transaction(
        compare=(compare_present(place),),
        success=(put,),
        failure=(nested(unused, (put,)),),
        read=read,
    )


def leave(place: bytes, token: int) -> Transaction[bool]:
    """Delete a call's entry from the queue of its lock. `place` is its key, and `token` its fencing token.

    Returns False if the entry was gone already.
    """
    return only_if((compare_created(place, token),), delete_op(place))


def withdraw(place: bytes) -> Transaction[bool]:
    """Delete a call's entry from the queue of its lock, if no answer came when the entry was written.

    The call does not know its fencing token then. This is safe without it, because the key `place` contains a
    random id that no other call has.
    """
    return only_if((), delete_op(place))


def complete(
    key: bytes, place: bytes, token: int, completed: Completed, *, lease: int, counts_late: bool = False
) -> Transaction[bool]:
    """Record under `key` that a call has returned, and delete its entry `place` from the queue.

    Returns False, and records nothing, if the entry was gone already, for example because its lease had
    expired. With `counts_late`, it records the call even then.
    """

    def read(answer: TxnResponse) -> bool:
        if answer.succeeded:
            return True
        (stored,) = keys_read(answer)
        there = see(stored, Completed)
        return there is not None and there.record.nonce == completed.nonce

    return Transaction(
        compare=() if counts_late else (compare_created(place, token),),
        success=(delete_op(place), put_op(key, encode(completed), lease)),
        failure=(get_op(key),),
        read=read,
    )


def _read_queue(answer: TxnResponse, place: bytes) -> TurnQueue:
    *_writes, entries, completed = ranges_read(answer)
    queued = sorted(entries, key=lambda kv: kv.create_revision)
    turns = tuple(
        QueuedTurn(kv.key, int(kv.create_revision), first_readable([kv], QueuedCall), kv.lease)
        for kv in queued
    )
    ours = next((call for call in turns if call.key == place), None)
    return TurnQueue(int(answer.revision), turns, ours, see(only(completed), Completed))
