"""Resume the jobs that a wrong clock has stopped.

At 10:00 the clock of the only host jumps to 12:00, and is then corrected. The beat has meanwhile planned each
job up to 12:00, so it plans nothing for two hours. `rewind` moves these cursors back to the present.

No beat does that by itself. A clock may also jump back wrongly, and the beat would then plan the past again.

The beat has recorded the times in between as missed or skipped. `rewind` takes those that are yet to come
out of the verdicts and the summary, unless the run may have been sent.

A beat that started at 12:00 would also outrank every deploy until then. So `rewind` lets the leading beat
register its schedule again.

Invariant: no other record of a run is changed. So a planned time that has started does not run again.
"""

import secrets
from datetime import datetime
from itertools import takewhile

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, put_op
from jobguard.jobs.times import times_of
from jobguard.observe.health.jobs.lateness import GRACE, is_ahead
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import BEFORE_ALL_BEATS, Cursor, Deploy, StoredSchedule
from jobguard.runs.summary.job_summary import JobSummary, Summarised, without_left_out_after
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
        _correct_verdicts(client, schedule.record, now)
        _correct_summary(client, job, now)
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


def _correct_verdicts(client: Client, schedule: StoredSchedule, now: datetime) -> None:
    """Keep only the times that have really passed in the verdicts that the wrong clock has caused."""
    for kv in client.prefix(Keys(client.namespace).prefix("done", schedule.job)).kvs:
        done = first_readable([kv], Done)
        if done and max(done.nominal, done.finished) > now and _is_left_out(done):
            passed = _until(done, schedule, now)
            write = put_op(kv.key, encode(passed)) if passed else delete_op(kv.key)
            only_if([compare_mod(kv.key, kv.mod_revision)], write).send(client)


def _is_left_out(done: Done) -> bool:
    # A run that has had an attempt may have been sent. After a restore, a missed run may have taken place.
    return done.verdict in _LEFT_OUT and not done.n and done.read_reason()[0] is not Ground.RESTORED


def _until(done: Done, schedule: StoredSchedule, now: datetime) -> Done | None:
    """Return the verdict for those of its runs that were due by `now`, if any."""
    if done.nominal > now:
        return None
    done = replace(done, finished=now)
    if done.until is None or done.until <= now:
        return done
    try:
        later = list(takewhile(lambda due: due <= now, times_of(schedule.fingerprint).after(done.nominal)))
    # Only the beat can ask a project's own class for its times.
    except ValueError:
        later = []
    return replace(done, count=1 + len(later), until=later[-1] if later else None)


def _correct_summary(client: Client, job: str, now: datetime) -> None:
    """Take the former verdicts out of the job's summary, which counts the corrected ones like new ones."""
    keys = Keys(client.namespace)
    while True:
        stored, mark = keys_read(client.txn(success=[get_op(keys.summary(job)), get_op(keys.summarised())]))
        summary = first_readable([stored], JobSummary)
        counted = see(mark, Summarised)
        if not (summary and counted) or (corrected := without_left_out_after(summary, now)) == summary:
            return
        # Writing the mark again keeps a beat from storing a summary that it has read before.
        same = Summarised(revision=counted.record.until(counted.mod_revision))
        writes = put_op(keys.summary(job), encode(corrected)), put_op(keys.summarised(), encode(same))
        if only_if([compare_mod(keys.summarised(), counted.mod_revision)], *writes).send(client):
            return
