"""Finish a run, hand it over to a retry or another attempt, or take it from its worker.

A claim begins in claims.py, and each way to end it is one transaction here. If the body returns, `finish`
writes the verdict. If it calls `retry()`, the run stays open for the next message. If its process dies, the
worker calls `abandon`, and the leading beat decides about a rerun.

The key `active` is attached to the worker's lease, and its create_revision is the fencing token. The key
`running` stays from the first claim to the verdict. So a run that waits for a rerun or a retry still counts
as running, and the job's overlap policy can hold back other runs.

Invariant: each step that writes compares a key that it also changes. So if an answer is lost, the transaction
can be sent again, and takes effect only once. Most steps also write a random id, the nonce. If a step finds
its own nonce in the store, an earlier attempt had succeeded.
"""

from dataclasses import dataclass
from datetime import datetime

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_mod,
    compare_value,
    delete_op,
    get_op,
    keys_read,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import Compare, RequestOp, TxnResponse
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import (
    RERUN_WAIT_MAX,
    Active,
    Attempt,
    Done,
    Ground,
    LateFinish,
    Open,
    Outcome,
    Retries,
    Verdict,
    Waiting,
)
from jobguard.runs.records.subtasks import OpenAccount
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import (
    LazyOps,
    Ops,
    Seen,
    Transaction,
    Written,
    nested,
    next_attempt,
    next_retry,
    notify_callers,
    only_if,
    open_at,
    put_attempt,
    put_verdict,
    see,
)


@dataclass(frozen=True, slots=True)
class ClaimGone:
    """The worker no longer has its claim on the run, which was lost, given back or released.

    For the log, `finish` also reads the `holder` that has the run now.
    """

    holder: Active | None = None
    done: Done | None = None


def finish(
    keys: Keys,
    occurrence: Occurrence,
    *,
    token: int,
    done: Done,
    attempt: Attempt | None = None,
    traceback: str = "",
    has_checkpoint: bool = False,
    with_output: Attempt | None = None,
    counts_late: bool = False,
    is_complete: bool = False,
    kept_open: Open | None = None,
    account: OpenAccount | None = None,
) -> Transaction[Written | ClaimGone]:
    """Write the verdict of a run whose task has ended, if its worker still has the claim with this `token`.

    If the claim is gone, the result is `ClaimGone`, and `done` is not written. The run might then start
    again, although its task has finished. To prevent that, pass `attempt`, the record that the claim wrote.
    The run then ends as *unrecorded*, unless the attempt was already recorded as lost or released. It ends as
    `done` says if no body ran, or if the outcome `counts_late`, because the body has noticed nothing.

    If the attempt was recorded as lost or released, and its work `is_complete`, a `LateFinish` says so.

    The attempt's record also keeps the `traceback` of the task's error. `with_output` is that record with the
    body's result or log lines, and replaces it.

    With `kept_open`, from `waiting_record`, that record is written instead of the verdict.
    `account` says which subtasks the task has sent.
    """
    active = keys.active(occurrence)
    waiting = kept_open.waiting if kept_open else None
    ended = (
        _ended_attempt(attempt, with_output, traceback, waiting, done.finished) if attempt else with_output
    )
    late_verdict = done if counts_late else _without_claim(done)

    if kept_open and waiting and attempt:
        writes = _keep_open(keys, occurrence, kept_open, counts_as_running=waiting.counts_as_running)
    else:
        writes = put_verdict(keys, occurrence, done)
    # If subtasks fail, a repeat must send them again, and not resume after them.
    if has_checkpoint and done.verdict is Verdict.RAN and not (waiting and waiting.workflow):
        writes += (delete_op(keys.checkpoint(occurrence)),)
    writes += put_attempt(keys, occurrence, ended)
    if account:
        writes += (put_op(keys.open_account(occurrence), encode(account)),)

    def if_claim_is_gone() -> Ops:
        ops = [get_op(keys.done(occurrence)), get_op(active)]
        if attempt and is_complete:
            ops.append(_if_superseded(keys, done, attempt, ended))
        if attempt:
            late_writes = writes if counts_late else put_verdict(keys, occurrence, late_verdict)
            ops.append(_without_lease(keys, occurrence, attempt, late_writes))
        if kept_open:
            ops.append(get_op(keys.attempt(occurrence, done.n, done.r)))
        return tuple(ops)

    def read(answer: TxnResponse) -> Written | ClaimGone:
        if answer.succeeded:
            return Written(answer.revision)
        may_write_late = attempt is not None and late_verdict.verdict is done.verdict
        return _read_without_claim(keys, occurrence, answer, done, ended, may_write_late=may_write_late)

    return Transaction(
        compare=(compare_created(active, token),),
        success=(delete_op(active), *writes),
        failure=LazyOps(if_claim_is_gone),
        read=read,
        likely=True,
    )


