"""The parts from which the transactions of runs are built, and how their answers are read.

Each step of a run is built as a `Transaction`, which has what to compare, what to write, and a function that
reads the answer. Only its `send` reaches the store. For example, `claim` builds one, and a pool process sends
it and gets a `Claimed` or a `Rejected`. So a test can play a run's whole life without a store's process.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, overload

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    delete_op,
    get_op,
    keys_read,
    prefix_end,
    put_op,
)
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, TxnRequest, TxnResponse
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.records.encoding import Record, decode, encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import RERUN_WAIT_MAX, Attempt, Done, Open, Unanswered

if TYPE_CHECKING:
    from jobguard.etcd.client import EtcdClient


Ops = tuple[RequestOp, ...]


@dataclass(frozen=True, slots=True)
class LazyOps:
    """Operations that are built only when they are sent."""

    build: Callable[[], Ops]

    def __iter__(self) -> Iterator[RequestOp]:
        return iter(self.build())


@dataclass(frozen=True, slots=True)
class Transaction[T]:
    """A transaction, and how to `read` its answer. If the answer is lost, it may be sent again.

    If it is `likely` to succeed, its first sending leaves out `failure`.
    """

    compare: tuple[Compare, ...]
    success: Ops
    failure: Ops | LazyOps
    read: Callable[[TxnResponse], T]
    likely: bool = False

    @property
    def request(self) -> TxnRequest:
        return TxnRequest(compare=self.compare, success=self.success, failure=tuple(self.failure))

    def send(self, client: EtcdClient, timeout: float | None = None) -> T:
        """Send this until the store answers. Raises Unavailable or OutcomeUnknown after `timeout` seconds."""
        parts = self.compare, self.success, self.failure
        return self.read(client.txn_until_known(*parts, timeout=timeout, likely=self.likely))


def only_if(compare: Sequence[Compare], *writes: RequestOp) -> Transaction[bool]:
    """Return a transaction that does `writes` if all of `compare` holds. Its result says whether it did."""
    return Transaction(tuple(compare), writes, (), lambda answer: answer.succeeded)


def nested(compare: tuple[Compare, ...], success: Ops, failure: Ops = ()) -> RequestOp:
    """Return a transaction that is one operation of another one."""
    return RequestOp(request_txn=TxnRequest(compare=compare, success=success, failure=failure))


TOGETHER = 60
"""This many steps fit into one transaction, and each step may have this many operations.

etcd counts both together, and allows 128.
"""


def together[T](steps: Sequence[Transaction[T]]) -> Transaction[list[T]]:
    """Combine up to `TOGETHER` transactions in one. Each still succeeds or fails by itself."""

    def read(answer: TxnResponse) -> list[T]:
        inner = (response.response_txn for response in answer.responses)
        # The header of a nested answer is empty; what it wrote has the revision of the whole.
        whole = (msgspec.structs.replace(response, header=answer.header) for response in inner if response)
        return [step.read(response) for step, response in zip(steps, whole, strict=True)]

    ops = tuple(RequestOp(request_txn=step.request) for step in steps)
    return Transaction(compare=(), success=ops, failure=(), read=read)


@dataclass(frozen=True, slots=True)
class Fence:
    """The election key by which a beat leads. The beat's transactions fail once another beat leads."""

    key: bytes
    create_revision: int

    def holds(self) -> Compare:
        return compare_created(self.key, self.create_revision)


@dataclass(frozen=True, slots=True)
class Seen[R: Record]:
    """A record as it was read from the store, with the revisions that a later transaction compares."""

    record: R
    mod_revision: int
    create_revision: int = 0
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Written:
    """The transaction was carried out, perhaps by an earlier sending whose answer was lost.

    `left_out` has the runs of a plan that are known to have had a record already.
    """

    revision: int
    left_out: Collection[Occurrence] = ()


@dataclass(frozen=True, slots=True)
class Deposed:
    """This beat does not lead any more, so nothing was written and it must not act."""


@dataclass(frozen=True, slots=True)
class Moved:
    """Another process changed the record first, so nothing was written. Read it again."""


Led = Written | Deposed | Moved
"""What became of a step of the leading beat."""


def put_as_leader(
    fence: Fence, key: bytes, record: Record, compare: Sequence[Compare], also: Sequence[RequestOp] = ()
) -> Transaction[Led]:
    """Write `record` under `key`, and do `also`, if this beat still leads and `compare` holds.

    Every transaction of a beat compares its election key. So a beat that has lost its leadership, but does
    not know it yet, changes nothing.
    """
    value = encode(record)

    def read(answer: TxnResponse) -> Led:
        if answer.succeeded:
            return Written(answer.revision)
        leader, there = keys_read(answer)
        # An earlier sending has written the record, and its answer was lost.
        if there and there.value == value:
            return Written(there.mod_revision)
        return Moved() if leader and leader.create_revision == fence.create_revision else Deposed()

    return Transaction(
        compare=(fence.holds(), *compare),
        success=(put_op(key, value), *also),
        failure=(get_op(fence.key), get_op(key)),
        read=read,
    )


