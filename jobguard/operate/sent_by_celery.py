"""Record that Celery's own beat has sent all runs until now, before jobguard is switched on again.

jobguard was off from 01:00 to 09:00, and Celery's beat has sent the digest at 02:00. Its `--schedule` file
says so, but a new container lacks that file. The gap would then look like downtime, and the digest would be
caught up.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import batched

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_mod, compare_none, get_op, keys_read, prefix_end, put_op
from jobguard.jobs.times import upcoming
from jobguard.operate.audited import Actor, commit_all, store_time
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.schedule import CODE, Cursor, StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER, see

_JUST_NOW = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class MarkedAsSent:
    """The `jobs` that count as sent `until` then. Those `in_doubt` were due a moment ago."""

    until: datetime
    jobs: list[str]
    in_doubt: list[str]


def mark_sent(client: Client, *, actor: Actor) -> MarkedAsSent:
    """Move the cursor of each job from `beat_schedule` to now. Raises ConfigurationError if a beat runs.

    Celery's beat knows no run-time schedule, and a project's own scheduler has its own record of the runs.
    """
    now = store_time(client)
    stored = readable(client.prefix(Keys(client.namespace).prefix("schedules")).kvs, StoredSchedule)
    jobs = [job for job in stored if job.source == CODE]
    marked: list[StoredSchedule] = []
    for part in batched(jobs, TOGETHER, strict=False):
        marked += _mark(client, part, now, actor)
    in_doubt = [job.job for job in marked if _was_just_due(job, now)]
    return MarkedAsSent(now, [job.job for job in marked], in_doubt)


def _was_just_due(job: StoredSchedule, now: datetime) -> bool:
    return job.times is not None and any(due <= now for due in upcoming(job.times, now - _JUST_NOW, 1))


def _mark(
    client: Client, jobs: Sequence[StoredSchedule], now: datetime, actor: Actor
) -> list[StoredSchedule]:
    """Move the cursors that are behind `now` in one transaction, and return their jobs."""
    keys = Keys(client.namespace)
    beats = keys.prefix("elections", "beat")
    no_beat = compare_none(beats, prefix_end(beats))
    while True:
        answer = client.txn([no_beat], [get_op(keys.cursor(job.job)) for job in jobs])
        if not answer.succeeded:
            raise ConfigurationError(
                "a beat with jobguard is running, so nothing more was marked: run this after you have "
                "stopped Celery's beat, and before you start jobguard's"
            )
        cursors = {job.job: see(kv, Cursor) for job, kv in zip(jobs, keys_read(answer), strict=True)}
        behind = {job: cursor for job, cursor in cursors.items() if cursor and cursor.record.nominal < now}
        audits = [actor.audit("mark sent", f"schedule {job}", after=stamp(now)) for job in behind]
        unchanged = [compare_mod(keys.cursor(job), cursor.mod_revision) for job, cursor in behind.items()]
        writes = [put_op(keys.cursor(job), _sent_until(cursor.record, now)) for job, cursor in behind.items()]
        if not behind or commit_all(client, audits, [no_beat, *unchanged], writes):
            return [job for job in jobs if job.job in behind]


def _sent_until(cursor: Cursor, now: datetime) -> bytes:
    return encode(replace(cursor, nominal=now, sent_by_other=now, nonce=secrets.token_hex(8)))
