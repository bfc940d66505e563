"""Choose the definition by which to plan each job: the one in this beat's code, or the one in the store.

The stored definition may come from another version of the code, or from an operator. For each job,
`Definitions.reconcile` gathers the facts, lets `choose` decide, and carries out that `Choice`.

Invariant: a definition that newer code installed, or that an operator made at run time, is not overwritten.
"""

import secrets
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import Enum, auto
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LONG_AGO, Stale
from jobguard.celery.beat.namespace import Registration, replaces_all
from jobguard.celery.beat.schedule import former_beat
from jobguard.celery.beat.schedule.job import ScheduledJob, stored_job
from jobguard.celery.beat.schedule.original_jobs import OriginalJobs
from jobguard.celery.beat.schedule.renames import former_names
from jobguard.celery.beat.schedule.scheduler_rows import SchedulerRows
from jobguard.errors import ServerError
from jobguard.etcd.txn import get_op, keys_read
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.times import within
from jobguard.operate.moved_times import (
    NewCalendar,
    by_calendar,
    left_behind,
    owed_by_move,
    unless_kept_back,
    while_gone,
)
from jobguard.runs import beat_transactions
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done, Ground, Open
from jobguard.runs.records.schedule import CODE, Control, Cursor, Deploy, Gone, StoredSchedule
from jobguard.runs.restore import RESTORED, first_cursor, is_from_backup, start_of_new_times
from jobguard.runs.transaction_parts import Led, Seen, Transaction, Written, see

logger = get_logger("jobguard.beat")

# This many jobs are read at once, because etcd allows 128 operations in a transaction.
READ_TOGETHER = 32
_SHADOWED = "a schedule that was created at run time has the same name: rename or remove one of the two"


class Choice(Enum):
    """What the leader does with a job that the store has a definition of.

    KEEP_RUN_TIME plans the job as an operator has defined it, and KEEP_OTHER_CODE as the active version of
    the code has. INSTALL stores this code's definition, unless the stored one says the same. FINISH is for a
    row that has had its last run, and stays listed for a day. DISABLE is for a disabled row, which stays
    listed, too. WITHDRAW removes the job from the schedule.
    """

    KEEP_RUN_TIME = auto()
    KEEP_OTHER_CODE = auto()
    INSTALL = auto()
    FINISH = auto()
    DISABLE = auto()
    WITHDRAW = auto()


def choose(
    stored: StoredSchedule,
    *,
    is_in_code: bool,
    is_code_active: bool,
    has_just_ended: bool,
    is_disabled: bool,
) -> Choice:
    """Decide between a job's `stored` definition and this beat's code.

    `has_just_ended` and `is_disabled` are about the job's row in a project's own scheduler.
    """
    if stored.made_at_run_time:
        return Choice.KEEP_RUN_TIME
    if not is_code_active:
        return Choice.KEEP_OTHER_CODE
    if is_in_code:
        return Choice.INSTALL
    if has_just_ended:
        return Choice.FINISH
    return Choice.DISABLE if is_disabled else Choice.WITHDRAW


class _StoredJob(NamedTuple):
    """A job's records as last read. They are decoded later, so a bad one stops no other job."""

    schedule: KeyValue | None
    cursor: KeyValue | None
    control: KeyValue | None


@dataclass(frozen=True, slots=True)
class Planned:
    """A job that the leader plans.

    Its definition was stored at `revision`. It has had its times `since` then, and is planned up to `cursor`.
    """

    job: ScheduledJob
    revision: int
    cursor: Seen[Cursor]
    since: datetime


@dataclass(frozen=True, slots=True)
class Installation:
    """A job's definition from this beat's code, with the transaction that writes it to the store.

    `what` describes the change for the log. `pause` is the one that the job takes over from its former name.
    """

    job: ScheduledJob
    since: datetime
    cursor: Cursor
    step: Transaction[Led]
    what: str
    pause: Control | None = None


@dataclass(frozen=True, slots=True)
class OtherCode:
    """Another beat's `deploy` is active, and the leader plans these `jobs` instead of its own."""

    deploy: Deploy
    jobs: Mapping[str, ScheduledJob]


