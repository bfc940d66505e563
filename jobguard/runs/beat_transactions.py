"""Build the transactions by which the leading beat activates its schedule, and plans and ends runs.

A beat may lose its leadership at any moment, and learn of that only later. Say that it freezes at 01:59, and
a standby plans the 02:00 run. When the first beat wakes up, it tries to plan that run, too. So the
transactions of a leader compare its `Fence`, and the store refuses those of a former leader.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

import msgspec

from jobguard.etcd.txn import compare_absent, compare_mod, compare_none, delete_op, prefix_end, put_op
from jobguard.etcd.wire import Compare, RequestOp, TxnResponse
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import BY_HAND, Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import (
    MESSAGE_BYTES_MAX,
    Control,
    Cursor,
    Deploy,
    Gone,
    Identity,
    StoredSchedule,
)
from jobguard.runs.transaction_parts import (
    Fence,
    Led,
    Ops,
    Seen,
    Transaction,
    Written,
    nested,
    next_attempt,
    notify_callers,
    only_if,
    put_as_leader,
    put_attempt,
)

# --- runs ---


def plan(
    keys: Keys,
    fence: Fence,
    job: str,
    cursor: Cursor,
    cursor_mod: int,
    opens: Sequence[Open],
    dones: Sequence[Done],
    *,
    schedule_mod: int = 0,
    control_mod: int = 0,
    hold: HoldState = NO_HOLD,
) -> Transaction[Led]:
    """Write the runs of a job that have become due, and record up to which time its runs are planned now.

    `cursor` has that time. `opens` are the runs that are to start. `dones` are runs that will not start, with
    their verdicts. There may be at most 100 runs in all.

    The parameters that end in `_mod` are the mod_revisions that the beat read, or 0 if there was no such
    record. If the cursor, the schedule, the operator's pause or the `hold` has changed since, nothing is
    written. So no run is planned twice, even if two beats believe that they lead.
    """
    records: list[Open | Done] = [*opens, *dones]
    # After a restore from a backup, there may be no runs to write, but only the new cluster in the cursor.
    step = put_as_leader(
        fence,
        keys.cursor(job),
        cursor,
        [
            compare_mod(keys.cursor(job), cursor_mod),
            compare_mod(keys.schedule(job), schedule_mod),
            compare_mod(keys.control(job), control_mod),
            hold.unchanged(keys),
        ],
        [put_new_run(keys, record) for record in records],
    )

    def read(answer: TxnResponse) -> Led:
        if not answer.succeeded:
            return step.read(answer)
        _, *puts = (response.response_txn for response in answer.responses)
        pairs = zip(records, puts, strict=True)
        left_out = tuple(record.occurrence for record, put in pairs if put and not put.succeeded)
        return Written(answer.revision, left_out)

    return replace(step, read=read)


def put_new_run(keys: Keys, record: Open | Done) -> RequestOp:
    # While the store is unreachable, a beat may publish a run whose record it or another beat can write only
    # later. By then, the run may have ended. After a failover, a worker may have opened the run again. After
    # `rewind`, a run may have taken place while the clock was ahead.
    done = keys.done(record.occurrence)
    opened = keys.open(record.occurrence)
    put = put_op(opened if isinstance(record, Open) else done, encode(record))
    return nested((compare_absent(done), compare_absent(opened)), (put,))


def note(keys: Keys, fence: Fence, seen: Seen[Open], record: Open, *also: Compare) -> Transaction[Led]:
    """Replace the record of an open run, for example to note that its message was sent.

    The result is Moved if another process has changed or ended the run since it was read. The note is not
    needed then.
    """
    # `record` must differ from the stored one in some field other than `n` and `r`. If the two were equal,
    # `put_as_leader` would report a success even if it wrote nothing.
    assert (record.n, record.r) == (seen.record.n, seen.record.r)
    key = keys.open(record.occurrence)
    return put_as_leader(fence, key, record, [compare_mod(key, seen.mod_revision), *also])


def intend(
    keys: Keys, fence: Fence, seen: Seen[Open], planner: str, schedule_mod: int = 0, hold: HoldState = NO_HOLD
) -> Transaction[Led]:
    """Record that a beat is about to publish a run. `planner` is the random id of that beat.

    If the beat dies before it calls `mark_published`, the next leading beat sees that the message may have
    been sent.

    `schedule_mod` is the mod_revision of the job's schedule, if the beat has read one. An operator may have
    changed it since, and then started this run, which must not be sent with the old arguments.
    """
    record = msgspec.structs.replace(seen.record, planner=planner)
    by_hand = schedule_mod and record.trigger in BY_HAND
    current = [compare_mod(keys.schedule(record.job), schedule_mod)] if by_hand else []
    return note(keys, fence, seen, record, *current, hold.unchanged(keys))


def mark_published(
    keys: Keys, fence: Fence, seen: Seen[Open], at: datetime, expires: datetime | None = None, queue: str = ""
) -> Transaction[Led]:
    """Record when the broker took the message of a run, when that message expires, and its queue."""
    noted = msgspec.structs.replace(
        seen.record,
        published=seen.record.published + 1,
        published_at=at,
        expires=seen.record.expires or expires,
        queue=queue,
        send_error="",
    )
    return note(keys, fence, seen, noted)


def give_way(keys: Keys, fence: Fence, seen: Seen[Open]) -> Transaction[Led]:
    """Let other runs of the job start, although this one waits for a retry or a rerun."""
    run = seen.record.occurrence
    record = msgspec.structs.replace(seen.record, gave_way=True)
    goes = [delete_op(keys.running(run))]
    return put_as_leader(fence, keys.open(run), record, _unclaimed_as_seen(keys, seen), goes)


def reopen(
    keys: Keys, fence: Fence, seen: Seen[Open], *, attempt: Attempt | None, not_before: datetime
) -> Transaction[Led]:
    """Open the next attempt of a run after a lost one, if no worker has a claim on the run.

    `attempt` is the record of the lost attempt. Its process may still be running the task, but the next claim
    gets a larger fencing token.
    """
    record = next_attempt(seen.record, lost=seen.record.lost + 1, not_before=not_before)
    if attempt is not None and attempt.killed:
        record = msgspec.structs.replace(record, killed=True)
    occurrence = record.occurrence
    key = keys.open(record.occurrence)
    also = list(put_attempt(keys, occurrence, attempt))
    if attempt is not None and attempt.ended is not None:
        also += notify_callers(keys, seen.record, f"lost: {attempt.error}", attempt.ended)
    return put_as_leader(fence, key, record, _unclaimed_as_seen(keys, seen), also)


def close(
    keys: Keys, fence: Fence, seen: Seen[Open], done: Done, attempt: Attempt | None = None
) -> Transaction[Led]:
    """End a run on which no worker has a claim, for example as lost, late or unclaimed."""
    occurrence = seen.record.occurrence
    also = [
        delete_op(keys.open(occurrence)),
        delete_op(keys.running(occurrence)),
        *put_attempt(keys, occurrence, attempt),
    ]
    if done.verdict is Verdict.RAN:
        also.append(delete_op(keys.checkpoint(occurrence)))
    # After a failed or unclaimed run, a worker may store the result, so callers need no notice.
    elif done.verdict not in (Verdict.FAILED, Verdict.UNCLAIMED):
        also += notify_callers(keys, seen.record, f"{done.verdict}: {done.reason}", done.finished)
    return put_as_leader(fence, keys.done(occurrence), done, _unclaimed_as_seen(keys, seen), also)


def _unclaimed_as_seen(keys: Keys, seen: Seen[Open]) -> tuple[Compare, ...]:
    run = seen.record.occurrence
    return compare_absent(keys.active(run)), compare_mod(keys.open(run), seen.mod_revision)


# --- the schedule ---


def register(
    keys: Keys, fence: Fence, deploy: Deploy, deploy_mod: int, identity: Identity, identity_mod: int
) -> Transaction[Led]:
    """Record that the schedule of this version of the app is active from now on.

    `deploy` names the version, and `identity` the app. After this, `install` writes the schedule of each job.
    `deploy_mod` and `identity_mod` are the mod_revisions that the beat read. If either record has changed
    since, nothing is written.
    """
    seen = [compare_mod(keys.deploy(), deploy_mod), compare_mod(keys.identity(), identity_mod)]
    return put_as_leader(fence, keys.deploy(), deploy, seen, [put_op(keys.identity(), encode(identity))])


def identify(keys: Keys, fence: Fence, identity: Identity, identity_mod: int) -> Transaction[Led]:
    """Update the record that names the app and its broker."""
    return put_as_leader(fence, keys.identity(), identity, [compare_mod(keys.identity(), identity_mod)])


def keep_for_open_runs(keys: Keys, old: Seen[StoredSchedule] | None) -> Ops:
    """Keep a copy of a schedule if its job has open runs. Do this wherever one is replaced or deleted."""
    if old is None or old.record.message_bytes > MESSAGE_BYTES_MAX:
        # The request has no room for a copy, so the open runs rely on the audit entry.
        return ()
    opened = keys.prefix("open", old.record.job)
    key = keys.former(old.record.job, old.mod_revision)
    return (nested((compare_none(opened, prefix_end(opened)),), (), (put_op(key, encode(old.record)),)),)


def install(
    keys: Keys,
    fence: Fence,
    schedule: StoredSchedule,
    old: Seen[StoredSchedule] | None,
    cursor: Cursor,
    cursor_mod: int,
    missed: Done | None = None,
    pause: Control | None = None,
    *,
    deploy_mod: int,
    audit: Audit,
    nonce: str,
) -> Transaction[Led]:
    """Activate the schedule of one job, in place of the `old` one.

    `cursor` records the time up to which the job's runs are planned. If the job's times have changed, this is
    the time of the change, so that no runs are planned for the past. `missed` is the verdict of such runs.
    `pause` is the one that the job had under its former name.

    The parameters that end in `_mod` are the mod_revisions that the beat read. If the schedule, the cursor or
    the deployed version has changed since, nothing is written. So a beat cannot install a version that an
    operator has just rolled back from.
    """
    return put_as_leader(
        fence,
        keys.cursor(schedule.job),
        cursor,
        [
            compare_mod(keys.schedule(schedule.job), old.mod_revision if old else 0),
            compare_mod(keys.cursor(schedule.job), cursor_mod),
            compare_mod(keys.deploy(), deploy_mod),
        ],
        [
            put_op(keys.schedule(schedule.job), encode(schedule)),
            put_op(keys.audit(audit.at, nonce), encode(audit)),
            *keep_for_open_runs(keys, old),
            *([put_new_run(keys, missed)] if missed else []),
            *([put_op(keys.control(schedule.job), encode(pause))] if pause else []),
        ],
    )


def finish(keys: Keys, fence: Fence, schedule: StoredSchedule, old: Seen[StoredSchedule]) -> Transaction[Led]:
    """Write a schedule that is marked as finished."""
    key = keys.schedule(schedule.job)
    return put_as_leader(
        fence, key, schedule, [compare_mod(key, old.mod_revision)], keep_for_open_runs(keys, old)
    )


def withdraw(
    keys: Keys, fence: Fence, old: Seen[StoredSchedule], *, deploy_mod: int, audit: Audit, nonce: str
) -> Transaction[bool]:
    """Stop planning a job, by deleting its schedule, and note that it is gone."""
    job = old.record.job
    gone = Gone.of(old.record, audit.at, audit.by)
    return only_if(
        (
            fence.holds(),
            compare_mod(keys.schedule(job), old.mod_revision),
            compare_mod(keys.deploy(), deploy_mod),
        ),
        # The cursor is not deleted, because the job may come back.
        delete_op(keys.schedule(job)),
        *([put_op(keys.key("gone", job), encode(gone))] if gone else []),
        *keep_for_open_runs(keys, old),
        put_op(keys.audit(audit.at, nonce), encode(audit)),
    )
