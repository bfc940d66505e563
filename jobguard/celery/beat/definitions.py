"""Choose the definition by which to plan each job: the one in this beat's code, or the one in the store.

The stored definition may come from another version of the code, or from an operator.

Invariant: a definition that newer code installed, or that an operator made at run time, is not overwritten.
"""

import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.job import Job, stored_job
from jobguard.celery.beat.leader_store import LONG_AGO, LeaderStore, Stale
from jobguard.celery.beat.namespace import Registration, replaces_all
from jobguard.errors import ConfigurationError, ServerError
from jobguard.etcd.txn import get_op
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.rows import Past, Row
from jobguard.jobs.times import DAY, RUNS_COMPARED, At, Cron, next_look, owed_run, within
from jobguard.observe.reader import Reader, under
from jobguard.operate.schedules import record_at
from jobguard.runs import beat_transactions, trimming
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import CODE, Control, Cursor, StoredSchedule
from jobguard.runs.restore import first_cursor, is_from_backup, start_of_new_times
from jobguard.runs.transaction_parts import TOGETHER, Led, Seen, Transaction, Written, first, see

logger = get_logger("jobguard.beat")

StoredRecords = tuple[KeyValue | None, ...]  # of a job: definition, cursor, control

READ_TOGETHER = 32  # jobs, because etcd allows 128 operations in a transaction
OTHER_CALL = (
    "the job's task or arguments have changed since this run began, and the store has no copy of the "
    "original message: start the run again with --start-over"
)
_ROUTE = ("queue", "exchange", "exchange_type", "routing_key", "priority")
_TIDY = timedelta(minutes=1)  # between two searches for copies of definitions that no run needs
_SHADOWED = "a schedule that was created at run time has the same name: rename or remove one of the two"


@dataclass(frozen=True, slots=True)
class Installation:
    """A job's definition from this beat's code, with the transaction that writes it to the store."""

    job: Job
    cursor: Cursor
    step: Transaction[Led]
    what: str  # for the log


