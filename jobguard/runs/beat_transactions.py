"""Build the transactions by which the leading beat plans, publishes, reopens, ends and trims runs.

claim_endings.py shows these steps beside those of the workers.

Invariant: every transaction compares the election key of the leading beat. So a beat that has lost its
leadership, but does not know it yet, changes nothing.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Never

import msgspec

from jobguard.etcd.txn import (
    compare_absent,
    compare_mod,
    compare_none,
    delete_op,
    delete_prefix_op,
    get_op,
    prefix_end,
    put_op,
)
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, TxnRequest, TxnResponse
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import DAY
from jobguard.runs.job_summary import JobDays, JobSummary, Summarised
from jobguard.runs.stored_records import (
    RECOVERED,
    Attempt,
    Audit,
    Completed,
    Cursor,
    Deploy,
    Done,
    Identity,
    JobEvent,
    Keys,
    Occurrence,
    Open,
    Record,
    StoredSchedule,
    Verdict,
    cluster_name,
    encode,
)
from jobguard.runs.transaction_parts import (
    Deposed,
    Fence,
    Moved,
    Seen,
    Transaction,
    Written,
    first,
    next_attempt,
    only_if,
    put_attempt,
    tell_callers,
)

Led = Written | Deposed | Moved[Never]
"""What became of a step of the leading beat. Moved means that another process was faster: read again."""


def _put(
    fence: Fence, key: bytes, record: Record, compare: Sequence[Compare], also: Sequence[RequestOp] = ()
) -> Transaction[Led]:
    """Write `record` under `key`, and do `also`, if this beat still leads and `compare` holds."""
    value = encode(record)

    def read(answer: TxnResponse) -> Led:
        if answer.succeeded:
            return Written(answer.revision)
        leader, there = first(answer, 0), first(answer, 1)
        if there and there.value == value:  # by an earlier sending, whose answer was lost
            return Written(there.mod_revision)
        return Moved() if leader and leader.create_revision == fence.create_revision else Deposed()

    return Transaction(
        compare=(fence.holds(), *compare),
        success=(put_op(key, value), *also),
        failure=(get_op(fence.key), get_op(key)),
        read=read,
    )


def register(
    keys: Keys, fence: Fence, deploy: Deploy, deploy_mod: int, identity: Identity, identity_mod: int
) -> Transaction[Led]:
    """Record that the schedule of this version of the app is in force from now on.

    `deploy` names the version, and `identity` the app. After this, `install` writes the schedule of each job.
    `deploy_mod` and `identity_mod` are the mod_revisions that the beat read. If either record has changed
    since, nothing is written.
    """
    seen = [compare_mod(keys.deploy(), deploy_mod), compare_mod(keys.identity(), identity_mod)]
    return _put(fence, keys.deploy(), deploy, seen, [put_op(keys.identity(), encode(identity))])


def identify(keys: Keys, fence: Fence, identity: Identity, identity_mod: int) -> Transaction[Led]:
    """Update the record that names the app and its broker."""
    return _put(fence, keys.identity(), identity, [compare_mod(keys.identity(), identity_mod)])


def install(
    keys: Keys,
    fence: Fence,
    schedule: StoredSchedule,
    schedule_mod: int,
    cursor: Cursor,
    cursor_mod: int,
    *,
    deploy_mod: int,
    audit: Audit,
    nonce: str,
) -> Transaction[Led]:
    """Put the schedule of one job in force.

    `cursor` records the time up to which the job's runs are planned. If the job's times have changed, this is
    the time of the change, so that no runs are planned for the past.

    The parameters that end in `_mod` are the mod_revisions that the beat read. If the schedule, the cursor or
    the deployed version has changed since, nothing is written. So a beat cannot install a version that an
    operator has just rolled back from.
    """
    return _put(
        fence,
        keys.cursor(schedule.job),
        cursor,
        [
            compare_mod(keys.schedule(schedule.job), schedule_mod),
            compare_mod(keys.cursor(schedule.job), cursor_mod),
            compare_mod(keys.deploy(), deploy_mod),
        ],
        [
            put_op(keys.schedule(schedule.job), encode(schedule)),
            put_op(keys.audit(audit.at, nonce), encode(audit)),
        ],
    )


def withdraw(
    keys: Keys, fence: Fence, job: str, schedule_mod: int, *, deploy_mod: int, audit: Audit, nonce: str
) -> Transaction[bool]:
    """Stop planning a job, by deleting its schedule."""
    return only_if(
        (
            fence.holds(),
            compare_mod(keys.schedule(job), schedule_mod),
            compare_mod(keys.deploy(), deploy_mod),
        ),
        delete_op(keys.schedule(job)),  # but not the cursor, because the job may come back
        # An older schedule that an operator removed. A beat would use it for the runs that are still open.
        delete_op(keys.removed(job)),
        put_op(keys.audit(audit.at, nonce), encode(audit)),
    )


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
) -> Transaction[Led]:
    """Write the runs of a job that have become due, and record up to which time its runs are planned now.

    `cursor` has that time. `opens` are the runs that are to start. `dones` are runs that will not start, with
    their verdicts. There may be at most 100 runs in all.

    The parameters that end in `_mod` are the mod_revisions that the beat read, or 0 if there was no such
    record. If the cursor, the schedule or the operator's pause has changed since, nothing is written. So no
    run is planned twice, even if two beats believe that they lead.
    """
    # After a restore from a backup, there may be no runs to write, but only the new cluster in the cursor.
    return _put(
        fence,
        keys.cursor(job),
        cursor,
        [
            compare_mod(keys.cursor(job), cursor_mod),
            compare_mod(keys.schedule(job), schedule_mod),
            compare_mod(keys.control(job), control_mod),
        ],
        [*(_opened(keys, each) for each in opens), *(_ended(keys, each) for each in dones)],
    )


def _opened(keys: Keys, record: Open) -> RequestOp:
    return _unless_ended(keys, record.occurrence, put_op(keys.open(record.occurrence), encode(record)))


def _ended(keys: Keys, record: Done) -> RequestOp:
    return _unless_ended(keys, record.occurrence, put_op(keys.done(record.occurrence), encode(record)))


def _unless_ended(keys: Keys, occurrence: Occurrence, put: RequestOp) -> RequestOp:
    # While the store is away, a beat may publish a run whose record it or another beat can write only later.
    # By then, the run may have ended.
    return RequestOp(request_txn=TxnRequest(compare=(compare_absent(keys.done(occurrence)),), success=(put,)))


def note(keys: Keys, fence: Fence, seen: Seen[Open], record: Open) -> Transaction[Led]:
    """Replace the record of an open run, for example to note that its message was sent.

    The result is Moved if another process has changed or ended the run since it was read. The note is not
    needed then.
    """
    # Another field must differ. If the records were equal, `_put` would report a success even if it wrote
    # nothing.
    assert (record.n, record.r) == (seen.record.n, seen.record.r)
    key = keys.open(record.occurrence)
    return _put(fence, key, record, [compare_mod(key, seen.mod_revision)])


def intend(keys: Keys, fence: Fence, seen: Seen[Open], planner: str) -> Transaction[Led]:
    """Record that a beat is about to publish a run. `planner` is the random id of that beat.

    If the beat dies before it calls `mark_published`, the next leading beat sees that the message may have
    been sent.
    """
    return note(keys, fence, seen, msgspec.structs.replace(seen.record, planner=planner))


def mark_published(
    keys: Keys, fence: Fence, seen: Seen[Open], at: datetime, expires: datetime | None = None
) -> Transaction[Led]:
    """Record when the broker took the message of a run, and when that message expires."""
    noted = msgspec.structs.replace(
        seen.record,
        published=seen.record.published + 1,
        published_at=at,
        expires=seen.record.expires or expires,
    )
    return note(keys, fence, seen, noted)


def reopen(
    keys: Keys, fence: Fence, seen: Seen[Open], *, attempt: Attempt | None, not_before: datetime
) -> Transaction[Led]:
    """Open the next attempt of a run after a lost one, if no worker has a claim on the run.

    `attempt` is the record of the lost attempt. Its process may still be running the task, but the next claim
    gets a larger fencing token.
    """
    record = next_attempt(seen.record, lost=seen.record.lost + 1, not_before=not_before)
    occurrence, key = record.occurrence, keys.open(record.occurrence)
    seen_still = [compare_absent(keys.active(occurrence)), compare_mod(key, seen.mod_revision)]
    also = list(put_attempt(keys, occurrence, attempt))
    if attempt is not None and attempt.ended is not None:
        also.append(tell_callers(keys, seen.record, f"lost: {attempt.error}", attempt.ended))
    return _put(fence, key, record, seen_still, also)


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
    if done.verdict is not Verdict.UNCLAIMED:  # a worker without jobguard may store a result of such a run
        also.append(tell_callers(keys, seen.record, f"{done.verdict}: {done.reason}", done.finished))
    return _put(
        fence,
        keys.done(occurrence),
        done,
        [compare_absent(keys.active(occurrence)), compare_mod(keys.open(occurrence), seen.mod_revision)],
        also,
    )


def trim(
    keys: Keys, fence: Fence, occurrences: Sequence[Occurrence], *, forget_job: bool = False
) -> Transaction[bool]:
    """Delete the records of up to 60 ended runs of one job, and its summary if the job is to be forgotten.

    If a message of such a run comes late, it is still rejected, because workers start only open runs.
    """
    job = occurrences[0].job
    opened = keys.prefix("open", job)
    nothing_open = compare_none(opened, prefix_end(opened))
    # When an operator removes a schedule, a copy stays under removed/<job> for the runs that are still open.
    unused = TxnRequest(compare=(nothing_open,), success=(delete_op(keys.removed(job)),))
    return only_if(
        (fence.holds(),),
        *(delete_op(keys.done(each)) for each in occurrences),
        *(delete_prefix_op(keys.attempts(each)) for each in occurrences),
        *((delete_op(keys.summary(job)), delete_op(keys.days(job))) if forget_job else ()),
        RequestOp(request_txn=unused),
    )


def summarise(
    keys: Keys,
    fence: Fence,
    seen: Seen[Summarised],
    newest: KeyValue,
    summaries: Mapping[str, JobSummary],
    days: Mapping[str, JobDays],
) -> Transaction[Led]:
    """Replace the summaries of up to 60 jobs, which now count all verdicts up to the `newest`.

    If that verdict is gone, the store was restored from an older backup, and nothing is written.
    """
    return _put(
        fence,
        keys.summarised(),
        Summarised(revision=int(newest.mod_revision)),
        [compare_mod(keys.summarised(), seen.mod_revision), compare_mod(newest.key, newest.mod_revision)],
        [
            *(put_op(keys.summary(job), encode(each)) for job, each in summaries.items()),
            *(put_op(keys.days(job), encode(each)) for job, each in days.items()),
        ],
    )


def tell(keys: Keys, fence: Fence, events: Sequence[JobEvent]) -> Transaction[bool]:
    """Write up to 60 events that the webhook's receiver is to be told, at most one for each job."""
    return only_if(
        (fence.holds(),),
        *(put_op(keys.event(each.id), encode(each)) for each in events),
        *(
            delete_op(keys.told(each.job))
            if each.event == RECOVERED
            else put_op(keys.told(each.job), encode(each))
            for each in events
        ),
    )


