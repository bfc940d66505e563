"""Claim a run for a worker before the task's body starts, and say why a claim was rejected.

The broker delivers the message of the 02:00 digest twice, to two workers. Each sends the transaction of
`claim` to the store. The first one writes the attempt's key, and runs the body. The second finds that key,
and gets a `Rejected` that names the first worker.

The other transactions here deal with a run that has no claim: they end it, or put it back to wait.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_mod,
    compare_none,
    compare_present,
    get_op,
    get_prefix_op,
    keys_read,
    only,
    prefix_end,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, TxnResponse
from jobguard.runs.holds import HoldState
from jobguard.runs.keys import HOLD, Keys, Occurrence, stamp
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Attempt, Done, Open
from jobguard.runs.records.schedule import Identity
from jobguard.runs.state import RunState, Standing, reads, state_of
from jobguard.runs.transaction_parts import (
    LazyOps,
    Ops,
    Seen,
    Transaction,
    is_namespace,
    next_retry,
    notify_callers,
    only_if,
    open_at,
    put_verdict,
    see,
)

_NOT_HANDED_OVER = "the attempt before has not handed over yet"


class RejectionReason(StrEnum):
    # This very attempt is running, so the message is a second delivery and is dropped.
    RUNNING = "running"
    # This attempt has started before, and has ended or is lost. The message is dropped.
    CLAIMED = "claimed"
    # The previous retry has not handed the run over yet. The worker waits, and claims again.
    PREDECESSOR = "predecessor"
    # A later attempt is open, so the message is dropped.
    SUPERSEDED = "superseded"
    # The run has its verdict. The worker drops the message, or passes on the recorded result.
    DONE = "done"
    # The run was never planned, or its history is trimmed. The message is dropped.
    UNKNOWN = "unknown"
    # Another run of the job is in progress. This run is skipped, or stays open.
    OVERLAP = "overlap"
    # A deploy holds all jobs, or did a moment ago. The message waits until the hold is over.
    HELD = "held"
    # The worker's main process has given up this pool process, which must start nothing.
    CHILD = "child"
    # The message belongs to another namespace than the worker's, and is dropped.
    NAMESPACE = "namespace"
    # A beat with another store planned the run. The message is sent on to a worker with that store.
    ELSEWHERE = "elsewhere"


@dataclass(frozen=True, slots=True)
class Claimed:
    """The claim succeeded, so this delivery alone may run the attempt. `token` is its fencing token."""

    token: int
    open: Seen[Open]
    checkpoint: KeyValue | None = None


@dataclass(frozen=True, slots=True)
class Rejected:
    """A claim that the store has rejected, and what was in its way.

    - `reason` is for code, and `text` explains it to people.
    - `holder` is the claim that is in the way, if any.
    - `done` is the run's verdict, if it has one.
    - `token` belongs to the holder's claim, or to the attempt that ended the run.
    - `other` is the holder's run, if that is another run than ours.
    - `earlier_retry` is our run's record if it is still at a retry that was never claimed. Pass it to the
      next claim.
    - `waiting` is our run's record, if an overlap or a hold keeps the run waiting.
    - `since` is when this namespace began, if the run was planned in another store.
    - `hold` is the hold that is in the way.
    """

    reason: RejectionReason
    text: str
    holder: Active | None = None
    done: Done | None = None
    token: int = 0
    other: Occurrence | None = None
    earlier_retry: Seen[Open] | None = None
    waiting: Seen[Open] | None = None
    since: datetime | None = None
    hold: HoldState | None = None


def claim(
    keys: Keys,
    occurrence: Occurrence,
    attempt: Attempt,
    *,
    lease: int,
    overlap: str = "skip",
    earlier_retry: Seen[Open] | None = None,
    identity: str = "",
    past_hold: HoldState | None = None,
) -> Transaction[Claimed | Rejected]:
    """Claim an attempt of a run in one transaction, before the task's body starts.

    Invariant: a claim succeeds only if the attempt has no key under attempts/, and writes that key, which
    outlives the worker. So no two deliveries run the same attempt or retry, not even one after the other.

    During a roll-out, a worker without jobguard may have run the previous retry, without updating the run's
    record. The claim is then rejected, and the result has that record as `earlier_retry`. Pass it to the next
    call, which updates the record and claims this retry.

    `identity` is the id of the namespace in which the run was planned. If two stores share a broker, both may
    have planned this run, and a claim in the other store must fail.

    A claim is rejected while a hold has a process, and the result has that `hold`. The store has no clock, so
    the hold's time may be up. In that case, pass it to the next call as `past_hold`.
    """
    n = attempt.n
    r = attempt.r
    active = attempt.as_active()
    alone = _nothing_else_running(keys, occurrence) if overlap != "allow" else ()
    # If the pool process dies, the worker's main process deletes this key. A claim that arrives later is
    # rejected.
    child = (compare_present(keys.child(lease, attempt.child)),) if attempt.child else ()
    here = is_namespace(keys, identity) if identity else ()
    unheld = past_hold.unchanged(keys) if past_hold else compare_absent(keys.key(HOLD, "process"))
    own = keys.attempt(occurrence, n, r)
    stands, moves = _compare_open(keys, occurrence, attempt, earlier_retry)

    def why_rejected() -> Ops:
        return (
            *reads(keys, occurrence, n, r),
            get_prefix_op(keys.prefix(HOLD)),
            get_op(keys.checkpoint(occurrence)),
            get_prefix_op(keys.prefix("running", occurrence.job), limit=8),
            get_op(keys.child(lease, attempt.child)) if attempt.child else get_op(own),
            get_op(keys.identity()),
        )

    return Transaction(
        compare=(
            compare_absent(own),
            compare_absent(keys.active(occurrence)),
            *stands,
            *alone,
            *child,
            *here,
            unheld,
        ),
        success=(
            put_op(own, encode(attempt)),
            put_op(keys.active(occurrence), encode(active), lease),
            put_op(keys.running(occurrence), encode(active)),
            *moves,
            get_op(keys.checkpoint(occurrence)),
            get_op(keys.open(occurrence)),
        ),
        failure=LazyOps(why_rejected),
        read=_Request(keys, occurrence, attempt, overlap, identity, past_hold).read,
        likely=True,
    )


def _compare_open(
    keys: Keys, occurrence: Occurrence, attempt: Attempt, earlier_retry: Seen[Open] | None
) -> tuple[tuple[Compare, ...], tuple[RequestOp, ...]]:
    if earlier_retry is None:
        return open_at(keys, occurrence, attempt.n, attempt.r), ()
    # A worker without jobguard has run the earlier retry, and has not updated the record. So this claim does.
    # A worker with jobguard would update the record itself, so the earlier retry must be unclaimed.
    before = earlier_retry.record
    key = keys.open(occurrence)
    # The retry may have another task or other arguments than planned, which only this message has. Assume
    # that it does.
    ours = next_retry(before, attempt.r, due=attempt.since, own_call=True)
    unclaimed = compare_absent(keys.attempt(occurrence, before.n, before.r))
    return (unclaimed, compare_mod(key, earlier_retry.mod_revision)), (put_op(key, encode(ours)),)


@dataclass(frozen=True, slots=True)
class _Request:
    """The arguments of a `claim`, kept for reading the answer of the store."""

    keys: Keys
    occurrence: Occurrence
    attempt: Attempt
    overlap: str
    identity: str
    past_hold: HoldState | None

    def read(self, answer: TxnResponse) -> Claimed | Rejected:
        """Say whether the claim holds. If several things are in its way, name the most lasting one."""
        if answer.succeeded:
            *_writes, checkpoint, opened = keys_read(answer)
            seen = see(opened, Open)
            assert seen is not None, "the claim compared it"
            return Claimed(answer.revision, seen, checkpoint)
        state = state_of(answer)
        *_of_state, hold, checkpoints, running, child, identity = ranges_read(answer)
        if claimed := self._claimed_before(state, only(checkpoints)):
            return claimed
        if rejected := self._of_another_store(only(identity)) or _with_result(state):
            return rejected
        if state.open is None:
            return Rejected(RejectionReason.UNKNOWN, "this run is not open")
        return (
            self._by_own_run(state, state.open.record)
            or self._by_others(state.open, only(child), hold, running)
            or self._by_unclaimed_retry(state, state.open)
        )

    def _claimed_before(self, state: RunState, checkpoint: KeyValue | None) -> Claimed | None:
        """Return the claim if an earlier sending of this transaction has succeeded, but lost its answer."""
        if not (state.attempt and state.active and state.open):
            return None
        if state.attempt.record.nonce == state.active.record.nonce == self.attempt.nonce:
            return Claimed(state.active.create_revision, state.open, checkpoint)
        return None

    def _of_another_store(self, identity: KeyValue | None) -> Rejected | None:
        ours = see(identity, Identity)
        if self.identity and (ours is None or ours.record.id != self.identity):
            began = ours.record.since if ours else None
            return Rejected(RejectionReason.ELSEWHERE, "it was planned in another store", since=began)
        return None

    def _by_own_run(self, state: RunState, record: Open) -> Rejected | None:
        """Return the rejection if another delivery has this attempt, or the run is at another attempt."""
        holder = state.active.record if state.active else None
        token = state.active.create_revision if state.active else 0
        match state.standing(self.attempt.n, self.attempt.r):
            case Standing.RUNNING if holder:
                text = f"already running on {holder.holder}"
                return Rejected(RejectionReason.RUNNING, text, holder, token=token)
            case Standing.SPENT if spent := state.attempt:
                text = f"attempt already claimed by {spent.record.holder}"
                return Rejected(RejectionReason.CLAIMED, text, spent.record, token=spent.create_revision)
            case Standing.PASSED:
                text = f"attempt {record.n} retry {record.r} is open by now"
                # Within the same attempt, this is a copy of a message that ran without a guard. The retry
                # that is open has the same task id, and a delivery that is superseded has its id revoked.
                reason = RejectionReason.CLAIMED if record.n == self.attempt.n else RejectionReason.SUPERSEDED
                return Rejected(reason, text, holder, token=token)
            case Standing.EARLY if holder:
                return Rejected(RejectionReason.PREDECESSOR, _NOT_HANDED_OVER, holder, token=token)
        return None

    def _by_others(
        self,
        opened: Seen[Open],
        child: KeyValue | None,
        of_hold: Sequence[KeyValue],
        running: Sequence[KeyValue],
    ) -> Rejected | None:
        """Return the rejection if the worker, a hold or another run of the job is in the way."""
        keys = self.keys
        if self.attempt.child and child is None:
            return Rejected(RejectionReason.CHILD, "the worker has given up this pool process")
        hold = HoldState.of(keys, of_hold)
        is_held = hold.mod_revision != self.past_hold.mod_revision if self.past_hold else hold.has_process
        if is_held:
            return Rejected(RejectionReason.HELD, "a deploy holds all jobs", waiting=opened, hold=hold)
        others = [kv for kv in running if keys.occurrence(kv.key) != self.occurrence]
        if not others or self.overlap == "allow":
            return None
        holder = decode(others[0].value, Active)
        other = keys.occurrence(others[0].key)
        text = overlap_text(other, holder)
        token = others[0].mod_revision
        return Rejected(RejectionReason.OVERLAP, text, holder, token=token, other=other, waiting=opened)

    def _by_unclaimed_retry(self, state: RunState, opened: Seen[Open]) -> Rejected:
        """Return the rejection that is left: the run's record was still at an earlier retry."""
        attempt = self.attempt
        # If the previous retry has handed over since `earlier_retry` was read, the next claim needs none.
        is_behind = state.standing(attempt.n, attempt.r) is Standing.EARLY and opened.record.n == attempt.n
        earlier_retry = opened if is_behind else None
        return Rejected(RejectionReason.PREDECESSOR, _NOT_HANDED_OVER, earlier_retry=earlier_retry)