@dataclass
class Definitions:
    """Holds the definition of each job that the leading beat plans, and the time up to which it is planned.

    `code` has this beat's own jobs. They replace the stored ones if the `registration` activates them. Jobs
    from a project's own scheduler always do, as long as `is_code_current`.
    """

    registration: Registration
    code: Mapping[str, Job]
    is_code_current: bool = True
    left_out: dict[str, str] = field(default_factory=dict)  # why a job in `code` is not installed, by name
    jobs: dict[str, Job] = field(default_factory=dict)
    cursors: dict[str, Seen[Cursor]] = field(default_factory=dict)
    controls: dict[str, Seen[Control] | None] = field(default_factory=dict)
    revisions: dict[str, int] = field(default_factory=dict)  # of each job's definition
    revision: int = 0  # of the store, when the schedule was read
    _is_code_active: bool = False
    _stored: dict[str, StoredRecords] = field(default_factory=dict)  # as last read, for `reconcile`

    def __post_init__(self) -> None:
        self.store, self.source = self.registration.store, self.registration.source
        self.rows = SchedulerRows(self.store, self.source)
        self.originals = OriginalJobs(self.store, self.source)

    def job_of(self, opened: Seen[Open]) -> Job | None:
        """Return a run's job as it was when the run was opened; None if this beat cannot send the run."""
        present = self.jobs.get(opened.record.job)
        if present and self.revisions[present.name] <= opened.create_revision:
            return present
        return self.originals.job_of(opened, present)

    # --- reading and following the store ---

    def begin(self) -> list[str]:
        """Activate this beat's schedule if it is newer than the stored one. Return all jobs' names."""
        schedules, cursors, controls = map(self._read, ("schedules", "cursors", "controls"))
        self.jobs, self.cursors, self.controls, self.revisions, self.left_out = {}, {}, {}, {}, {}
        self._is_code_active = self.registration.register(self.code, schedules.values())
        if self.source != CODE:
            self._is_code_active = self.is_code_current
        elif self._is_code_active and replaces_all(self.code, schedules.values()):
            logger.warning(
                "jobguard: this beat's schedule replaces one that has no job in common with it. If that is "
                "another project's, set jobguard_namespace in one of the two"
            )
        names = [*self.code, *sorted(schedules.keys() - self.code.keys())]
        self.rows.begin(kv for name, kv in schedules.items() if name in cursors)
        self._stored = {name: (schedules.get(name), cursors.get(name), controls.get(name)) for name in names}
        return names

    def _read(self, part: str) -> dict[str, KeyValue]:
        answer = self.store.client.prefix(self.store.keys.prefix(part))
        if part == "schedules":
            self.revision = answer.revision
        return {self.store.keys.parts(kv.key)[1]: kv for kv in answer.kvs}

    def read_again(self, names: Sequence[str]) -> None:
        """Read the records of up to READ_TOGETHER jobs from the store again, for `reconcile`."""
        parts = (self.store.keys.schedule, self.store.keys.cursor, self.store.keys.control)
        answer = self.store.client.txn(success=[get_op(key(name)) for name in names for key in parts])
        if self._is_code_active:
            self.rows.note_planned()  # at the latest in `begin`
        found = (first(answer, position) for position in range(len(answer.responses)))
        for name in names:
            self._stored[name] = tuple(islice(found, len(parts)))

    def has_seen(self, kv: KeyValue) -> bool:
        """Return whether this beat has already read the changed record `kv`, or has written it itself."""
        if kv.key == self.store.keys.deploy():
            deploy = self.registration.deploy
            return deploy is not None and kv.mod_revision <= deploy.mod_revision
        return kv.mod_revision <= max(self.revisions.get(self.store.keys.parts(kv.key)[1], 0), self.revision)

    def note_control(self, kv: KeyValue) -> None:
        """Take over a pause from its changed record `kv`, which has no value if the record was deleted."""
        self.controls[self.store.keys.parts(kv.key)[1]] = see(kv, Control) if kv.value else None

    def note_cursor(self, name: str, cursor: Seen[Cursor]) -> None:
        """Take over the cursor that the planner has written."""
        self.cursors[name] = cursor

    def replace_code(self, code: Mapping[str, Job], disabled: Set[str], *, is_current: bool) -> list[str]:
        """Take over a new reading of a project's own scheduler. Return the names of the changed jobs."""
        old, self.code, self.is_code_current = self.code, code, is_current
        changed = [name for name in old.keys() | code.keys() if old.get(name) is not code.get(name)]
        return [*changed, *self.rows.replace_disabled(disabled)]

    # --- choosing a job's definition ---

    def reconcile(self, name: str, now: datetime) -> Installation | None:
        """Bring a job's stored definition and the one in this beat's code into line.

        If the code's is newer, return it, so that the caller can `install` many in one transaction. If the
        code no longer has the job, end it in the store at once. Otherwise, put it into `jobs` if possible.
        """
        schedule_kv, cursor_kv, control_kv = self._stored[name]
        for known in (self.cursors, self.jobs, self.revisions, self.left_out):
            known.pop(name, None)
        self.rows.forget_finished(name)
        old, cursor = see(schedule_kv, StoredSchedule), see(cursor_kv, Cursor)
        self.controls[name] = see(control_kv, Control)
        own = self.code.get(name)
        if own and own.row:
            past = self.rows.past(name, own.row, old, cursor)
            own = self.rows.renamed(own, now) or own.settled(old.record if old else None, now, past)
        if old and old.record.made_at_run_time:
            if own:
                self.left_out[name] = _SHADOWED
                logger.error(
                    "jobguard: %s was created at run time by %s; the beat entry of that name is not planned: "
                    "rename or remove one of the two",
                    *(name, old.record.by),
                )
            self._adopt(stored_job(old.record), old, cursor)
        elif not self._is_code_active:
            if old:
                self._adopt(self._job_of_other_code(own, old.record), old, cursor)
        elif own:
            return self._installation(own, old, cursor, now)
        elif old and cursor and self.rows.has_just_ended(old.record, cursor.record, now):
            self._finish(old, cursor)
        elif old and cursor and self.rows.is_disabled(old.record):
            return self._disabling(old, cursor, now)
        elif old:
            self._withdraw(name, old, now)
        return None

    def _adopt(self, job: Job | None, old: Seen[StoredSchedule], cursor: Seen[Cursor] | None) -> None:
        """Plan a job by its stored definition `old`, from the time when that became active."""
        if job is None:
            return
        start = cursor.record if cursor else first_cursor(old.record, self.registration.owner)
        start = msgspec.structs.replace(start, nominal=max(start.nominal, old.record.since))
        self.jobs[job.name], self.revisions[job.name] = job, old.mod_revision
        self.cursors[job.name] = Seen(start, cursor.mod_revision if cursor else 0)

    def _job_of_other_code(self, own: Job | None, record: StoredSchedule) -> Job | None:
        """Return the job for a definition from other code; None if this beat cannot make its message.

        The store has only messages that are plain JSON. For any other, this beat sends the message of its
        `own` job of that name, if the planned times are the same.
        """
        if own and own.definition(record.since, 0).says_the_same(record):
            return own
        if record.portable:
            return stored_job(record)
        if own and own.is_planned_as(record):
            return own
        logger.warning(
            "jobguard: %s was installed by other code (version %d, this beat has %d) and is left to it",
            *(record.job, record.version, self.registration.version),
        )
        return None

    # --- ending the job of a row ---

    def _finish(self, old: Seen[StoredSchedule], cursor: Seen[Cursor]) -> None:
        """Keep a job in the schedule after its last run, which may yet need a rerun, or may have failed."""
        if not old.record.finished:
            record = msgspec.structs.replace(old.record, finished=True)
            step = beat_transactions.finish(self.store.keys, self.store.fence, record, old)
            if not isinstance(outcome := self.store.send(step), Written):
                raise Stale(record.job)
            old = Seen(record, outcome.revision)
        self.rows.note_finished(old.record.job, cursor.record)
        self._adopt(stored_job(old.record), old, cursor)

    def _disabling(
        self, old: Seen[StoredSchedule], cursor: Seen[Cursor], now: datetime
    ) -> Installation | None:
        """Prepare to end the times of a disabled row, whose job stays in sight; None if they have ended."""
        if old.record.disabled or old.record.times is None:
            self._adopt(stored_job(old.record), old, cursor)
            return None
        ended = within(old.record.times, None, cursor.record.nominal)
        host = self.registration.host
        new = msgspec.structs.replace(old.record, fingerprint=ended.fingerprint, disabled=True, by=host)
        following = msgspec.structs.replace(cursor.record, nonce=secrets.token_hex(8))
        audited, keys, fence = self._audited(new.job, now, old.record, new), self.store.keys, self.store.fence
        step = beat_transactions.install(keys, fence, new, old, following, cursor.mod_revision, **audited)
        return Installation(stored_job(new), following, step, "because it was disabled")

    # --- writing the code's definition ---

    def _installation(
        self, job: Job, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None, now: datetime
    ) -> Installation | None:
        """Prepare to replace a job's stored definition `old` by this code's; None if both say the same."""
        version, host, owner = self.registration.version, self.registration.host, self.registration.owner
        if old and cursor and job.is_planned_as(old.record):
            job = replace(job, since=old.record.since)
            new = job.definition(old.record.since, version, host)
            if old.record.says_the_same(new):
                self.jobs[job.name], self.cursors[job.name] = job, cursor
                self.revisions[job.name] = old.mod_revision
                return None
            following = msgspec.structs.replace(cursor.record, nonce=secrets.token_hex(8))
        else:
            since = job.since if job.since and job.since < now else start_of_new_times(owner, now)
            # The old store may have had another delay, and so may have started a run that looks held back.
            if old and cursor and not is_from_backup(cursor.record, self.store.cluster):
                since = self._keeping_held_runs(old.record, since, now)
                job = replace(job, owed=self._owed_run(job, old.record, cursor.record, now))
            start = max(cursor.record.nominal, since) if cursor else since
            if job.owed:  # the job has no run from then on, so the cursor may go back
                since = start = min(start, job.owed - timedelta(microseconds=1))
            new = job.definition(since, version, host)
            following = Cursor(nominal=start, nonce=secrets.token_hex(8), cluster=self.store.cluster)
        keys, fence, cursor_mod = self.store.keys, self.store.fence, cursor.mod_revision if cursor else 0
        audited = self._audited(new.job, now, old.record if old else None, new)
        step = beat_transactions.install(keys, fence, new, old, following, cursor_mod, **audited)
        changes = f"; changed: {new.changes_from(old.record)}" if old else ""
        return Installation(job, following, step, f"task {job.task}{changes}")

    def _owed_run(self, job: Job, old: StoredSchedule, cursor: Cursor, now: datetime) -> datetime | None:
        """Return the time of a run that the job would lose because its crontab was moved."""
        before = old.times
        if old.disabled or not isinstance(before, Cron) or not isinstance(job.times, Cron):
            return None
        asked = [under(self.store.keys.prefix(part, job.name)) for part in ("open", "done")]
        newest = {"limit": RUNS_COMPARED, "sort_order": "DESCEND", "keys_only": True}
        asked = [msgspec.structs.replace(each, **newest) for each in asked]
        found = Reader(self.store.client).read(*asked).ranges
        times = (self.store.keys.occurrence(kv.key).nominal for kvs in found for kv in kvs)
        planned = [each for each in times if not each.microsecond]  # the others were started by operators
        return owed_run(before, job.times, planned, since=old.since, cursor=cursor.nominal, now=now)

    def _keeping_held_runs(self, old: StoredSchedule, since: datetime, now: datetime) -> datetime:
        """Return an earlier time than `since`, if `spread` is holding a run of the job back."""
        change = start_of_new_times(self.registration.owner, now)
        kept = old.since_of_new_times(change)
        return min(since, kept) if kept < change else since

    def install(self, installations: Sequence[Installation]) -> None:
        """Write up to TOGETHER definitions in one transaction. Raises Stale if the store has changed."""
        try:
            outcomes = self.store.send_all([each.step for each in installations])
        except ServerError as error:
            if len(installations) == 1:
                self.left_out[installations[0].job.name] = f"the store rejects its definition ({error})"
            raise
        for each, outcome in zip(installations, outcomes, strict=True):
            name = each.job.name
            if not isinstance(outcome, Written):
                raise Stale(name)
            self.jobs[name], self.cursors[name] = each.job, Seen(each.cursor, outcome.revision)
            self.revisions[name] = outcome.revision
            self.rows.note_installed(each.job)
            logger.info("jobguard: %s is planned %s, %s", name, each.job.times.text, each.what)

    def _withdraw(self, name: str, old: Seen[StoredSchedule], now: datetime) -> None:
        self.rows.note_withdrawn(name, old.record.row)
        audited = self._audited(name, now, old.record, None)
        self.store.send(beat_transactions.withdraw(self.store.keys, self.store.fence, old, **audited))
        logger.info("jobguard: %s is no longer in the schedule, and is no longer planned", name)

    def _audited(
        self, name: str, now: datetime, before: StoredSchedule | None, after: StoredSchedule | None
    ) -> dict[str, Any]:
        """Return the audit entry for a change of a job's definition, as arguments for the transaction."""
        deploy, version = self.registration.deploy, self.registration.version
        assert deploy is not None
        audit = Audit(
            at=now,
            by=self.registration.host,
            via="beat",
            action="install" if after else "withdraw",
            target=f"schedule {name}",
            reason=f"version {version}" if self.source == CODE else f"as in {self.source}",
            before=encode(before).decode() if before else "",
            after=encode(after).decode() if after else "",
        )
        # If another version of the code became active, this revision is old, and the transaction fails.
        return {"deploy_mod": deploy.mod_revision, "audit": audit, "nonce": secrets.token_hex(8)}