def _ended_attempt(
    claimed: Attempt, with_output: Attempt | None, traceback: str, waiting: Waiting | None, at: datetime
) -> Attempt | None:
    """Return the attempt's record after its task has ended, or None if it stays as the claim wrote it."""
    ended = with_output
    if traceback:
        ended = msgspec.structs.replace(ended or claimed, traceback=traceback)
    if waiting:
        outcome = Outcome.REPLACED if waiting.workflow else Outcome.RETURNED
        ended = msgspec.structs.replace(ended or claimed, outcome=outcome, ended=at)
    return ended


def _keep_open(
    keys: Keys, occurrence: Occurrence, record: Open, *, counts_as_running: bool
) -> tuple[RequestOp, ...]:
    """Return the writes for a run whose task has ended, and which waits for the work that it has sent."""
    write = put_op(keys.open(occurrence), encode(record))
    return (write,) if counts_as_running else (write, delete_op(keys.running(occurrence)))


def _read_without_claim(
    keys: Keys,
    occurrence: Occurrence,
    answer: TxnResponse,
    done: Done,
    ended: Attempt | None,
    *,
    may_write_late: bool,
) -> Written | ClaimGone:
    """Read the answer to a `finish` whose claim was gone.

    `may_write_late` says that the transaction writes our own verdict also after the lease has expired.
    """
    stored = {kv.key: kv for kv in keys_read(answer) if kv}
    # The run has no verdict if it was kept open. Then only its attempt shows an earlier success.
    attempt = stored.get(keys.attempt(occurrence, done.n, done.r))
    if attempt and ended and attempt.value == encode(ended):
        return Written(attempt.mod_revision)
    verdict = see(stored.get(keys.done(occurrence)), Done)
    holder = see(stored.get(keys.active(occurrence)), Active)
    if verdict and verdict.record.nonce == done.nonce and verdict.record.verdict is done.verdict:
        # An earlier sending had succeeded.
        return Written(verdict.mod_revision)
    if may_write_late and _has_written_late(answer):
        return Written(answer.revision)
    return ClaimGone(holder.record if holder else None, verdict.record if verdict else None)


def _has_written_late(answer: TxnResponse) -> bool:
    """Whether the transaction of `_without_lease`, which is the last nested one, has succeeded."""
    *_, late_write = (part.response_txn for part in answer.responses if part.response_txn)
    return late_write.succeeded


def _if_superseded(keys: Keys, done: Done, claimed: Attempt, ended: Attempt | None) -> RequestOp:
    """Note a late finish if another process has written how the attempt ended.

    The attempt's record is otherwise as it was `claimed`, or as an earlier sending has `ended` it.
    """
    key = keys.attempt(done.occurrence, claimed.n, claimed.r)
    ours = filter(None, (claimed, ended))
    differs = tuple(Compare(target="VALUE", result="NOT_EQUAL", key=key, value=encode(own)) for own in ours)
    late = LateFinish(
        job=done.job, nominal=done.nominal, host=claimed.host, pid=claimed.pid, finished=done.finished
    )
    return nested(differs, (put_op(keys.late_finish(done.occurrence, claimed.nonce), encode(late)),))


def waiting_record(record: Open, waiting: Waiting, now: datetime) -> Open:
    """Return the record of a run that waits from `now` on.

    It has the form of a retry that only a worker can send, so no beat sends a message or starts a rerun.
    There is no message that could expire, so the record has no `expires`.
    """
    following = next_retry(record, record.r + 1, due=now, own_call=True)
    return msgspec.structs.replace(
        following, waiting=waiting, expires=None, gave_way=not waiting.counts_as_running
    )


def _without_claim(done: Done) -> Done:
    """Return the verdict of a run whose worker had lost the claim. The result of a body does not count."""
    if done.verdict not in (Verdict.RAN, Verdict.FAILED):
        return done
    reason = f"{done.verdict}, but too late"
    return msgspec.structs.replace(done, verdict=Verdict.UNRECORDED, reason=reason, ground=Ground.OTHER)


def _without_lease(keys: Keys, occurrence: Occurrence, attempt: Attempt, writes: Ops) -> RequestOp:
    """Do `writes` if the claim's lease has expired, but the attempt is not recorded as lost or released."""
    # If the run has a claim now, `regain` has written it for this very attempt.
    return nested(_undecided(keys, occurrence, attempt), (delete_op(keys.active(occurrence)), *writes))