def _with_result(state: RunState) -> Rejected | None:
    """Return the rejection if the run has its verdict, or if its task has returned."""
    if state.done:
        done = state.done.record
        text = f"already {done.verdict}" + (f" on {done.host} pid {done.pid}" if done.host else "")
        return Rejected(RejectionReason.DONE, text, None, done, done.token)
    waiting = state.open.record.waiting if state.open else None
    if waiting and not waiting.workflow:
        text = f"already returned on {waiting.done.host} pid {waiting.done.pid}"
        return Rejected(RejectionReason.DONE, text, None, waiting.done, waiting.done.token)
    return None


def overlap_text(other: Occurrence, claim: Active, how: str = "running on") -> str:
    """Say which `other` run keeps a run from starting. `claim` is its last one."""
    return f"{other.stamp} is {how} {claim.holder} since {stamp(claim.since.replace(microsecond=0))}"


def settle(
    keys: Keys,
    occurrence: Occurrence,
    n: int,
    r: int,
    done: Done,
    *,
    identity: str = "",
    unanswered: Open | None = None,
) -> Transaction[bool]:
    """End a run that will not start. `done` is its verdict, skipped or expired.

    With `unanswered`, the run's record, the leading beat notifies callers. Returns False if the run has been
    claimed, has ended or is at another attempt by now.
    """
    compare = (*_unclaimed(keys, occurrence, n, r, identity), *open_at(keys, occurrence, n, r))
    reason = f"{done.verdict}: {done.reason}"
    notice = notify_callers(keys, unanswered, reason, done.finished) if unanswered else ()
    return only_if(compare, *put_verdict(keys, occurrence, done), *notice)


