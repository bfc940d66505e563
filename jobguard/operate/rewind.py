"""Resume the jobs that a wrong clock has stopped.

At 10:00 the clock of the only host jumps to 12:00, and is then corrected. The beat has meanwhile planned each
job up to 12:00, so it plans nothing for two hours. `rewind` moves these cursors back to the present.

No beat does that by itself. A clock may also jump back wrongly, and the beat would then plan the past again.

The beat has recorded the times in between as missed or skipped. `rewind` deletes those that are yet to come,
unless the run may have been sent.

A beat that started at 12:00 would also outrank every deploy until then. So `rewind` lets the leading beat
register its schedule again.

Invariant: no other record of a run is changed. So a planned time that has started does not run again.
"""

import secrets
from datetime import datetime

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, prefix_end, put_op
from jobguard.observe.health.jobs.lateness import GRACE, is_ahead
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.runs.keys import Keys, Occurrence, stamp
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import BEFORE_ALL_BEATS, Cursor, Deploy, StoredSchedule
from jobguard.runs.transaction_parts import only_if, see

_LEFT_OUT = (Verdict.MISSED, Verdict.SKIPPED)


def rewind(client: Client, *, actor: Actor) -> list[str]:
    """Let the beat plan from now on each job that it has planned into the future. Return their names."""
    keys = Keys(client.namespace)
    now = store_time(client)
    _reopen_deploy(client, now, actor)
    cursors = {
        keys.parts(kv.key)[1]: first_readable([kv], Cursor)
        for kv in client.prefix(keys.prefix("cursors")).kvs
    }
    ahead = [job for job, cursor in cursors.items() if cursor and is_ahead(cursor, now)]
    return [job for job in ahead if _rewind_job(client, job, now, actor)]


def _reopen_deploy(client: Client, now: datetime, actor: Actor) -> None:
    key = Keys(client.namespace).deploy()
    # If the deploy has a version, that decides, and not its time.
    while (deploy := see(client.get(key), Deploy)) and not deploy.record.version:
        if deploy.record.registered - now <= GRACE:
            return
        audit = actor.audit("rewind", "schedule", before=stamp(deploy.record.registered), after=stamp(now))
        reopened = put_op(key, encode(replace(deploy.record, registered=BEFORE_ALL_BEATS)))
        commit(client, audit, [compare_mod(key, deploy.mod_revision)], [reopened])


def _rewind_job(client: Client, job: str, now: datetime, actor: Actor) -> bool:
    """Move one cursor back to `now`. Return False if the job is gone, or no longer needs that."""
    keys = Keys(client.namespace)
    while True:
        planned, defined = keys_read(
            client.txn(success=[get_op(keys.cursor(job)), get_op(keys.schedule(job))])
        )
        cursor = see(planned, Cursor)
        schedule = see(defined, StoredSchedule)
        if not (cursor and schedule and is_ahead(cursor.record, now)):
            return False
        # The cursor moves last, so that a command which is interrupted can be repeated.
        _forget_left_out_after(client, job, now)
        present = Cursor(nominal=now, nonce=secrets.token_hex(8), cluster=cursor.record.cluster)
        # The leading beat watches the schedule, and reads the cursor again when that is written.
        begun = replace(schedule.record, since=min(schedule.record.since, now))
        audit = actor.audit(
            "rewind", f"schedule {job}", before=stamp(cursor.record.nominal), after=stamp(now)
        )
        unchanged = [
            compare_mod(keys.cursor(job), cursor.mod_revision),
            compare_mod(keys.schedule(job), schedule.mod_revision),
        ]
        writes = [put_op(keys.cursor(job), encode(present)), put_op(keys.schedule(job), encode(begun))]
        if commit(client, audit, unchanged, writes):
            return True


def _forget_left_out_after(client: Client, job: str, now: datetime) -> None:
    keys = Keys(client.namespace)
    for kv in client.range(keys.done(Occurrence(job, now)), prefix_end(keys.prefix("done", job))).kvs:
        done = first_readable([kv], Done)
        # A run that has had an attempt may have been sent.
        if done is None or done.nominal <= now or done.n:
            continue
        # After a restore, a missed run may have taken place.
        if done.verdict in _LEFT_OUT and done.read_reason()[0] is not Ground.RESTORED:
            only_if([compare_mod(kv.key, kv.mod_revision)], delete_op(kv.key)).send(client)