def _undecided(keys: Keys, occurrence: Occurrence, attempt: Attempt) -> tuple[Compare, ...]:
    untouched = compare_value(keys.attempt(occurrence, attempt.n, attempt.r), encode(attempt))
    return untouched, *open_at(keys, occurrence, attempt.n, attempt.r)


def regain(
    keys: Keys, occurrence: Occurrence, claim: Active, lease: int, *also: Compare
) -> Transaction[bool]:
    """Put the claim of a body that has outlived its lease on another `lease`, if `also` holds.

    Returns False if the attempt has ended, or was recorded as lost or released. The body keeps its fencing
    token, because no other attempt of the run has begun.
    """
    writes = (
        put_op(keys.active(occurrence), encode(claim), lease),
        put_op(keys.running(occurrence), encode(claim)),
    )
    return only_if((*_undecided(keys, occurrence, claim.as_attempt()), *also), *writes)


def retry(
    keys: Keys,
    record: Open,
    *,
    token: int,
    claimed: Attempt,
    ended: Attempt,
    eta: datetime,
    own_call: bool,
    is_replaced: bool = False,
) -> Transaction[Written | ClaimGone]:
    """End an attempt whose task has asked for a retry, so that a worker can claim that retry.

    Celery has already sent the retry's message. A worker that gets it before this step is done waits.

    `record` is the run as the claim found it, and `claimed` the attempt's record as the claim wrote it.
    `ended` replaces that, with the outcome "retry" and its error. `eta` is when the retry is due. `own_call`
    says that the retry calls another task than planned, or has other arguments. A task that `is_replaced` by
    another continues in the same way, but the run is not retrying then.

    If the worker's lease has expired, the retry is opened nevertheless, as long as the attempt has not been
    recorded as lost or released. If it has, the result is `ClaimGone`, and the store rejects the retry.
    """
    following = next_retry(record, ended.r + 1, due=eta, own_call=own_call)
    before = record.retries
    at = ended.ended or eta
    since, count = (before.since, before.count) if before else (at, 0)
    retries = None if is_replaced else Retries(since=since, at=at, count=count + 1, error=ended.error)
    following = msgspec.structs.replace(following, retries=retries)
    return _continue_as(keys, record, following, token, claimed, ended)


def hand_over(
    keys: Keys, record: Open, *, token: int, claimed: Attempt, at: datetime, expires: bool
) -> Transaction[Written | ClaimGone]:
    """End an attempt that has stopped at a checkpoint, and open the next one for the leading beat to publish.

    The attempt does not count as lost. If the job's message `expires`, the next one gets a day, because a
    deploy may take longer than the job allows. The other parameters and the result are those of `retry`.
    """
    ended = msgspec.structs.replace(claimed, outcome=Outcome.HANDED_OVER, ended=at)
    following = next_attempt(record, lost=record.lost, not_before=at)
    if expires and following.expires is None:
        following = msgspec.structs.replace(following, expires=at + RERUN_WAIT_MAX)
    return _continue_as(keys, record, following, token, claimed, ended)


def _continue_as(
    keys: Keys, record: Open, following: Open, token: int, claimed: Attempt, ended: Attempt
) -> Transaction[Written | ClaimGone]:
    occurrence = record.occurrence
    active = keys.active(occurrence)
    own = keys.attempt(occurrence, ended.n, ended.r)
    # Compare only the attempt and the retry, because the leading beat may have changed other fields since.
    still_open = open_at(keys, occurrence, ended.n, ended.r)
    writes: Ops = (put_op(keys.open(occurrence), encode(following)), put_op(own, encode(ended)))

    def read(answer: TxnResponse) -> Written | ClaimGone:
        if answer.succeeded:
            return Written(answer.revision)
        attempt_kv, _late_write = keys_read(answer)
        before = see(attempt_kv, Attempt)
        if before and before.record.nonce == ended.nonce and before.record.outcome == ended.outcome:
            return Written(before.mod_revision)
        return Written(answer.revision) if _has_written_late(answer) else ClaimGone()

    return Transaction(
        compare=(compare_created(active, token), *still_open),
        success=(delete_op(active), *writes),
        failure=(get_op(own), _without_lease(keys, occurrence, claimed, writes)),
        read=read,
    )


def abandon(keys: Keys, occurrence: Occurrence, *, token: int, attempt: Attempt) -> Transaction[bool]:
    """Give up a worker's claim on an attempt that did not finish, for example because its process died.

    The leading beat then decides whether to start the run again. Without this step, the claim would last for
    as long as the worker renews its lease. `attempt` is the attempt's record, with the reason why it did not
    finish. That reason is also recorded if the lease has expired, and no beat has noticed yet. Returns False
    if the claim was gone already.
    """
    active = keys.active(occurrence)
    lost = put_attempt(keys, occurrence, attempt)
    return Transaction(
        compare=(compare_created(active, token),),
        success=(delete_op(active), *lost),
        failure=(_without_lease(keys, occurrence, attempt.as_active().as_attempt(), lost),),
        read=lambda answer: answer.succeeded,
    )