# --- the rows of a project's own scheduler ---


@dataclass
class SchedulerRows:
    """Knows which rows of the scheduler `source` are new, renamed, disabled or finished. It never writes."""

    store: LeaderStore
    source: str
    _disabled: Set[str] = frozenset()
    _has_planned: bool = False  # whether a beat has installed jobs from `source` before
    _names: dict[str, str] = field(default_factory=dict)  # under which each row is stored, by its id
    _finished: dict[str, datetime] = field(default_factory=dict)  # until when each stays in the schedule

    def begin(self, planned: Iterable[KeyValue]) -> None:
        """Start from the stored definitions that have a cursor."""
        self._finished = {}
        if self.source != CODE:
            rows = [each for each in readable(planned, StoredSchedule) if each.source == self.source]
            self._has_planned = bool(rows)
            self._names = {each.row: each.job for each in rows if each.row and not each.finished}

    def note_planned(self) -> None:
        self._has_planned = True

    def note_installed(self, job: Job) -> None:
        if job.row and job.row.id:
            self._names[job.row.id] = job.name

    def note_withdrawn(self, name: str, row_id: str) -> None:
        if self._names.get(row_id) == name:
            del self._names[row_id]

    def past(
        self, name: str, row: Row, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None
    ) -> Past:
        if cursor is None:  # without an id, a row that has run may be a renamed one
            return Past(is_new=bool(row.id) or not (self._has_planned and row.last_run))
        if row.last_run or (old and not old.record.disabled):
            return Past(planned_until=cursor.record.nominal)
        opened = self.store.client.prefix(self.store.keys.prefix("open", name), keys_only=True).kvs
        open_run = max((self.store.keys.occurrence(kv.key).nominal for kv in opened), default=None)
        return Past(is_new=open_run is None, planned_until=cursor.record.nominal, open_run=open_run)

    def renamed(self, own: Job, now: datetime) -> Job | None:
        """If a row is still stored under another name, return its job, to be planned from where that ends.

        The planner reconciles the names in `code` first, so the former name has not been withdrawn yet.
        """
        name = self._names.get(own.row.id) if own.row else None
        if name is None or name == own.name:
            return None
        keys = self.store.keys
        answer = self.store.client.txn(success=[get_op(keys.schedule(name)), get_op(keys.cursor(name))])
        old, cursor = see(first(answer, 0), StoredSchedule), see(first(answer, 1), Cursor)
        if old is None or cursor is None:
            return None
        job, planned = own.settled(old.record, now, Past()), cursor.record.nominal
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
        changed, self._disabled = self._disabled ^ names, names
        return changed