def taken(keys: Keys, fence: Fence, event: JobEvent) -> Transaction[bool]:
    """Delete an event that the webhook's receiver has taken."""
    return only_if((fence.holds(),), delete_op(keys.event(event.id)))


def forget(fence: Fence, entries: Sequence[bytes]) -> Transaction[bool]:
    """Delete up to 120 entries of the audit log."""
    return only_if((fence.holds(),), *(delete_op(each) for each in entries))


def forget_call(keys: Keys, fence: Fence, seen: Seen[Completed]) -> Transaction[bool]:
    """Delete the record of a completed call, unless another call with the same lock name completed since."""
    key = keys.completed(seen.record.name)
    return only_if((fence.holds(), compare_mod(key, seen.mod_revision)), delete_op(key))


def started_by_hand(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    """Return the record of a run that an operator starts by hand, with the policies of its job."""
    # The field `planner` stays empty, which tells the leading beat that no beat has published the run yet.
    policy = schedule.policy
    overlap, on_lost, seconds = policy.get("overlap"), policy.get("on_lost"), policy.get("start_deadline")
    timing = timing_of(schedule.options)
    return Open(
        n=1,
        r=0,
        job=schedule.job,
        nominal=nominal,
        task=schedule.task,
        trigger="manual",
        overlap={"queue-one": "wait", "allow": "allow"}.get(str(overlap), "skip"),
        reruns=on_lost["rerun"] if isinstance(on_lost, dict) else 0,
        deadline=now + (timedelta(seconds=seconds) if seconds else DAY) + timing.delay(nominal),
        cluster=cluster_name(cluster_id),
        eta=timing.start(nominal),
    )
