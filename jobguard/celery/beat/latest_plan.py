"""Remember the latest planned run on the beat's own disk, to notice a store that has lost it.

The invoices go out at 02:00. Then all services are stopped, and the store's disk returns to the snapshot of
01:00. The store takes that for a crash, and the invoices look overdue. But the beat's file says that their
cursor had reached 02:00. So the next leader marks all cursors and open runs as a backup's, and
runs/restore.py keeps them from starting again.

Invariant: the file counts only for the same addresses, cluster, namespace and identity, and is compared only
with linearizable replies. If it is missing, foreign or cannot be written, the beat works as without it.
"""

import os
from collections.abc import Callable, Mapping
from datetime import datetime
from itertools import batched
from pathlib import Path

import msgspec
from celery.utils.log import get_logger

from jobguard.alarms.rollbacks import RollbackReport
from jobguard.celery.beat.leader_store import LeaderStore, Stale
from jobguard.client import Client
from jobguard.etcd.revisions import Rollback
from jobguard.etcd.txn import compare_mod, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import Cursor, Identity
from jobguard.runs.restore import as_from_backup
from jobguard.runs.transaction_parts import TOGETHER, only_if
from jobguard.system import host_files

logger = get_logger("jobguard.beat")


def plan_file(schedule_filename: str) -> Path:
    """Return the file beside Celery's. `doctor` would take a name that begins alike for a plain beat's."""
    celerys = Path(schedule_filename).absolute()
    return celerys.parent / f".{celerys.name}.planned"


class LatestPlan(Record, frozen=True, kw_only=True):
    """At this `revision` of the `cluster`, the cursor of `job` had reached `nominal`.

    `store` is a digest of the store's addresses and the namespace. `identity` is the namespace's, or empty if
    it is not known. It tells a wiped etcd from one that was rolled back, because both keep their cluster id.
    """

    store: str
    cluster: str
    job: str
    nominal: datetime
    revision: int
    identity: str = ""

    def is_about(self, cluster: str, identity: str) -> bool:
        return self.cluster == cluster and self.identity in ("", identity)

    def is_lost(self, nominal: datetime, revision: int) -> bool:
        """Whether a cursor with this time and revision shows that the store has lost the plan."""
        # A rewind lowers only the time. After a loss that was dealt with, only the revision is lower.
        return nominal < self.nominal and revision < self.revision


class PlanMemory:
    """Any thread may note a plan. A service saves it, so that a slow disk holds up no run."""

    def __init__(self, client: Client, schedule_filename: str | None) -> None:
        self._client = client
        self._file = plan_file(schedule_filename) if schedule_filename else None
        self._store = host_files.store_of_plan(client.urls, client.namespace)
        self._latest = self._saved = self._read()

    def note(self, job: str, cursor: Cursor, revision: int, identity: str) -> None:
        self._latest = LatestPlan(
            store=self._store,
            cluster=cursor.cluster,
            job=job,
            nominal=cursor.nominal,
            revision=int(revision),
            identity=identity,
        )

    def note_as_standby(self, cursors: Mapping[str, Cursor], revisions: Mapping[str, int]) -> None:
        """Note the latest of all `cursors`, unless they lack the remembered plan. This beat may lead next."""
        job = max(cursors, key=lambda name: cursors[name].nominal, default=None)
        known = self._latest
        if job is None or (known and (known.job, known.revision) == (job, revisions[job])):
            return
        identity = self._identity()
        if known and known.is_about(cluster_name(self._client.known_cluster_id), identity):
            cursor = cursors.get(known.job)
            if cursor and known.is_lost(cursor.nominal, revisions[known.job]):
                return
        self.note(job, cursors[job], revisions[job], identity)

    def save(self) -> None:
        latest = self._latest
        if self._file is None or latest is None or latest == self._saved:
            return
        self._saved = latest
        # Several beats may share the folder.
        new = self._file.with_name(f"{self._file.name}.{os.getpid()}")
        try:
            new.write_bytes(encode(latest))
            new.replace(self._file)
        except OSError as error:
            logger.debug("jobguard: cannot remember the latest plan: %s", error)

    def _identity(self) -> str:
        identity = first_readable([self._client.get(Keys(self._client.namespace).identity())], Identity)
        return identity.id if identity else ""

    def _read(self) -> LatestPlan | None:
        try:
            plan = msgspec.json.decode(self._file.read_bytes(), type=LatestPlan) if self._file else None
        except (OSError, msgspec.DecodeError) as error:
            logger.debug("jobguard: no earlier plan is known: %s", error)
            return None
        return plan if plan and plan.store == self._store else None

    def look_for_loss(self, store: LeaderStore, on_progress: Callable[[], None]) -> None:
        """If the store has lost the remembered plan, report that, and mark its records as a backup's."""
        known = self._latest
        if known is None or not known.is_about(store.cluster, self._identity()):
            return
        key = store.keys.cursor(known.job)
        answer = store.client.range(key)
        if cluster_name(answer.cluster_id) != known.cluster:
            return
        if cursor := first_readable(answer.kvs, Cursor):
            revision = int(answer.kvs[0].mod_revision)
            is_lost = known.is_lost(cursor.nominal, revision)
        else:
            # The cursor of a one-off job is deleted in the end.
            revision = int(answer.revision)
            is_lost = revision < known.revision
        if not is_lost:
            return
        logger.error("jobguard: the store has lost writes, so no run that was due until now is started")
        RollbackReport(self._client).write(Rollback(answer.cluster_id, known.revision, revision))
        opened, cursors = (store.client.prefix(store.keys.prefix(part)).kvs for part in ("open", "cursors"))
        _mark_as_backup(store, list(opened), Open, on_progress)
        # Our cursor comes last, so that the next leader still finds the loss if this one dies meanwhile.
        _mark_as_backup(store, sorted(cursors, key=lambda kv: kv.key == key), Cursor, on_progress)
        self._latest = None


def _mark_as_backup(
    store: LeaderStore, kvs: list[KeyValue], kind: type[Open | Cursor], on_progress: Callable[[], None]
) -> None:
    """Rewrite the records as a backup's. Raises Stale if one has changed since it was read."""
    steps = [
        only_if(
            [store.fence.holds(), compare_mod(kv.key, kv.mod_revision)],
            put_op(kv.key, encode(as_from_backup(record, store.cluster))),
        )
        for kv in kvs
        if (record := first_readable([kv], kind))
    ]
    for part in batched(steps, TOGETHER, strict=False):
        on_progress()
        written = store.send_all(part)
        if not all(written):
            raise Stale("a record from before the rollback")