def retry_to_settle(opened: Seen[Open] | None, n: int, r: int) -> int:
    """Return at which retry to `settle` a run whose retry `r` of attempt `n` will not start."""
    # An earlier retry that ran without a claim never hands the run over. If it has a claim, `settle` fails.
    return min(opened.record.r, r) if opened and opened.record.n == n else r


def wait(keys: Keys, seen: Seen[Open], changed: Open | None = None) -> Transaction[Seen[Open] | None]:
    """Record that a run has no message any more, because its last one came while another run was in progress.

    The leading beat then publishes the run as if for the first time, as soon as the job is free. If the run
    has changed since it was read, nothing is written, and the result is the run as it is now.
    `changed` replaces the record that was `seen`.
    """
    record = changed or seen.record
    key = keys.open(seen.record.occurrence)
    expires = None if record.claimed or not record.deadline else record.expiry_lasting(record.deadline)
    unpublished = msgspec.structs.replace(record, published=0, published_at=None, planner="", expires=expires)

    def read(answer: TxnResponse) -> Seen[Open] | None:
        if answer.succeeded:
            return None
        (stored,) = keys_read(answer)
        now = see(stored, Open)
        return now if now and now.record != unpublished else None

    return Transaction(
        compare=(compare_mod(key, seen.mod_revision),),
        success=(put_op(key, encode(unpublished)),),
        failure=(get_op(key),),
        read=read,
    )


