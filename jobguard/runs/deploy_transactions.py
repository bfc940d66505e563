"""Build the transactions by which the leading beat activates the schedule in its code."""

from jobguard.etcd.txn import compare_mod, compare_none, delete_op, prefix_end, put_op
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import MESSAGE_BYTES_MAX, Cursor, Deploy, Identity, StoredSchedule
from jobguard.runs.transaction_parts import Fence, Led, Ops, Seen, Transaction, nested, only_if, put_as_leader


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
        return ()  # the request has no room for it, so its runs rely on the audit entry
    opened, key = keys.prefix("open", old.record.job), keys.former(old.record.job, old.mod_revision)
    return (nested((compare_none(opened, prefix_end(opened)),), (), (put_op(key, encode(old.record)),)),)


def install(
    keys: Keys,
    fence: Fence,
    schedule: StoredSchedule,
    old: Seen[StoredSchedule] | None,
    cursor: Cursor,
    cursor_mod: int,
    *,
    deploy_mod: int,
    audit: Audit,
    nonce: str,
) -> Transaction[Led]:
    """Activate the schedule of one job, in place of the `old` one.

    `cursor` records the time up to which the job's runs are planned. If the job's times have changed, this is
    the time of the change, so that no runs are planned for the past.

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
    """Stop planning a job, by deleting its schedule."""
    job = old.record.job
    return only_if(
        (
            fence.holds(),
            compare_mod(keys.schedule(job), old.mod_revision),
            compare_mod(keys.deploy(), deploy_mod),
        ),
        delete_op(keys.schedule(job)),  # but not the cursor, because the job may come back
        # An older schedule that an operator removed. Older beats would use it for the open runs.
        delete_op(keys.removed(job)),
        *keep_for_open_runs(keys, old),
        put_op(keys.audit(audit.at, nonce), encode(audit)),
    )