# --- the definitions with which open runs began ---


@dataclass
class OriginalJobs:
    """The definitions of the open runs whose jobs were changed or removed, during one term of leadership.

    A run is finished as it began. It stores nothing for this, because its record's create_revision says when
    it was opened. Whoever changes or removes a definition keeps a copy for the open runs
    (`beat_transactions.keep_for_open_runs`).

    Invariant: no attempt continues the work of an earlier one with another task or other arguments.
    """

    store: LeaderStore
    source: str  # of this beat's schedule
    _records: dict[tuple[str, int], StoredSchedule | None] = field(default_factory=dict)
    _tidy_at: datetime = LONG_AGO

    def job_of(self, opened: Seen[Open], present: Job | None) -> Job | None:
        """Return the job by which to send a run; None if this beat has none. `present` is today's job."""
        asked = opened.record.job, opened.create_revision
        if asked not in self._records:
            self._records[asked] = record_at(self.store.client, self.store.keys, *asked)
        if (record := self._records[asked]) is None:
            return present
        try:
            original = stored_job(_sendable(record, present))
        except ConfigurationError:  # newer code has added a policy
            return None
        if present and _sends_the_same(present, record):
            return replace(present, policy=original.policy)
        if record.portable or (record.is_from_scheduler and record.source == self.source):
            return original  # in the second case, the scheduler's entry is compared when it is sent
        # Only the former code had the message. A run that has not started yet can begin with the new one.
        return replace(present, refusal=OTHER_CALL) if present and opened.record.claimed else present

    def forget_closed(self, opened: Collection[Seen[Open]]) -> None:
        """Forget the definitions that none of the `opened` runs needs, and delete their copies."""
        if self._records:
            needed = {(each.record.job, each.create_revision) for each in opened}
            self._records = {asked: record for asked, record in self._records.items() if asked in needed}
        if (now := self.store.clock()) >= self._tidy_at:
            self._tidy_at = now + _TIDY
            unneeded = self._unneeded_copies()
            for position in range(0, len(unneeded), TOGETHER):
                self.store.send(trimming.forget(self.store.fence, unneeded[position:][:TOGETHER]))

    def _unneeded_copies(self) -> list[bytes]:
        # The runs are read after the copies, because a run that is opened later needs none of these.
        client, keys = self.store.client, self.store.keys
        copies = client.prefix(keys.prefix("former"), keys_only=True).kvs
        opened_at: dict[str, list[int]] = {}
        for run in client.prefix(keys.prefix("open"), keys_only=True).kvs if copies else ():
            opened_at.setdefault(keys.parts(run.key)[1], []).append(int(run.create_revision))
        unneeded = []
        for kv in copies:
            with suppress(ValueError):  # newer code may have written the key
                job, revisions = keys.when_active(kv)
                if not any(each in revisions for each in opened_at.get(job, ())):
                    unneeded.append(kv.key)
        return unneeded


def _sends_the_same(present: Job, record: StoredSchedule) -> bool:
    now = present.stored or present.definition(record.since, record.version)
    return record.calls_the_same(now) and (not record.portable or record.options == now.options)


def _sendable(record: StoredSchedule, present: Job | None) -> StoredSchedule:
    """Return a former definition with today's route, and with times that need none of the former code."""
    if record.times is None:
        record = msgspec.structs.replace(record, fingerprint=At(record.since).fingerprint)
    if present is None or present.task != record.task:
        return record
    # The deploy may have stopped the workers of the former queue.
    options = {name: value for name, value in record.options.items() if name not in _ROUTE}
    route = {name: value for name, value in present.options.items() if name in _ROUTE}
    return msgspec.structs.replace(record, options=options | route)