def record_without_claim(
    keys: Keys, occurrence: Occurrence, n: int, r: int, done: Done, *, identity: str = ""
) -> Transaction[bool]:
    """Write the verdict of a run whose task ran without a claim, for example while the store was unreachable.

    Returns False if the run has a verdict or a claim by now.
    """
    compare = (*_unclaimed(keys, occurrence, n, r, identity), compare_absent(keys.done(occurrence)))
    return only_if(compare, *put_verdict(keys, occurrence, done))


def note_escape(keys: Keys, seen: Seen[Open], r: int, done: Done | None, *, worker: str) -> Transaction[bool]:
    """Record that the task of an open run has run without a claim, so that no beat publishes the run again.

    This happens if a library calls the task's body in a way that jobguard does not see. The task ran on
    `worker`, as retry `r` of the open attempt.

    With `done`, the run ends with that verdict. Without it, the run stays open, because the task has asked
    for another retry. Returns False if the run has changed since it was read, or if a worker has claimed
    retry `r`.
    """
    record = seen.record
    key = keys.open(seen.record.occurrence)
    noted = put_op(key, encode(msgspec.structs.replace(record, unguarded=worker)))
    compare = (compare_mod(key, seen.mod_revision), *_unclaimed(keys, record.occurrence, record.n, r))
    return only_if(compare, *(put_verdict(keys, record.occurrence, done) if done else (noted,)))


def _unclaimed(keys: Keys, occurrence: Occurrence, n: int, r: int, identity: str = "") -> tuple[Compare, ...]:
    return (
        *(is_namespace(keys, identity) if identity else ()),
        compare_absent(keys.attempt(occurrence, n, r)),
        compare_absent(keys.active(occurrence)),
    )


def _nothing_else_running(keys: Keys, occurrence: Occurrence) -> tuple[Compare, ...]:
    prefix = keys.prefix("running", occurrence.job)
    own = keys.running(occurrence)
    return (
        compare_none(prefix, own),
        compare_none(own + b"\0", prefix_end(prefix)),
    )
