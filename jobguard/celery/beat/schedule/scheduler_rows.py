"""Follow the rows of a project's own scheduler from one reading to the next, for `Definitions`.

A reading shows only which rows are enabled now. The stored jobs say whether a row is new or was renamed,
and whether a missing one was deleted, was disabled, or has had its last run.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass, field, replace
from datetime import datetime

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.etcd.txn import get_op, keys_read
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.rows import Row, RowPast
from jobguard.jobs.times import DAY, next_look
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import CODE, Cursor, StoredSchedule
from jobguard.runs.restore import is_from_backup
from jobguard.runs.transaction_parts import Seen, see


@dataclass
class SchedulerRows:
    """Knows which rows of the scheduler `source` are new, renamed, disabled or finished. It never writes.

    `_has_planned` says that a beat has installed jobs from `source` before. `_names` has the name under which
    each row is stored, by the row's id. `_finished` says until when each finished job stays in the schedule.
    """

    store: LeaderStore
    source: str
    _disabled: Set[str] = frozenset()
    _has_planned: bool = False
    _names: dict[str, str] = field(default_factory=dict)
    _finished: dict[str, datetime] = field(default_factory=dict)

    def begin(self, planned: Iterable[KeyValue]) -> None:
        """Start from the stored definitions that have a cursor."""
        self._finished = {}
        if self.source != CODE:
            rows = [
                schedule for schedule in readable(planned, StoredSchedule) if schedule.source == self.source
            ]
            self._has_planned = bool(rows)
            self._names = {row.row: row.job for row in rows if row.row and not row.finished}

    def note_planned(self) -> None:
        self._has_planned = True

    def note_installed(self, job: ScheduledJob) -> None:
        if job.row and job.row.id:
            self._names[job.row.id] = job.name

    def note_withdrawn(self, name: str, row_id: str) -> None:
        if self._names.get(row_id) == name:
            del self._names[row_id]

    def settled(
        self, own: ScheduledJob, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None, now: datetime
    ) -> ScheduledJob:
        """Return the job of a row with its planned times, which depend on what the store has of the row."""
        assert own.row is not None
        past = self._past(own.name, own.row, old, cursor)
        if old and cursor and self._was_sent_elsewhere(own, old.record, cursor.record, now):
            # Mark the row as rewritten, so that an interval counts from the run that the other beat sent.
            own = replace(own, row=replace(own.row, rewritten=now))
        return self._renamed(own, now) or own.settled(old.record if old else None, now, past)

    def _was_sent_elsewhere(
        self, own: ScheduledJob, old: StoredSchedule, cursor: Cursor, now: datetime
    ) -> bool:
        """Return whether the scheduler's own beat has sent the next run, while jobguard was switched off."""
        if own.last_sent is None or old.times is None or is_from_backup(cursor, self.store.cluster):
            return False
        due = next_look(old.times, cursor.nominal) if own.last_sent > cursor.nominal else None
        return due is not None and due <= own.last_sent <= now

    def _past(
        self, name: str, row: Row, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None
    ) -> RowPast:
        # A row that has no id and has run before may be a renamed row, and so not a new one.
        if cursor is None:
            return RowPast(is_new=bool(row.id) or not (self._has_planned and row.last_run))
        if row.last_run or (old and not old.record.disabled):
            return RowPast(planned_until=cursor.record.nominal)
        opened = self.store.client.prefix(self.store.keys.prefix("open", name), keys_only=True).kvs
        open_run = max((self.store.keys.occurrence(kv.key).nominal for kv in opened), default=None)
        return RowPast(is_new=open_run is None, planned_until=cursor.record.nominal, open_run=open_run)

    def former_name(self, own: ScheduledJob) -> str | None:
        """Return the other name under which a row is still stored, if it has one."""
        name = self._names.get(own.row.id) if own.row else None
        return None if name == own.name else name

    def _renamed(self, own: ScheduledJob, now: datetime) -> ScheduledJob | None:
        """If a row is still stored under another name, return its job, which continues at that name's cursor.

        The planner reconciles the names in `code` first, so the former name has not been withdrawn yet.
        """
        if (name := self.former_name(own)) is None:
            return None
        keys = self.store.keys
        answer = self.store.client.txn(success=[get_op(keys.schedule(name)), get_op(keys.cursor(name))])
        schedule_kv, cursor_kv = keys_read(answer)
        old = see(schedule_kv, StoredSchedule)
        cursor = see(cursor_kv, Cursor)
        if old is None or cursor is None:
            return None
        job = own.settled(old.record, now, RowPast())
        planned = cursor.record.nominal
        due = next_look(job.times, planned) if job.is_planned_as(old.record) else None
        is_owed = due is not None and due <= now and not is_from_backup(cursor.record, self.store.cluster)
        return replace(job, since=planned if is_owed else max(planned, job.since or now))

    def has_just_ended(self, record: StoredSchedule, cursor: Cursor, now: datetime) -> bool:
        """Return whether a row has had its last run within a day, such as a one-off that is disabled now."""
        times = record.times if record.source == self.source != CODE and not record.disabled else None
        return times is not None and next_look(times, cursor.nominal) is None and now < cursor.nominal + DAY

    def note_finished(self, name: str, cursor: Cursor) -> None:
        self._finished[name] = cursor.nominal + DAY

    def forget_finished(self, name: str) -> None:
        self._finished.pop(name, None)

    def finished_long_ago(self, now: datetime) -> list[str]:
        """Return the finished jobs that `Definitions.reconcile` would now withdraw."""
        return [name for name, until in self._finished.items() if until <= now]

    def is_disabled(self, record: StoredSchedule) -> bool:
        is_row = record.source == self.source and not record.finished and record.times is not None
        return is_row and record.job in self._disabled

    def replace_disabled(self, names: Set[str]) -> Set[str]:
        """Note which rows are disabled now. Return the names for which that has changed."""
        changed = self._disabled ^ names
        self._disabled = names
        return changed
