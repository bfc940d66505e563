"""Remove jobs that have had their only run. A program may add such a job for each order."""

import logging
from collections.abc import Iterator
from datetime import datetime, timedelta

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import (
    compare_absent,
    compare_mod,
    compare_none,
    delete_op,
    delete_prefix_op,
    prefix_end,
)
from jobguard.jobs.times import At, times_of
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import RUN_RECORDS, Keys
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import FINE, Done
from jobguard.runs.records.schedule import Cursor, StoredSchedule
from jobguard.runs.transaction_parts import Seen

log = logging.getLogger("jobguard.history")


REMEMBERED = timedelta(days=7)
"""How long the store keeps a job that has no further run."""

_PAGE = 500
# This many verdicts of a one-off are read, because it may also have been started by hand.
_LATEST = 10


def remove_finished(client: EtcdClient, now: datetime, fine: timedelta, other: timedelta) -> None:
    """Remove one-offs that were made at run time: `fine` after a success, `other` after any other verdict.

    Their verdicts stay, like those of any removed job. Imported one-offs stay too, because the next import
    would bring them back.
    """
    keys = Keys(client.namespace)
    removed = 0
    imported = {keys.parts(kv.key)[-1] for kv in client.prefix(keys.prefix("imported"), keys_only=True).kvs}
    for seen in stored_schedules(client, keys.prefix("schedules"), StoredSchedule):
        job = seen.record.job
        moment = _only_time(seen.record)
        if moment is None or job in imported or now - moment < min(fine, other):
            continue
        last = _last_verdict(client, job, moment)
        if last is None or now - last.finished < (fine if last.verdict in FINE else other):
            continue
        opened = keys.prefix("open", job)
        unchanged = [
            compare_mod(keys.schedule(job), seen.mod_revision),
            compare_none(opened, prefix_end(opened)),
        ]
        # The cursor can be deleted, because a new schedule of this name owes no run for the past.
        deletes = [delete_op(key(job)) for key in (keys.schedule, keys.cursor, keys.control)]
        removed += client.txn(unchanged, deletes).succeeded
    if removed:
        log.info("jobguard: finished one-off jobs removed from the schedule: %d", removed)


def _only_time(record: StoredSchedule) -> datetime | None:
    try:
        times = times_of(record.fingerprint) if record.made_at_run_time else None
    # Newer code has written times that this build cannot read.
    except ValueError:
        return None
    return times.moment if isinstance(times, At) else None


def _last_verdict(client: EtcdClient, job: str, moment: datetime) -> Done | None:
    """Return the verdict that was written last, if the run at `moment` has been planned."""
    keys = Keys(client.namespace)
    cursor = first_readable([client.get(keys.cursor(job))], Cursor)
    if cursor is None or cursor.nominal < moment:
        return None
    prefix = keys.prefix("done", job)
    latest = client.range(prefix, prefix_end(prefix), limit=_LATEST, sort_order="DESCEND", uncounted=True).kvs
    return max(readable(latest, Done), key=lambda done: done.finished, default=None)


def forget_ended_jobs(client: EtcdClient, now: datetime) -> None:
    """Delete APScheduler's jobs whose last run was planned more than `REMEMBERED` ago, with their history."""
    keys = Keys(client.namespace)
    for seen in stored_schedules(client, keys.prefix("once"), OnceJob):
        job = seen.record
        if has_ended(job) and not job.runs and now - job.latest > REMEMBERED:
            deletes = [delete_op(key(job.job)) for key in (keys.once, keys.summary, keys.days, keys.control)]
            deletes += [delete_prefix_op(keys.prefix(part, job.job)) for part in RUN_RECORDS]
            # If a beat plans a job of this name, the history and the pause are that job's, and must stay.
            unplanned = compare_absent(keys.schedule(job.job))
            client.txn([compare_mod(keys.once(job.job), seen.mod_revision), unplanned], deletes)


def has_ended(job: OnceJob) -> bool:
    return job.fingerprint == At(job.latest).fingerprint


def stored_schedules[S: StoredSchedule](
    client: EtcdClient, prefix: bytes, kind: type[S]
) -> Iterator[Seen[S]]:
    start = prefix
    while page := client.range(start, prefix_end(prefix), limit=_PAGE, uncounted=True).kvs:
        yield from (Seen(record, kv.mod_revision) for kv in page for record in readable([kv], kind))
        start = page[-1].key + b"\0"