def confirm_death(keys: Keys, run: Occurrence, claim: Active, why: str, at: datetime) -> Transaction[bool]:
    """Record a lapsed attempt as lost, because its worker is known to be dead and has left no outcome.

    Returns False if the attempt is not lapsed any more, or not yet.
    """
    lost = claim.as_attempt(outcome=Outcome.LOST, ended=at, error=why)
    is_lapsed = compare_absent(keys.active(run)), *_undecided(keys, run, claim.as_attempt())
    return only_if(is_lapsed, *put_attempt(keys, run, lost))


def confirm_loss(keys: Keys, state: RunState) -> Transaction[bool]:
    """Give a run that is presumed lost its verdict now, because an operator repeats it.

    Returns False if its outcome has arrived since `state` was read, or its worker has claimed it again.
    """
    presumed = state.presumed_lost
    assert presumed, "only such a run has its verdict ready"
    assert state.open
    assert state.running
    done = presumed.done
    run = done.occurrence
    claim = state.running.record
    lost = claim.as_attempt(outcome=Outcome.LOST, ended=done.finished, error=done.read_reason()[1])
    return only_if(
        (compare_mod(keys.running(run), presumed.claim), *_undecided(keys, run, claim.as_attempt())),
        *put_verdict(keys, run, done),
        *put_attempt(keys, run, lost),
        *notify_callers(keys, state.open.record, f"{done.verdict}: {done.reason}", done.finished),
    )


def give_back(
    keys: Keys, occurrence: Occurrence, *, attempt: Attempt, lease: int, delete_child: bool
) -> Transaction[bool]:
    """Undo a claim, because the task has not started or has asked to be delivered again.

    `attempt` is the record that the claim wrote.

    If the claim got no answer, it may still be on its way, and reach the store after this step. With
    `delete_child`, the store then rejects it, because this step also deletes the key of the pool process,
    which each claim needs. The process must take a new key before it claims again.
    """
    own = keys.attempt(occurrence, attempt.n, attempt.r)
    # Undoing a later claim keeps the key under running/, because the run counted as running before it.
    first_claim = (attempt.n, attempt.r) == (1, 0)
    goes = (delete_op(keys.child(lease, attempt.child)),) if delete_child and attempt.child else ()
    return Transaction(
        compare=(
            compare_value(own, encode(attempt)),
            compare_value(keys.active(occurrence), encode(attempt.as_active())),
        ),
        success=(
            delete_op(own),
            delete_op(keys.active(occurrence)),
            *((delete_op(keys.running(occurrence)),) if first_claim else ()),
            *goes,
        ),
        failure=goes,
        read=lambda answer: answer.succeeded,
    )


def release(
    keys: Keys,
    seen: Seen[Open],
    *,
    token: int,
    audit: Audit,
    nonce: str,
    done: Done | None,
    attempt: Attempt | None = None,
) -> Transaction[bool]:
    """Take a run from its worker on behalf of an operator, and end the run or open its next attempt.

    With `done`, the run ends with that verdict. Without it, the leading beat publishes the next attempt. A
    run that waits for a retry or a rerun has no worker, but can be released, too.

    `token` is the fencing token of the run's last claim. `nonce` is a random id for the entry in the audit
    log. Returns False if the run has changed since the operator saw it.
    """
    occurrence = seen.record.occurrence
    active = keys.active(occurrence)
    entry = keys.audit(audit.at, nonce)
    again = next_attempt(seen.record, lost=seen.record.lost, not_before=audit.at)
    outcome = put_verdict(keys, occurrence, done) if done else (put_op(keys.open(occurrence), encode(again)),)
    # A spared body outlives its lease. If its worker is cut off from the store, the leading beat reads this
    # key and asks the worker to stop the body.
    stop = (put_op(keys.stop(attempt.nonce), encode(attempt)),) if attempt and attempt.spared_s else ()

    return Transaction(
        compare=(
            compare_mod(keys.running(occurrence), token),
            compare_mod(keys.open(occurrence), seen.mod_revision),
        ),
        success=(
            delete_op(active),
            *outcome,
            *stop,
            *put_attempt(keys, occurrence, attempt),
            *notify_callers(keys, seen.record, f"released by {audit.by}: {audit.reason}", audit.at),
            put_op(entry, encode(audit)),
        ),
        failure=(get_op(entry),),
        read=lambda answer: answer.succeeded or any(ranges_read(answer)),
    )