def audited_change(
    keys: Keys, audits: Sequence[Audit], nonce: str, seen: Iterable[Compare], writes: Iterable[RequestOp]
) -> Transaction[int]:
    """Return a transaction that writes `writes` and `audits` if all of `seen` holds. `nonce` is random.

    Its result is the revision of the change, or 0 if nothing was changed. If the transaction is sent again
    because its answer was lost, it finds its own first audit entry.
    """
    entries = [
        keys.audit(audit.at, f"{nonce}-{number}" if number else nonce) for number, audit in enumerate(audits)
    ]

    def read(answer: TxnResponse) -> int:
        if answer.succeeded:
            return int(answer.revision)
        (written,) = keys_read(answer)
        return int(written.mod_revision) if written else 0

    records = (put_op(entry, encode(audit)) for entry, audit in zip(entries, audits, strict=True))
    return Transaction(
        compare=(compare_absent(entries[0]), *seen),
        success=(*writes, *records),
        failure=(get_op(entries[0]),),
        read=read,
    )


# --- reading answers ---


@overload
def see[R: Record](kv: KeyValue, kind: type[R]) -> Seen[R]: ...
@overload
def see[R: Record](kv: KeyValue | None, kind: type[R]) -> Seen[R] | None: ...
def see[R: Record](kv: KeyValue | None, kind: type[R]) -> Seen[R] | None:
    """Decode the record in `kv`, and keep its revisions. Return None if there is no `kv`."""
    return Seen(decode(kv.value, kind), kv.mod_revision, kv.create_revision, kv.lease) if kv else None


# --- comparing and writing the records of a run ---


def open_at(keys: Keys, occurrence: Occurrence, n: int, r: int) -> tuple[Compare, Compare]:
    """Return comparisons that hold if the run is open at attempt `n` and retry `r`."""
    return _begins(keys.open(occurrence), b'{"v":1,"n":%d,"r":%d,' % (n, r))


def is_namespace(keys: Keys, identity: str) -> tuple[Compare, Compare]:
    """Return comparisons that hold if this namespace has the id `identity`.

    Its name is not enough, because another store may have a namespace with the same name.
    """
    return _begins(keys.identity(), b'{"v":1,"id":%s,' % msgspec.json.encode(identity))


def _begins(key: bytes, begins: bytes) -> tuple[Compare, Compare]:
    return (
        Compare(target="VALUE", result="GREATER", key=key, value=begins),
        Compare(target="VALUE", result="LESS", key=key, value=prefix_end(begins)),
    )


def next_attempt(record: Open, *, lost: int, not_before: datetime) -> Open:
    """Return the record of an open run at its next attempt. `lost` is how many attempts were lost so far."""
    return msgspec.structs.replace(
        record,
        n=record.n + 1,
        r=0,
        lost=lost,
        not_before=not_before,
        retry_at=None,
        retries=None,
        published=0,
        published_at=None,
        planner="",
        unguarded="",
        own_call=False,
        expires=record.expiry_lasting(not_before + RERUN_WAIT_MAX),
        task_id="",
        send_error="",
        waiting=None,
    )


def next_retry(record: Open, r: int, *, due: datetime, own_call: bool) -> Open:
    # The message has arrived after all, so the send error is cleared.
    record = msgspec.structs.replace(record, send_error="", waiting=None)
    return msgspec.structs.replace(
        record, r=r, retry_at=due, not_before=None, unguarded="", own_call=own_call or record.own_call
    )


def put_verdict(keys: Keys, occurrence: Occurrence, done: Done) -> Ops:
    return (
        delete_op(keys.open(occurrence)),
        delete_op(keys.running(occurrence)),
        put_op(keys.done(occurrence), encode(done)),
    )


def put_attempt(keys: Keys, occurrence: Occurrence, attempt: Attempt | None) -> Ops:
    if attempt is None:
        return ()
    return (put_op(keys.attempt(occurrence, attempt.n, attempt.r), encode(attempt)),)


def notify_callers(keys: Keys, given_up: Open, reason: str, at: datetime) -> tuple[RequestOp, ...]:
    """Have the leading beat notify the callers of the open attempt that no worker stores its result."""
    if given_up.task_id:
        # The scheduler that chose the id keeps its own records of the task. A beat lacks their details,
        # and would overwrite them.
        return ()
    # A task that only waits for its subtasks has stored its result already.
    if given_up.waiting and not given_up.waiting.workflow:
        return ()
    key = keys.unanswered(task_id(keys.namespace, given_up.occurrence, given_up.n))
    return (put_op(key, encode(Unanswered(task=given_up.task, reason=reason, at=at))),)
