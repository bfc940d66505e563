"""List the workers, and what each is running."""

from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.observe.consistent_reads import Page, read, under
from jobguard.observe.facts.locks import Lock, held_locks
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.worker import Worker


class WorkerAtWork(msgspec.Struct, frozen=True, kw_only=True):
    """A Celery worker that guards its tasks, and the runs and locks that its tasks hold.

    `since` is when it last connected to the store. `concurrency` is how many tasks it runs at a time, or 0 if
    that is not known. `escaping` names tasks that were seen to run past the guard there. `queues` is null
    if the worker is too old to report which it consumes. A worker that is `shutting_down` takes no more
    messages, and finishes its running tasks.
    """

    worker: str
    host: str
    pid: int
    since: datetime
    version: str = ""
    pool: str = ""
    concurrency: int = 0
    escaping: list[str] = []
    holds: list[Lock] = []
    queues: list[str] | None = None
    shutting_down: bool = False


def workers(client: Client, *, stale: bool = False) -> Page[WorkerAtWork]:
    """Return all workers that guard their tasks, sorted by name. A dead one stays until its lease ends."""
    keys = Keys(client.namespace)
    asked = [under(keys.prefix(each)) for each in ("workers", "locks", "active")]
    snapshot = read(client, asked, stale=stale)
    found, contended, active = snapshot.ranges
    held: dict[str, list[Lock]] = {}
    for lock in held_locks(keys, contended, active):
        held.setdefault(lock.worker, []).append(lock)
    known = readable(found, Worker)
    items = [
        WorkerAtWork(
            worker=each.worker,
            host=each.host,
            pid=each.pid,
            since=each.since,
            version=each.version,
            pool=each.pool,
            concurrency=each.concurrency,
            queues=None if each.queues is None else list(each.queues),
            shutting_down=each.shutting_down,
            escaping=list(each.escaping),
            holds=held.get(each.worker, []),
        )
        for each in known
    ]
    return Page(items=items, revision=snapshot.revision, stale=stale)