@dataclass
class Definitions:
    """Holds the definition of each job that the leading beat plans, and the time up to which it is planned.

    `code` has this beat's own jobs. They replace the stored ones if the `registration` activates them. Jobs
    from a project's own scheduler always do, as long as `is_code_current`.

    `left_out` says why a job in `code` is not installed. `hold` is the one that the planner has last read.
    The schedule was read at the store's `revision`. It `differs` if it is other code's, and not like `code`.
    """

    registration: Registration
    code: Mapping[str, ScheduledJob]
    is_code_current: bool = True
    left_out: dict[str, str] = field(default_factory=dict)
    planned: dict[str, Planned] = field(default_factory=dict)
    controls: dict[str, Seen[Control] | None] = field(default_factory=dict)
    hold: HoldState = NO_HOLD
    revision: int = 0
    differs: bool = False
    _is_code_active: bool = False
    _stored: dict[str, _StoredJob] = field(default_factory=dict)
    _former_names: dict[str, str] = field(default_factory=dict)
    _latest_plan: tuple[str, Seen[Cursor]] | None = None
    # This caches `jobs` until a job changes.
    _jobs: Mapping[str, ScheduledJob] | None = None

    def __post_init__(self) -> None:
        self.store = self.registration.store
        self.source = self.registration.source
        self.rows = SchedulerRows(self.store, self.source)
        self.originals = OriginalJobs(self.store, self.source)

    @property
    def jobs(self) -> Mapping[str, ScheduledJob]:
        """The planned jobs, by name. A mapping that was returned never changes, so a probe may have it."""
        if self._jobs is None:
            self._jobs = {name: planned.job for name, planned in self.planned.items()}
        return self._jobs

    @property
    def other_code(self) -> OtherCode | None:
        deploy = self.registration.deploy
        if self._is_code_active or self.source != CODE or deploy is None:
            return None
        return OtherCode(deploy.record, self.jobs)

    def former_name(self, name: str) -> str:
        """Return the name that a job had before a rename, while runs of that name may be open."""
        return self.planned[name].cursor.record.former if name in self.planned else ""

    def revision_of(self, name: str) -> int:
        """Return when a job's definition was stored; 0 if the job is not planned."""
        return self.planned[name].revision if name in self.planned else 0

    def job_of(self, opened: Seen[Open]) -> ScheduledJob | None:
        """Return a run's job as it was when the run was opened; None if this beat cannot send the run."""
        planned = self.planned.get(opened.record.job)
        present = planned.job if planned else None
        if planned and planned.revision <= opened.create_revision:
            return present
        return self.originals.job_of(opened, present)

    # --- reading and following the store ---

    def begin(self) -> list[str]:
        """Activate this beat's schedule if it is newer than the stored one. Return all jobs' names."""
        schedules, cursors, controls = map(self._read, ("schedules", "cursors", "controls"))
        self.planned = {}
        self.controls = {}
        self.left_out = {}
        self.differs = False
        self._jobs = None
        self._is_code_active = self.registration.register(self.code, schedules.values())
        if self.source != CODE:
            self._is_code_active = self.is_code_current
        elif self._is_code_active and replaces_all(self.code, schedules.values()):
            logger.warning(
                "jobguard: this beat's schedule replaces one that has no job in common with it. If that is "
                "another project's, set jobguard_namespace in one of the two"
            )
        names = [*self.code, *sorted(schedules.keys() - self.code.keys())]
        self._former_names = self._renamed(schedules) if self._is_code_active else {}
        self.rows.begin(kv for name, kv in schedules.items() if name in cursors)
        self._stored = {
            name: _StoredJob(schedules.get(name), cursors.get(name), controls.get(name)) for name in names
        }
        return names

    def _renamed(self, schedules: dict[str, KeyValue]) -> dict[str, str]:
        """Return the former names of the renamed jobs."""
        gone = schedules.keys() - self.code.keys()
        if not gone or self.code.keys() <= schedules.keys():
            return {}
        removed = readable(map(schedules.__getitem__, gone), StoredSchedule)
        added = (self._definition(self.code[name], LONG_AGO) for name in self.code.keys() - schedules.keys())
        return former_names((schedule for schedule in removed if schedule.source == self.source), added)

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
            # By now, `begin` has installed the scheduler's jobs.
            self.rows.note_planned()
        stored = iter(keys_read(answer))
        for name in names:
            self._stored[name] = _StoredJob(*islice(stored, len(parts)))

    def has_seen(self, kv: KeyValue) -> bool:
        """Return whether this beat has already read the changed record `kv`, or has written it itself."""
        if kv.key == self.store.keys.deploy():
            deploy = self.registration.deploy
            return deploy is not None and kv.mod_revision <= deploy.mod_revision
        return kv.mod_revision <= max(self.revision_of(self.store.keys.parts(kv.key)[1]), self.revision)

    def note_control(self, kv: KeyValue) -> None:
        """Take over a pause from its changed record `kv`, which has no value if the record was deleted."""
        self.controls[self.store.keys.parts(kv.key)[1]] = see(kv, Control) if kv.value else None

    def note_cursor(self, name: str, cursor: Seen[Cursor]) -> None:
        """Take over the cursor that the planner has written."""
        if cursor.record.nominal > self.planned[name].cursor.record.nominal:
            self._latest_plan = name, cursor
        self.planned[name] = replace(self.planned[name], cursor=cursor)

    def take_latest_plan(self) -> tuple[str, Seen[Cursor]] | None:
        """Return the job whose cursor has advanced last, if any has since the last call."""
        latest = self._latest_plan
        self._latest_plan = None
        return latest

    def replace_code(
        self, code: Mapping[str, ScheduledJob], disabled: Set[str], *, is_current: bool
    ) -> list[str]:
        """Take over a new reading of a project's own scheduler. Return the names of the changed jobs."""
        old = self.code
        self.code = code
        self.is_code_current = is_current
        changed = [name for name in old.keys() | code.keys() if old.get(name) is not code.get(name)]
        return [*changed, *self.rows.replace_disabled(disabled)]

    # --- choosing a job's definition ---

    def reconcile(self, name: str, now: datetime) -> Installation | None:
        """Bring a job's stored definition and the one in this beat's code into line.

        If the code's is newer, return it, so that the caller can `install` many in one transaction. If the
        code no longer has the job, end it in the store at once. Otherwise, put it into `planned` if possible.
        """
        stored = self._stored[name]
        self._forget(name)
        old = see(stored.schedule, StoredSchedule)
        cursor = see(stored.cursor, Cursor)
        self.controls[name] = see(stored.control, Control)
        own = self.code.get(name)
        if own and own.row:
            own = self.rows.settled(own, old, cursor, now)
        if old is None:
            self.differs |= own is not None and not self._is_code_active
            return self._installation(own, None, cursor, now) if own and self._is_code_active else None
        # `gone` is the cursor of a job that has left the code. The stored times are parsed only for such a
        # job.
        gone = cursor.record if cursor and own is None and self._is_code_active else None
        choice = choose(
            old.record,
            is_in_code=own is not None,
            is_code_active=self._is_code_active,
            has_just_ended=gone is not None and self.rows.has_just_ended(old.record, gone, now),
            is_disabled=gone is not None and self.rows.is_disabled(old.record),
        )
        match choice:
            case Choice.KEEP_RUN_TIME:
                if own:
                    self._note_shadowed(old.record)
                self._adopt(stored_job(old.record), old, cursor)
            case Choice.KEEP_OTHER_CODE:
                job = self._job_of_other_code(own, old.record)
                self.differs |= own is None or job is not own
                self._adopt(job, old, cursor)
            case Choice.INSTALL:
                assert own is not None
                return self._installation(own, old, cursor, now)
            case Choice.FINISH:
                assert cursor is not None
                self._finish(old, cursor)
            case Choice.DISABLE:
                assert cursor is not None
                return self._disabling(old, cursor, now)
            case Choice.WITHDRAW:
                self._withdraw(old, now)
        return None

    def _forget(self, name: str) -> None:
        self.planned.pop(name, None)
        self.left_out.pop(name, None)
        self._jobs = None
        self.rows.forget_finished(name)

    def _plan_by(self, job: ScheduledJob, revision: int, cursor: Seen[Cursor], since: datetime) -> None:
        """Have a job planned from `cursor` on. Its definition is in the store since `revision`."""
        self.planned[job.name] = Planned(job, revision, cursor, since)
        self._jobs = None

    def _note_shadowed(self, record: StoredSchedule) -> None:
        self.left_out[record.job] = _SHADOWED
        logger.error(
            "jobguard: %s was created at run time by %s; the beat entry of that name is not planned: "
            "rename or remove one of the two",
            *(record.job, record.by),
        )

    def _adopt(
        self, job: ScheduledJob | None, old: Seen[StoredSchedule], cursor: Seen[Cursor] | None
    ) -> None:
        """Plan a job by its stored definition `old`, from the time when that became active."""
        if job is None:
            return
        start = cursor.record if cursor else first_cursor(old.record, self.registration.owner)
        start = msgspec.structs.replace(start, nominal=max(start.nominal, old.record.since))
        job = replace(job, carried=old.record.carried) if old.record.carried else job
        self._plan_by(
            job, old.mod_revision, Seen(start, cursor.mod_revision if cursor else 0), old.record.since
        )

    def _job_of_other_code(self, own: ScheduledJob | None, record: StoredSchedule) -> ScheduledJob | None:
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
        """Prepare to end the times of a disabled row, whose job stays listed. None if they have ended
        already.
        """
        if old.record.disabled or old.record.times is None:
            self._adopt(stored_job(old.record), old, cursor)
            return None
        ended = within(old.record.times, None, cursor.record.nominal)
        host = self.registration.host
        new = msgspec.structs.replace(old.record, fingerprint=ended.fingerprint, disabled=True, by=host)
        following = msgspec.structs.replace(cursor.record, nonce=secrets.token_hex(8))
        step = self._install_step(new, following, old, cursor, now)
        return Installation(stored_job(new), new.since, following, step, "because it was disabled")

    # --- writing the code's definition ---

    def _installation(
        self, job: ScheduledJob, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None, now: datetime
    ) -> Installation | None:
        """Prepare to replace a job's stored definition `old` by this code's; None if both say the same."""
        former = None if old else self.rows.former_name(job) or self._former_names.get(job.name)
        if former and not self.rows.former_name(job):
            job = self._continuing(job, former)
        calendar = None
        reached = cursor.record if cursor else None
        if old and cursor and job.is_planned_as(old.record):
            job = replace(job, since=old.record.since, carried=old.record.carried)
            since = old.record.since
            following = msgspec.structs.replace(cursor.record, nonce=secrets.token_hex(8))
            if old.record.says_the_same(self._definition(job, since)):
                self._plan_by(job, old.mod_revision, cursor, since)
                return None
        elif old and (calendar := by_calendar(self.store.reader, old.record, job.times, reached, now)):
            job = replace(job, carried=calendar.carried)
            since = calendar.since
            following = Cursor(nominal=since, nonce=secrets.token_hex(8), cluster=self.store.cluster)
        else:
            job, since, start = self._begin_new_times(job, old, cursor, now)
            had_until = old.record.had_until(job.times, cursor.record) if old and cursor else None
            nonce = secrets.token_hex(8)
            cluster = self.store.cluster
            following = Cursor(
                nominal=start, nonce=nonce, cluster=cluster, had_until=had_until, former=former or ""
            )
        new = self._definition(job, since)
        changes = f"; changed: {new.changes_from(old.record)}" if old else ""
        pause = self._pause_to_keep(job.name, former, now) if former else None
        if pause:
            changes = f"; it stays paused, because it is the renamed job {former}"
        missed = self._left_behind(new, old, cursor, calendar, now)
        step = self._install_step(new, following, old, cursor, now, missed, pause)
        return Installation(job, since, following, step, f"task {job.task}{changes}", pause)

    def _continuing(self, job: ScheduledJob, former: str) -> ScheduledJob:
        """Return a renamed job that is owed the runs which were not planned under its `former` name."""
        cursor = first_readable([self._stored[former].cursor], Cursor)
        if cursor is None or is_from_backup(cursor, self.store.cluster):
            return job
        return replace(job, since=cursor.nominal)

    def _pause_to_keep(self, name: str, former: str, now: datetime) -> Control | None:
        own = self.controls[name]
        pause = first_readable([self.store.client.get(self.store.keys.control(former))], Control)
        if pause is None or not pause.pauses(now) or (own and own.record.pauses(now)):
            return None
        return msgspec.structs.replace(pause, why=f"{pause.why} (paused as {former})".lstrip())

    def _definition(self, job: ScheduledJob, since: datetime) -> StoredSchedule:
        return job.definition(since, self.registration.version, self.registration.host)

    def _begin_new_times(
        self, job: ScheduledJob, old: Seen[StoredSchedule] | None, cursor: Seen[Cursor] | None, now: datetime
    ) -> tuple[ScheduledJob, datetime, datetime]:
        """Return a job whose times are new, since when these count, and after which time it is planned."""
        change = start_of_new_times(self.registration.owner, now)
        since = job.since if job.since and job.since < now else change
        # After a restore, skip this. The old store may have had another delay, and may have started a run
        # that looks held back here.
        if old and cursor and not is_from_backup(cursor.record, self.store.cluster):
            # The policy `spread` is still holding back a run of the old times.
            if (delayed_from := old.record.since_of_new_times(change)) < change:
                since = min(since, delayed_from)
            owed = owed_by_move(self.store.client, self.store.keys, old.record, job.times, cursor.record, now)
            job = replace(job, owed=owed)
        start = max(cursor.record.nominal, since) if cursor else since
        # The job has had no run since the owed one, so the cursor may go back.
        if job.owed:
            since = start = min(start, job.owed - timedelta(microseconds=1))
        return job, since, start

    def _left_behind(
        self,
        new: StoredSchedule,
        old: Seen[StoredSchedule] | None,
        cursor: Seen[Cursor] | None,
        calendar: NewCalendar | None,
        now: datetime,
    ) -> Done | None:
        """Return a verdict for the runs that were due before a job's `new` times, and were never planned."""
        pause = self.controls[new.job]
        missed = calendar.missed if calendar else self._missed_runs(new, old, cursor, now)
        if missed is None:
            return None
        if cursor and is_from_backup(cursor.record, self.store.cluster):
            return msgspec.structs.replace(missed, reason=RESTORED, ground=Ground.RESTORED)
        return unless_kept_back(missed, new.delay, pause.record if pause else Control(), self.hold)

    def _missed_runs(
        self,
        new: StoredSchedule,
        old: Seen[StoredSchedule] | None,
        cursor: Seen[Cursor] | None,
        now: datetime,
    ) -> Done | None:
        """Find the runs that a job of the code has missed while it was migrated, moved or withdrawn."""
        own = self.code.get(new.job)
        if own is None:
            return None
        if cursor is None:
            # This store has never planned the job, but the beat before jobguard may have sent it.
            if own.last_sent and not (own.row or own.is_taken_over):
                return former_beat.unsent(new, own.last_sent, now)
            return None
        planned = max(cursor.record.nominal, own.last_sent or cursor.record.nominal)
        if old and new.since != old.record.since:
            return left_behind(old.record, new, planned, now)
        if not old and self._is_back_after_mistake(new, now):
            return while_gone(new, planned, now)
        return None

    def _is_back_after_mistake(self, new: StoredSchedule, now: datetime) -> bool:
        # A job whose rename is undone has had its runs under the other name.
        if new.job in self._former_names:
            return False
        gone = first_readable([self.store.client.get(self.store.keys.key("gone", new.job))], Gone)
        return gone is not None and gone.was_mistake(new, now)

    def _install_step(
        self,
        new: StoredSchedule,
        following: Cursor,
        old: Seen[StoredSchedule] | None,
        cursor: Seen[Cursor] | None,
        now: datetime,
        missed: Done | None = None,
        pause: Control | None = None,
    ) -> Transaction[Led]:
        """Return the transaction that replaces `old` and `cursor` by `new` and `following`."""
        keys = self.store.keys
        fence = self.store.fence
        cursor_mod = cursor.mod_revision if cursor else 0
        audited = self._audited(new.job, now, old.record if old else None, new)
        return beat_transactions.install(
            keys, fence, new, old, following, cursor_mod, missed, pause, **audited
        )

    def install(self, installations: Sequence[Installation]) -> None:
        """Write up to TOGETHER definitions in one transaction. Raises Stale if the store has changed."""
        try:
            outcomes = self.store.send_all([installation.step for installation in installations])
        except ServerError as error:
            if len(installations) == 1:
                self.left_out[installations[0].job.name] = f"the store rejects its definition ({error})"
            raise
        for installed, outcome in zip(installations, outcomes, strict=True):
            name = installed.job.name
            if not isinstance(outcome, Written):
                raise Stale(name)
            self._plan_by(
                installed.job, outcome.revision, Seen(installed.cursor, outcome.revision), installed.since
            )
            if installed.pause:
                self.controls[name] = Seen(installed.pause, outcome.revision)
            self.rows.note_installed(installed.job)
            logger.info("jobguard: %s is planned %s, %s", name, installed.job.times.text, installed.what)

    def _withdraw(self, old: Seen[StoredSchedule], now: datetime) -> None:
        name = old.record.job
        self.rows.note_withdrawn(name, old.record.row)
        audited = self._audited(name, now, old.record, None)
        step = beat_transactions.withdraw(self.store.keys, self.store.fence, old, **audited)
        # If another change came first, the watch will bring it.
        if self.store.send(step):
            logger.info("jobguard: %s is no longer in the schedule, and is no longer planned", name)

    def _audited(
        self, name: str, now: datetime, before: StoredSchedule | None, after: StoredSchedule | None
    ) -> dict[str, Any]:
        """Return the audit entry for a change of a job's definition, as arguments for the transaction."""
        deploy = self.registration.deploy
        version = self.registration.version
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
